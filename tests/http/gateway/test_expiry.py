"""Expiring values: valid and invalid expiry times, and by which clock the gateway hides values."""

import time
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Put
from kvp2p.core.limits import EXPIRES_AT_MAX, EXPIRES_IN_MAX
from kvp2p.http.expiry_clock import ExpiryClock
from kvp2p.runtime.ipc.messages import ReadinessReport
from kvp2p.runtime.ipc.node_client import NodeClient
from tests.http.gateway.rig import Rig, request, rig
from tests.waiting import until


def submitted(r: Rig) -> tuple[int, int]:
    (operation,) = r.node.submitted[-1].operations
    assert isinstance(operation, Put)
    return operation.expires_at, operation.expires_in


async def test_expiry_is_sent_to_the_leader_and_shown_to_readers(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        now = int(time.time())
        r.writer.wall_ms = now * 1_000
        for headers, sent, stored in (
            ({"KV-Expires-In": "60"}, (0, 60), now + 60),
            ({"KV-Expires-In": "0000000060"}, (0, 60), now + 60),
            ({"KV-Expires-At": str(now + 61)}, (now + 61, 0), now + 61),
            ({"KV-Expires-At": str(now + 999), "KV-Expires-In": "77"}, (0, 77), now + 77),
            ({"KV-Expires-At": str(EXPIRES_AT_MAX)}, (EXPIRES_AT_MAX, 0), EXPIRES_AT_MAX),
            ({"KV-Expires-In": str(EXPIRES_IN_MAX)}, (0, EXPIRES_IN_MAX), now + EXPIRES_IN_MAX),
        ):
            assert (
                await wire.ask(request("PUT", "/v1/words/k", b"v", headers=headers))
            ).status == 200
            assert submitted(r) == sent
            for method in ("GET", "HEAD"):
                reply = await wire.ask(request(method, "/v1/words/k"))
                assert (reply.status, reply.headers["kv-expires-at"]) == (200, str(stored))
            (listed,) = (await wire.ask(request("GET", "/v1/words"))).json["keys"]
            assert listed["expires_at"] == stored
        assert (await wire.ask(request("PUT", "/v1/words/k", b"v"))).status == 200
        assert "kv-expires-at" not in (await wire.ask(request("GET", "/v1/words/k"))).headers


BAD = [
    "0",
    "-1",
    "60.5",
    "soon",
    str(2**63),
    "9" * 5_000,
    "",
    "+60",
    "6_0",
    "0x40",
    "60, 60",
    "²",
]


@pytest.mark.long
@pytest.mark.parametrize("text", BAD, ids=lambda text: text[:20])
@pytest.mark.parametrize("header", ["KV-Expires-In", "KV-Expires-At"])
async def test_invalid_expiry_is_rejected_before_anything_is_sent(
    short_tmp_path: Path, header: str, text: str
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.wall_ms = 1_000_000_000_000
        headers: dict[str, str | bytes] = {header: text.encode()}
        if header == "KV-Expires-At":
            # it wins, but the invalid KV-Expires-At must be rejected
            headers["KV-Expires-In"] = "60"
        reply = await r.ask("PUT", "/v1/words/k", b"v", headers=headers)
        assert (reply.status, reply.code, reply.error["applied"]) == (400, "bad_expiry", "no")
        assert header.lower() in reply.error["message"]
        assert not r.node.submitted


async def test_leader_rejects_an_expiry_that_is_too_early(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        now = int(time.time())
        r.writer.wall_ms = now * 1_000
        for moment in (1, now - 1, now):
            reply = await r.ask("PUT", "/v1/words/k", b"v", headers={"KV-Expires-At": str(moment)})
            assert (reply.status, reply.code, reply.error["applied"]) == (400, "bad_expiry", "no")
            assert len(r.node.submitted) > 0
        assert (await r.ask("GET", "/v1/words/k")).code == "key_not_found"


async def test_value_expires_by_the_leaders_clock_that_the_node_reports(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        in_an_hour = int(time.time()) + 3_600
        r.writer.put(b"k", b"v", expires_at=in_an_hour)
        assert (await wire.ask(request("GET", "/v1/words/k"))).status == 200
        ahead_ms = int((time.time() - time.monotonic()) * 1_000)
        await r.node.push_readiness(ReadinessReport(True, "", ahead_ms + 3_601_000))
        await until(lambda: r.node_port.readiness.clock_ahead_ms > ahead_ms)
        assert (await wire.ask(request("GET", "/v1/words/k"))).code == "key_not_found"
        assert (await wire.ask(request("GET", "/v1/words"))).json["keys"] == []
        # An edge runs on while the cluster's clock is corrected.
        await r.node.push_readiness(ReadinessReport(True, "", ahead_ms))
        await until(lambda: r.node_port.readiness.clock_ahead_ms == ahead_ms)
        assert (await wire.ask(request("GET", "/v1/words/k"))).status == 200


async def test_conditional_read_treats_an_expired_value_as_missing(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        version = r.writer.put(b"k", b"v", expires_at=100)
        reply = await r.ask("GET", "/v1/words/k", headers={"If-Match": f'"{version}"'})
        assert (reply.status, reply.code) == (412, "precondition_failed")
        assert (
            await r.ask("GET", "/v1/words/k", headers={"If-None-Match": f'"{version}"'})
        ).status == 404


def test_clock_uses_the_store_until_the_node_reports_and_then_takes_no_small_step_back() -> None:
    node = NodeClient("nowhere", "gateway")
    stored, monotonic = 5_000.0, 10.0
    clock = ExpiryClock(node, lambda: stored, lambda: monotonic)

    def report(seconds: float) -> None:
        node.readiness = ReadinessReport(True, "", int(seconds * 1_000))

    assert clock.now() == 5_000.0
    stored = 4_000.0
    assert clock.now() == 4_000.0
    report(990.0)
    assert clock.now() == 1_000.0, "the first report may set the clock back"
    monotonic = 12.0
    assert clock.now() == 1_002.0
    report(980.0)
    assert clock.now() == 1_002.0
    monotonic = 20.0
    assert clock.now() == 1_002.0
    monotonic = 23.0
    assert clock.now() == 1_003.0
    report(0.0)
    monotonic = 24.0
    assert clock.now() == 1_004.0, "a restarted node that has no estimate yet changes nothing"
