"""Runs the rows of `abuse_table.py` against the gateway that the honest clients use too.

Each function runs one row, and returns how its connections ended.
"""

import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from itertools import cycle

import trio

from tests.http.gateway.rig import Reply, Wire
from tests.system.bad_input.by_hand import first_message, reset
from tests.system.bad_input.cluster import BODY_TIMEOUT_S, HEAD_TIMEOUT_S, IDLE_TIMEOUT_S, Cluster
from tests.system.bad_input.rows import VALUE_BYTES_MAX, Large, large, put, raw, request

Play = Callable[[Cluster], Awaitable[str]]
INLINE_BYTES = 30_000  # a value of this size still counts as small
SLACK_S = 20.0  # how late a busy machine may close a connection


async def connect(cluster: Cluster) -> Wire:
    return Wire(await trio.open_tcp_stream("127.0.0.1", cluster.node("n2").data_port))


async def ask(cluster: Cluster, message: bytes) -> Reply:
    async with await connect(cluster) as wire:
        return await wire.ask(cluster.spell(message))


async def _ending(wire: Wire) -> str:
    """Read the response. Return its status, its code and whether the connection stays open."""
    reply = await wire.reply()
    if reply.headers.get("connection") == "close":
        assert await wire.is_closed()
        return f"{reply.status} `{reply.code}`, closed"
    assert (await wire.ask(request("GET", "/healthz", token=None))).status == 200
    return f"{reply.status} `{reply.code}`, kept open"


async def _in_crowd(count: int, act: Callable[[], Awaitable[str]]) -> str:
    """Run a function `count` times at the same time. Return the text that the calls returned, which
    must be the same for all.
    """
    endings: set[str] = set()

    async def act_once() -> None:
        endings.add(await act())

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(act_once)
    (ending,) = endings
    return ending


async def _drip(wire: Wire, message: bytes, pause_s: float) -> None:
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        for byte in message:
            await wire.send(bytes([byte]))
            await trio.sleep(pause_s)


async def drip_head(cluster: Cluster) -> str:
    async def act() -> str:
        async with await connect(cluster) as wire, trio.open_nursery() as nursery:
            began = trio.current_time()
            nursery.start_soon(_drip, wire, cluster.spell(put("slow")), 0.1)
            reply = await wire.reply()
            # Measure the time until the response, not until the connection ends: the bytes that are
            # still being sent turn the end into a reset.
            took_s = trio.current_time() - began
            nursery.cancel_scope.cancel()
        assert HEAD_TIMEOUT_S - 0.1 <= took_s <= HEAD_TIMEOUT_S + SLACK_S, took_s
        assert reply.headers["connection"] == "close"
        return f"{reply.status} `{reply.code}`, closed"

    return await _in_crowd(50, act)


async def drip_body(cluster: Cluster) -> str:
    body = b"0123456789"
    async with await connect(cluster) as wire:
        message = cluster.spell(put("dripped", body=body))
        await wire.send(message[: -len(body)])
        await _drip(wire, body, BODY_TIMEOUT_S / 6)
        assert (await wire.reply()).status == 200
    assert (await ask(cluster, request("GET", "/v1/words/dripped"))).body == body
    assert (await ask(cluster, request("DELETE", "/v1/words/dripped"))).status == 204
    return "200, stored"


HALVES = (
    put("victim", body=b"x" * 1_000)[:-500],
    raw(
        b"PUT /v1/words/victim HTTP/1.1",
        b"Host: kv",
        b"Authorization: Bearer $admin",
        b"Transfer-Encoding: chunked",
        body=b"5\r\nab",
    ),
    raw(
        b"PUT /v1/words/victim HTTP/1.1",
        b"Host: kv",
        b"Authorization: Bearer $admin",
        b"Transfer-Encoding: chunked",
        body=b"2\r\nab\r\n",
    ),
)


async def half_body(cluster: Cluster) -> str:
    before = await ask(cluster, request("GET", "/v1/words/victim"))
    endings: set[str] = set()

    async def act(half: bytes) -> None:
        async with await connect(cluster) as wire:
            await wire.send(cluster.spell(half))
            endings.add(await _ending(wire))

    async with trio.open_nursery() as nursery:
        for half in HALVES:
            nursery.start_soon(act, half)
    assert (await ask(cluster, request("GET", "/v1/words/victim"))).headers[
        "etag"
    ] == before.headers["etag"]
    (ending,) = endings
    return ending


async def leave_in_body(cluster: Cluster) -> str:
    before = await ask(cluster, request("GET", "/v1/words/victim"))
    for half in HALVES:
        for leaves in (
            reset,
            lambda stream: stream.socket.close(),
            lambda stream: stream.socket.shutdown(socket.SHUT_WR),
        ):
            async with await connect(cluster) as wire:
                await wire.send(cluster.spell(half))
                leaves(wire.stream)
    assert (await ask(cluster, request("GET", "/v1/words/victim"))).headers[
        "etag"
    ] == before.headers["etag"]
    return "nothing is stored"


