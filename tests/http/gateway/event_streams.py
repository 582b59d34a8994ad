"""The client side of a watch, on a connection of the rig."""

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from tests.http.gateway.rig import READER, Rig, Wire, request


class Received(NamedTuple):
    event: str
    data: dict[str, Any]
    id: str | None

    @property
    def summary(self) -> str:
        parts = (self.event, self.data.get("key"), self.data.get("value"), self.data.get("code"))
        return " ".join(filter(None, parts))


class EventStream:
    def __init__(self, wire: Wire, headers: Mapping[str, str]) -> None:
        self.wire = wire
        self.headers = headers
        self.last_id = ""
        self._unread = b""

    async def _chunk(self) -> bytes:
        wire = self.wire
        while (end := wire._buffer.find(b"\r\n")) < 0:
            await wire._more()
        size = int(wire._take(end + 2), 16)
        while len(wire._buffer) < size + 2:
            await wire._more()
        return wire._take(size + 2).removesuffix(b"\r\n")

    async def has_ended(self) -> bool:
        """Return whether the last chunk follows, and then the end of the connection."""
        return not (self._unread or await self._chunk()) and await self.wire.is_closed()

    async def next(self) -> Received:
        block, _, self._unread = (self._unread or await self._chunk()).partition(b"\n\n")
        fields = dict(line.split(": ", 1) for line in block.decode("ascii").split("\n"))
        self.last_id = fields.get("id", self.last_id)
        return Received(fields["event"], json.loads(fields["data"]), fields.get("id"))

    async def summaries(self, count: int) -> list[str]:
        return [(await self.next()).summary for _ in range(count)]

    async def until_ready(self) -> list[str]:
        summaries = []
        while (event := await self.next()).event != "ready":
            summaries.append(event.summary)
        return summaries


@asynccontextmanager
async def watching(
    r: Rig, query: str = "", token: str | None = READER, headers: Mapping[str, str] | None = None
) -> AsyncIterator[EventStream]:
    async with await r.connect() as wire:
        await wire.send(request("GET", f"/v1/words?watch{query}", token=token, headers=headers))
        reply = await wire.reply(is_head=True)
        assert reply.status == 200, reply
        yield EventStream(wire, reply.headers)
