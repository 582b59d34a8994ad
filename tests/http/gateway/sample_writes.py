"""Chunked writes, and the response for each outcome."""

from kvp2p.core.data.operations import refused, unknown
from tests.http.gateway.rig import request


def chunked(value: bytes, chunk_bytes: int) -> bytes:
    parts = [value[at : at + chunk_bytes] for at in range(0, len(value), chunk_bytes)]
    return b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts) + b"0\r\n\r\n"


def chunked_put(value: bytes, chunk_bytes: int) -> bytes:
    head = request("PUT", "/v1/words/k", headers={"Transfer-Encoding": "chunked"})
    return head + chunked(value, chunk_bytes)


OUTCOMES = [
    (refused("no_leader", "no leader can be reached"), 503, "no_leader", True, "no"),
    (refused("overloaded", "too much"), 429, "overloaded", True, "no"),
    (refused("deadline_passed", "late"), 503, "deadline_passed", True, "no"),
    (refused("disk_full", "no room"), 507, "disk_full", True, "no"),
    (refused("namespace_not_found", "deleted"), 404, "namespace_not_found", False, "no"),
    (refused("bad_request", "odd"), 400, "bad_request", False, "no"),
    (refused("from_the_future", "new word"), 503, "unavailable", True, "no"),
    (unknown("the leader fell silent"), 504, "outcome_unknown", False, "unknown"),
]