async def thousand_idle(cluster: Cluster) -> str:
    async with AsyncExitStack() as stack:
        wires = [await stack.enter_async_context(await connect(cluster)) for _ in range(1_000)]
        began = trio.current_time()
        for wire in wires:
            with trio.fail_after(IDLE_TIMEOUT_S + SLACK_S):
                assert await wire.is_closed(), "a response arrived"
        assert trio.current_time() - began >= IDLE_TIMEOUT_S / 2
    return "closed without a response"


async def garbage_in_crowds(cluster: Cluster) -> str:
    async def act() -> str:
        async with await connect(cluster) as wire:
            await wire.send(
                cluster.spell(request("GET", "/v1/words/good")) * 20 + b"\x00garbage" * 500
            )
            for _ in range(20):
                assert (await wire.reply()).body == b"good"
            return await _ending(wire)

    return await _in_crowd(300, act)


async def _send_large(cluster: Cluster, wire: Wire, message: Large) -> None:
    for part in cluster.parts(message):
        await wire.send(part)


async def _until_cut(wire: Wire) -> None:
    """Wait until the node closes the connection, without reading from it."""
    with trio.fail_after(BODY_TIMEOUT_S + SLACK_S):
        while wire.stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0:
            poll = wire.stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)
            if poll[0] != 1:  # 1 is TCP_ESTABLISHED
                return
            await trio.sleep(0.05)


async def crowd_of_unfinished_tls(cluster: Cluster) -> str:
    first = first_message()
    node = cluster.node("n2")
    answered = trio.Event()

    async def act() -> str:
        async with Wire(await trio.open_tcp_stream("127.0.0.1", node.data_port)) as wire:
            began = trio.current_time()
            await wire.send(first)
            # A busy node may not have begun this handshake when its time is over. Then it closes
            # the connection with unread bytes, which is a reset.
            with suppress(trio.BrokenResourceError):
                while await wire.stream.receive_some():
                    answered.set()
            took_s = trio.current_time() - began
            assert HEAD_TIMEOUT_S - 0.1 <= took_s <= HEAD_TIMEOUT_S + SLACK_S, took_s
        return "closed"

    ending = await _in_crowd(300, act)
    assert answered.is_set(), "the node has begun no handshake"
    return ending


async def garbage_in_tls(cluster: Cluster) -> str:
    garbage = cycle(
        (first_message() + b"\x00garbage" * 100, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc" * 100)
    )

    async def act() -> str:
        async with await connect(cluster) as wire:
            with suppress(trio.BrokenResourceError):
                await wire.send(next(garbage))
                while await wire.stream.receive_some():
                    pass
        return "closed"

    began = trio.current_time()
    ending = await _in_crowd(300, act)
    assert trio.current_time() - began < SLACK_S
    return ending


async def never_reads_large_value(cluster: Cluster) -> str:
    async with await connect(cluster) as wire:
        await _send_large(cluster, wire, large(VALUE_BYTES_MAX, key="unread"))
        assert (await wire.reply()).status == 200

    async def act() -> str:
        async with await connect(cluster) as wire:
            began = trio.current_time()
            await wire.send(cluster.spell(request("GET", "/v1/words/unread")))
            await _until_cut(wire)
            assert trio.current_time() - began >= BODY_TIMEOUT_S / 2
            return "disconnected"

    ending = await _in_crowd(4, act)
    assert (await ask(cluster, request("DELETE", "/v1/words/unread"))).status == 204
    return ending


async def never_reads_pipeline(cluster: Cluster) -> str:
    assert (await ask(cluster, put("unread", body=b"x" * INLINE_BYTES))).status == 200

    async def act() -> str:
        async with await connect(cluster) as wire:
            asked = cluster.spell(request("GET", "/v1/words/unread")) * 100
            began = trio.current_time()
            with trio.move_on_after(BODY_TIMEOUT_S + SLACK_S):
                try:
                    while True:
                        await wire.send(asked)
                except trio.BrokenResourceError:
                    took_s = trio.current_time() - began
                    assert took_s >= BODY_TIMEOUT_S - 0.1, "disconnected too early"
                    return "disconnected"
            return "still connected"

    ending = await _in_crowd(5, act)
    assert (await ask(cluster, request("DELETE", "/v1/words/unread"))).status == 204
    return ending


async def large_bodies_of_strangers(cluster: Cluster) -> str:
    async def act() -> str:
        head = large(VALUE_BYTES_MAX).head.replace(b"$admin", b"nobody")
        async with await connect(cluster) as wire:
            # Send the whole body, because the node reads it before it refuses the unknown token.
            await _send_large(cluster, wire, Large(head, VALUE_BYTES_MAX))
            return await _ending(wire)

    return await _in_crowd(4, act)


PLAYS: dict[str, Play] = {
    play.__name__: play
    for play in (
        drip_head,
        drip_body,
        half_body,
        leave_in_body,
        thousand_idle,
        garbage_in_crowds,
        crowd_of_unfinished_tls,
        garbage_in_tls,
        never_reads_large_value,
        never_reads_pipeline,
        large_bodies_of_strangers,
    )
}
# These functions mostly wait for a timeout, so the test runs them at the same time.
TOGETHER = frozenset(
    {
        "drip_head",
        "drip_body",
        "half_body",
        "leave_in_body",
        "thousand_idle",
        "crowd_of_unfinished_tls",
    }
)
