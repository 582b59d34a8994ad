"""`put_many` and `delete_many`: against real nodes, and with answers that these seldom give."""

import json
import pickle
from collections.abc import Callable

import pytest

from kvp2p import Client
from kvp2p.client import BatchIncomplete, ConditionFailed, KeyDelete, KeyPut, RequestFailed
from kvp2p.client.calls import Calls
from kvp2p.client.failover import Nodes
from kvp2p.client.steps import NotSent, Pause, SendRequest, Unanswered
from kvp2p.schema.response import Response
from tests.client.conftest import Connect

ID = "a" * 32
WRITTEN = {"version": "1" * 40}


def error(status: int, code: str, applied: str = "no") -> dict[str, object]:
    return {"status": status, "error": {"code": code, "message": code, "applied": applied}}


def results(*listed: object) -> Response:
    return Response(207, [], json.dumps({"results": listed}).encode())


def drive(
    count: int, answer: Callable[[str, list[str]], object], retry_s: float = 60
) -> tuple[list[tuple[str, list[str]]], BatchIncomplete | None]:
    """Delete keys at the nodes a and b. Return the node and keys of each request, and the error."""
    plan = Calls(Nodes(["a", "b"], 1, retry_s), None).delete_many(ID, map(str, range(count)))
    sent: list[tuple[str, list[str]]] = []
    result = None
    while True:
        try:
            step = plan.send(result)
        except StopIteration:
            return sent, None
        except BatchIncomplete as incomplete:
            return sent, incomplete
        result = None
        if not isinstance(step, Pause):
            assert isinstance(step, SendRequest)
            assert isinstance(step.body, bytes)
            sent.append((step.url, [operation["key"] for operation in json.loads(step.body)]))
            result = answer(*sent[-1])


def test_batches_have_the_keys_in_their_order() -> None:
    sent, _ = drive(1_500, lambda _, keys: results(*[WRITTEN] * len(keys)))
    assert [key for _, keys in sent for key in keys] == sorted(map(str, range(1_500)))


def test_only_keys_that_a_node_may_accept_later_are_sent_again() -> None:
    first = results(
        WRITTEN,
        error(412, "precondition_failed"),
        error(504, "outcome_unknown", "unknown"),
        error(503, "no_leader"),
        error(421, "member_required"),
        {},
    )
    sent, incomplete = drive(6, lambda url, _: first if url == "a" else results(WRITTEN, WRITTEN))
    assert sent[1:] == [("b", ["3", "4"])]
    assert incomplete is not None
    assert (list(incomplete.written), list(incomplete.unknown)) == (["0", "3", "4"], ["2", "5"])
    assert [type(failure) for failure in incomplete.refused.values()] == [ConditionFailed]
    assert str(pickle.loads(pickle.dumps(incomplete))).startswith("3 written, 1 refused, 2 unknown")  # noqa: S301


@pytest.mark.parametrize(
    "answer", [Unanswered("closed"), Response(200, [], b"<html>"), results(WRITTEN)]
)
def test_call_gives_up_when_each_node_has_left_a_batch_unknown(answer: object) -> None:
    sent, incomplete = drive(2_500, lambda *_: answer)
    assert [(url, len(keys)) for url, keys in sent][1:] in ([("a", 1_000)], [("b", 1_000)])
    assert incomplete is not None
    assert (len(incomplete.unknown), len(incomplete.refused)) == (2_000, 500)
    assert incomplete.refused["999"].code == "not_sent", "it is the last in the order of keys"


def test_next_node_takes_the_batches_after_an_unknown_one() -> None:
    def answer(url: str, keys: list[str]) -> object:
        return Unanswered("closed") if url == "a" else results(*[WRITTEN] * len(keys))

    _, incomplete = drive(2_500, answer)
    assert incomplete is not None
    assert (len(incomplete.unknown), len(incomplete.written)) == (1_000, 1_500)


