"""A follower refuses every bad request with the documented response, and stores nothing."""

import time

import pytest
import trio

from tests.http.gateway.rig import Reply, Wire
from tests.system.bad_input.cluster import Cluster
from tests.system.bad_input.http_table import HTTP_GROUPS
from tests.system.bad_input.rows import HttpRow, Message, StoredRow, request

pytestmark = pytest.mark.long

ROWS = [
    pytest.param(row, id=f"{group}: {row.what}")
    for group, rows in HTTP_GROUPS.items()
    for row in rows
]
REFUSED = [row for row in ROWS if isinstance(row.values[0], HttpRow)]
STORED = [row for row in ROWS if isinstance(row.values[0], StoredRow)]
# By how much the memory of a process may grow. This is an estimate. A process may hold two values
# of 25 MiB at a time. If it kept the values of all requests, it would exceed the limit.
GROWN_MIB_MAX = 64.0


@pytest.fixture(scope="module")
def began(bad_input_cluster: Cluster) -> float:
    """Return the time when these tests began."""
    return time.monotonic()


async def connect(port: int) -> Wire:
    return Wire(await trio.open_tcp_stream("127.0.0.1", port))


async def answers(
    cluster: Cluster, wire: Wire, message: Message, count: int, tail: bytes = b""
) -> list[Reply]:
    """Send a message, then `tail`, and return `count` responses.

    Sending ends early when the node closes the connection, because a node need not read the rest of
    a message that it has refused.
    """
    replies: list[Reply] = []
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            try:
                for part in cluster.parts(message):
                    await wire.send(part)
                if tail:
                    await wire.send(tail)
            except trio.BrokenResourceError:
                pass  # the node closed the connection after its response, which the test checks

        nursery.start_soon(send)
        while len(replies) < count:
            reply = await wire.reply()
            if reply.status != 100:
                replies.append(reply)
        if replies[-1].headers.get("connection") == "close":
            nursery.cancel_scope.cancel()
    return replies


async def check_refusal(cluster: Cluster, row: HttpRow, message: Message) -> None:
    node = cluster.node("n2")
    async with await connect(node.data_port) as wire:
        # When a refusal closes the connection, the node must ignore all later requests on it. So
        # send one more request after the refused one.
        smuggled = cluster.spell(request("PUT", "/v1/words/smuggled", b"x")) if row.closes else b""
        *good, reply = await answers(cluster, wire, message, row.before + 1, smuggled)
        assert [answer.status for answer in good] == [200] * row.before
        is_head = message[:4] == b"HEAD" if isinstance(message, bytes) else False
        assert not is_head, "a response to HEAD has no body with an error"
        assert (reply.status, reply.code) == (row.status, row.code), reply.body
        assert reply.error["applied"] == "no"
        assert reply.error.get("limit") == row.limit
        assert row.says in reply.error["message"]
        assert len(reply.error["message"]) > 10, "the error has no message"
        assert {name: reply.headers.get(name) for name in row.headers} == dict(row.headers)
        assert (reply.headers.get("connection") == "close") is row.closes
        if row.closes:
            assert await wire.is_closed()
        else:
            assert (await wire.ask(request("GET", "/healthz", token=None))).status == 200


@pytest.mark.parametrize("row", REFUSED)
async def test_bad_request_gets_the_documented_response_and_changes_nothing(
    cluster: Cluster, began: float, row: HttpRow
) -> None:
    before = cluster.look_everywhere()
    for message in row.sends:
        await check_refusal(cluster, row, message)
    after = cluster.look_everywhere()
    for name, state in before.items():
        assert (after[name].totals, after[name].keys) == (state.totals, state.keys), name


@pytest.mark.parametrize("row", STORED)
async def test_request_that_only_looks_bad_is_stored_unchanged(
    cluster: Cluster, began: float, row: StoredRow
) -> None:
    for message, (key, value, headers) in zip(row.sends, row.reads, strict=True):
        async with await connect(cluster.node("n2").data_port) as wire:
            (reply,) = await answers(cluster, wire, message, 1)
            assert reply.status == 200, reply.body
            assert (await wire.ask(request("GET", "/healthz", token=None))).status == 200
        async with await connect(cluster.node("n1").data_port) as wire:
            waiting = (("KV-Min-Version", reply.json["version"]),)
            shown = await wire.ask(
                cluster.spell(request("GET", f"/v1/words/{key}", headers=waiting))
            )
            assert shown.status == 200
            assert shown.body == (b"x" * value if isinstance(value, int) else value)
            assert {name: shown.headers.get(name) for name in headers} == dict(headers)
            deleted = await wire.ask(cluster.spell(request("DELETE", f"/v1/words/{key}")))
            assert deleted.status == 204


def test_honest_clients_were_not_affected(cluster: Cluster, began: float) -> None:
    cluster.assert_unharmed(cluster.figures(began, time.monotonic()), grown_mib_max=GROWN_MIB_MAX)
