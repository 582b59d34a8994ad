"""`AsyncClient` over pipelined connections, for commands with many keys. It needs trio.

Decides: which connection sends a request. Failover and errors are those of `AsyncClient`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import trio

from kvp2p.client.client import AsyncClient
from kvp2p.client.documents import Found, KeyInfo
from kvp2p.client.errors import Unavailable
from kvp2p.client.failover import target_of
from kvp2p.client.pipelining import PipelineConfig, PipelinedConnection, PipelinedRequest
from kvp2p.client.steps import ConnectionLost, NotSent, Response, SendRequest, Unanswered

# For this long after a failed connect, other tasks get the same error without trying again. Guess.
_REST_S = 1.0
_READS_MAX = 64  # values requested at a time; they arrive one after the other


class BulkClient(AsyncClient):
    """A client with `connections` to each node that it uses. Their tasks run in `nursery`."""

    def __init__(
        self,
        nursery: trio.Nursery,
        urls: Sequence[str],
        token: str,
        ca_file: str | None,
        connections: int,
    ) -> None:
        super().__init__(urls, token, ca_file=ca_file, retry_s=0)
        self._nursery = nursery
        self._slots = (number % connections for number in count())
        self._connections: dict[tuple[str, int], PipelinedConnection] = {}
        self._failures: dict[str, tuple[float, str]] = {}
        self._opening = trio.Lock()

    async def _connection(self, url: str) -> PipelinedConnection:
        slot = (url, next(self._slots))
        if slot not in self._connections or self._connections[slot].is_closed:
            async with self._opening:
                await self._open(slot)
        return self._connections[slot]

    async def _open(self, slot: tuple[str, int]) -> None:
        url, _ = slot
        if slot in self._connections and not self._connections[slot].is_closed:
            return
        failed_at, reason = self._failures.get(url, (-math.inf, ""))
        if trio.current_time() < failed_at + _REST_S:
            raise NotSent(reason)
        config = PipelineConfig(ca_file=self._ca_file)
        try:
            opened = await PipelinedConnection.open(self._nursery, url, self._token, config=config)
        except NotSent as lost:
            self._failures[url] = trio.current_time(), lost.reason
            raise
        self._connections[slot] = opened

    @property
    def _transport(self) -> Any:
        return self

    pause = staticmethod(trio.sleep)

    async def send(self, step: SendRequest) -> tuple[Response | ConnectionLost, None]:
        return await self._exchange(step), None

    async def _exchange(self, step: SendRequest) -> Response | ConnectionLost:
        assert isinstance(step.body, bytes)
        try:
            connection = await self._connection(step.url)
            method = step.method.encode()
            target = step.target.encode()
            return await connection.request(method, target, step.headers, step.body)
        except Unanswered as lost:
            return Unanswered(f"no answer from {step.url}: {lost.reason}")
        except NotSent as lost:
            return lost

    async def find_each(
        self,
        namespace: str,
        keys: Sequence[KeyInfo],
        take: Callable[[str, Found], None],
        *,
        by_version: bool = False,
    ) -> None:
        """Call `take` for each listed key that still exists, in order.

        With `by_version`, do so for each listed version that the node still has. One value is in
        memory at a time [I9].
        """

        def version_of(key: KeyInfo) -> str | None:
            return key.version if by_version else None

        done = 0

        def take_result(_index: int, result: Response | ConnectionLost) -> None:
            nonlocal done
            if not (isinstance(result, Response) and result.status == 200):
                raise Unanswered("no value")
            take(keys[done].name, Found(result))
            done += 1

        while done < len(keys):
            batch = keys[done : done + _READS_MAX]
            targets = (
                target_of(namespace, key.name, version=version_of(key), raw=True) for key in batch
            )
            requests = [PipelinedRequest(b"GET", target.encode()) for target in targets]
            try:
                await (await self._connection(self.url)).request_each(requests, take_result)
            except ConnectionLost:
                # `find` knows what the failure means, and moves to the next node if it must.
                # With the version, a node that lags does not report the key as deleted.
                key = keys[done]
                try:
                    found = await self.find(
                        namespace, key.name, version=version_of(key), min_version=key.version
                    )
                except Unavailable as error:
                    if error.code == "value_unavailable":
                        error.message = f"{key.name!r}: {error.message}"
                    raise
                if found:
                    take(key.name, found)
                done += 1

    async def aclose(self) -> None:
        """Close all connections."""
        for connection in self._connections.values():
            connection.close()