def test_call_gives_up_when_no_node_is_reachable() -> None:
    sent, incomplete = drive(2_500, lambda *_: NotSent("refused"), retry_s=0)
    assert incomplete is not None
    assert (len(sent), len(incomplete.refused)) == (2, 2_500)


def test_call_goes_on_as_long_as_it_makes_progress() -> None:
    def answer(_: str, keys: list[str]) -> Response:
        return results(WRITTEN, *[error(429, "rate_limited")] * (len(keys) - 1))

    sent, incomplete = drive(50, answer, retry_s=1)
    assert (len(sent), incomplete) == (50, None)


@pytest.mark.exhaustive
def test_many_keys_of_any_size_are_written_and_read_at_once(
    connect: Connect, space: str, urls: list[str]
) -> None:
    kv = connect(urls[1])
    values = {f"k{number:04}": b"\xff%d" % number for number in range(2_500)}
    values |= {f"m{size}": bytes(size) for size in (0, 32_768, 32_769, 600_000)}
    versions = kv.put_many(space, values)
    listed = {key.name: (key.value, key.version) for key in kv.list(space, values=True)}
    assert listed == {key: (value, versions[key]) for key, value in values.items()}
    assert list(kv.delete_many(space, [*values, "m0"])) == list(values)
    assert list(kv.list(space)) == []
    assert kv.put_many(space, {}) == {}


@pytest.mark.slow
def test_error_has_the_outcome_of_each_key(admin: Client, space: str) -> None:
    old = admin.put(space, "old", "1")
    puts = [
        KeyPut("old", "2", if_exists=False),
        KeyPut("..", "2"),
        KeyPut("large", bytes(40_000), if_exists=True),
        KeyPut("\ud800", bytes(40_000)),
        KeyPut("huge", "2", metadata="m" * 600_000),
        KeyPut("new", "2", metadata=[1], headers={"content-type": "a/b"}, expires_in_s=60),
    ]
    with pytest.raises(BatchIncomplete) as raised:
        admin.put_many(space, puts)
    assert {key: failure.code for key, failure in raised.value.refused.items()} == {
        "old": "precondition_failed",
        "..": "bad_key",
        "large": "precondition_failed",
        "\ud800": "bad_request",
        "huge": "value_too_large",
    }
    found = admin.find(space, "new")
    assert found is not None
    assert raised.value.written == {"new": found.version}
    assert (found.metadata, found.headers) == ([1], {"content-type": "a/b"})
    with pytest.raises(BatchIncomplete, match="1 written, 1 refused, 0 unknown"):
        admin.delete_many(space, [KeyDelete(key, if_version=old) for key in ("old", "new")])
    with pytest.raises(ValueError, match="two different operations"):
        admin.put_many(space, [KeyPut("a", "1"), KeyPut("a", "2")])
    with pytest.raises(RequestFailed, match="no namespace"):
        admin.put_many("missing", {"a": "1"})
    assert [key.name for key in admin.list(space)] == ["new"]


@pytest.mark.long
def test_invalid_flag_does_not_stop_the_other_flags(admin: Client, space: str) -> None:
    admin.admin("PUT", f"/namespaces/{admin.namespace_id(space)}/flags", {"has_flags": True})
    with pytest.raises(BatchIncomplete) as raised:
        admin.put_many(space, {f"f{number}": "true" for number in range(200)} | {"f7": "{"})
    assert {key: failure.code for key, failure in raised.value.refused.items()} == {
        "f7": "bad_flag"
    }
    assert len(list(admin.list(space))) == 199


@pytest.mark.long
def test_token_with_a_rate_writes_all_keys_at_that_rate(
    admin: Client, space: str, connect: Connect
) -> None:
    fields = {"name": space, "permissions": ["write"], "requests_per_second": 100}
    kv = connect(token=admin.admin("POST", "/tokens", fields)["token"])
    assert len(kv.put_many(space, dict.fromkeys(map(str, range(150)), "v"))) == 150
