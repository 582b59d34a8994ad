"""Sends requests as the KV binding of workerd does."""

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import LEADER_KEY, encode_leader
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.runtime.ipc.messages import ReadinessReport
from tests.http.gateway.rig import ADMIN, TITLE, Reply, Rig, Wire, request, rig
from tests.waiting import until


def binding(
    method: str,
    target: str,
    body: bytes | None = None,
    *,
    token: str | None = ADMIN,
    namespace: str = TITLE,
    headers: Mapping[str, str | bytes] | None = None,
) -> bytes:
    """Return a request as workerd sends it, with the token and the namespace in headers."""
    extra = {
        "X-KV-Namespace": namespace,
        "CF-KV-FLPROD-405": f"https://fake-host{target}",
        **(headers or {}),
    }
    return request(method, target, body, token=token, headers=extra)


async def ask(r: Rig, *args: Any, **kwargs: Any) -> Reply:
    async with await r.connect() as wire:
        return await wire.ask(binding(*args, **kwargs))


def error_text(reply: Reply) -> tuple[int, str]:
    """Return the status and the text that a Worker gets."""
    assert reply.body.decode("ascii") == reply.reason, "the body repeats the text"
    return reply.status, reply.reason


async def reply_in_chunks(wire: Wire) -> Reply:
    """Read a response whose body may be chunked."""
    while b"\r\n\r\n" not in wire._buffer:
        await wire._more()
    if b"Transfer-Encoding: chunked" not in wire._buffer.partition(b"\r\n\r\n")[0]:
        return await wire.reply()
    head = wire._take(wire._buffer.index(b"\r\n\r\n") + 4)
    body = bytearray()
    while True:
        while b"\r\n" not in wire._buffer:
            await wire._more()
        size = int(wire._take(wire._buffer.index(b"\r\n") + 2), 16)
        while len(wire._buffer) < size + 2:
            await wire._more()
        body += wire._take(size + 2)[:-2]
        if not size:
            return Reply(int(head[9:12]), "OK", {}, bytes(body))


def enveloped(
    method: str,
    url: str,
    body: bytes | None = None,
    headers: Mapping[str, str | bytes] | None = None,
) -> bytes:
    return request(
        method,
        f"/proxy/{ADMIN}?NS={TITLE}",
        body,
        token=None,
        headers={"MF-Binding": "NS", "MF-URL": f"https://fake-host{url}", **(headers or {})},
    )


LEADER = NodeId(b"L" * 16)


@asynccontextmanager
async def follower(directory: Path, leader_url: str) -> AsyncIterator[Rig]:
    """Run a gateway whose node has lagged behind its leader for 100 s."""
    with pytest.MonkeyPatch.context() as patch:
        # Give a slow machine enough time to ask the leader.
        patch.setattr("kvp2p.http.gateway.workers_binding.freshness.ASK_SECONDS_MAX", 15)
        async with rig(directory) as r:
            with r.writer.store.write() as txn:
                txn.set_members((Member(LEADER, 1, "leader", "ws://127.0.0.1:1", leader_url),))
            r.writer.write(Put(SYSTEM_NAMESPACE, LEADER_KEY, encode_leader(LEADER, 1)))
            behind_since_ms = time.monotonic_ns() // 1_000_000 - 100_000
            await r.node.push_readiness(ReadinessReport(True, "", behind_since_ms=1))
            await until(lambda: r.node_port.readiness.behind_since_ms == 1)
            # Just after the machine has started, this time is negative, and cannot be sent.
            r.node_port.readiness = ReadinessReport(True, "", behind_since_ms=behind_since_ms)
            yield r
