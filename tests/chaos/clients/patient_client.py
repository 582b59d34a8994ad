"""A client that retries its requests while faults strike, in a namespace of its own.

The checkers of the history do not know its writes. So its caller checks the answers, and its
namespaces are deleted forever before the stores are read.

Keeps true: a write is sent again only when the earlier attempt can no longer be applied. All reads
are linearizable. Requests also go to edges, and half of the namespaces use the bucket of a run.
"""

import json
import random
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import trio

from kvp2p.client.failover import LINEARIZABLE
from kvp2p.core.limits import CHUNK_BYTES, WRITE_DEADLINE_MS
from kvp2p.schema.response import Headers, Response
from scripts.programs.failures import CannotError
from scripts.programs.outcome_client import Acked, Refused, Unknown, WriteOutcome, written
from tests.chaos.clients.contending_sessions import ask_api
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import OWN_PREFIX, READY_SECONDS, TargetCluster

UNSETTLED_SECONDS: Final = 2 * WRITE_DEADLINE_MS / 1_000  # as `OutcomeUnknown.wait_s`
_PATIENCE_SECONDS: Final = 2 * READY_SECONDS  # the object store and a leader may be away in turn
_RETRY_SECONDS: Final = 0.2
_VALUE_BYTES: Final = (10, 20_000, CHUNK_BYTES + 1)  # in a row; in a row or an object; in chunks


class Reply(NamedTuple):
    """How a request ended. `Acked` also stands for a read that succeeded."""

    outcome: WriteOutcome
    body: bytes = b""

    @property
    def is_done(self) -> bool:
        return isinstance(self.outcome, Acked)

    @property
    def document(self) -> Any:
        return json.loads(self.body)


class PatientClient:
    """The client of one planned command. It is an admin of the cluster, unless it has a `token`."""

    def __init__(self, target: TargetCluster, strike: Strike, token: str = "") -> None:
        self.random = random.Random(strike.at_s)
        self.title = f"{OWN_PREFIX}{strike.kind}-{strike.at_s:.3f}"
        self._target = target
        self._strike = strike
        self._token = token

    def alarm(self, claim: str, text: str) -> None:
        """Record a violation."""
        self._target.journal.add_alarm(f"the client of {self.title}", claim, text)

    def steps(self) -> Iterator[int]:
        """Count from 1 for the planned time of the command."""
        step = 0
        ends_at = trio.current_time() + self._strike.hold_s
        while not step or trio.current_time() < ends_at:
            step += 1
            yield step

    async def send(
        self, method: str, path: str, body: object = b"", *, node: str = "", headers: Headers = ()
    ) -> Reply:
        """Send a request once, by default to any node. A `body` that is not bytes becomes JSON."""
        target = self._target
        edges = target.edges if path.startswith("/v1/") and not self._token else ()
        asked = target.cluster.node(node or self.random.choice(target.names + edges))
        answer = await ask_api(
            asked.with_token(self._token or asked.token),
            method.encode(),
            path,
            body if isinstance(body, bytes) else json.dumps(body).encode(),
            headers=LINEARIZABLE if method == "GET" else headers,
        )
        outcome = written(answer)
        if method != "GET" and isinstance(outcome, Unknown) and not outcome.is_settled:
            await trio.sleep(UNSETTLED_SECONDS)
        return Reply(outcome, answer.body if isinstance(answer, Response) else b"")

    async def insist(
        self,
        method: str,
        path: str,
        body: object = b"",
        *,
        headers: Headers = (),
        accepted: Collection[str] = (),
    ) -> Reply:
        """Repeat a request until it succeeds, or gets an `accepted` error. Raises CannotError."""
        deadline = trio.current_time() + _PATIENCE_SECONDS
        while True:
            reply = await self.send(method, path, body, headers=headers)
            outcome = reply.outcome
            if reply.is_done or (isinstance(outcome, Refused) and outcome.code in accepted):
                return reply
            if trio.current_time() > deadline:
                raise CannotError(f"{method} {path} fails for {_PATIENCE_SECONDS:.0f} s: {outcome}")
            await trio.sleep(_RETRY_SECONDS)

    @asynccontextmanager
    async def namespace(self, suffix: str = "") -> AsyncIterator[str]:
        """Create a namespace for the block, and yield its id. Its title is `title` + `suffix`."""
        namespace = (await self.insist("PUT", f"/v1/{self.title}{suffix}")).document["id"]
        path = f"/admin/v1/namespaces/{namespace}"
        if self._target.objects is not None and self.random.random() < 0.5:
            admin = PatientClient(self._target, self._strike)
            await admin.insist("PUT", f"{path}/storage", {"storage": "bucket"})
        try:
            yield namespace
        finally:
            await self.change_existence("DELETE", path, namespace, exists=False)

    async def change_existence(
        self, method: str, path: str, namespace: str, *, exists: bool
    ) -> None:
        """Delete or undelete a namespace. Raises CannotError.

        A 404 may come from a node that lags, or follow an attempt that was applied. A read decides.
        """
        with trio.move_on_after(_PATIENCE_SECONDS):
            while True:
                reply = await self.send(method, path)
                listed = (await self.insist("GET", "/v1")).document["namespaces"]
                if any(found["id"] == namespace for found in listed) == exists:
                    return
                if reply.is_done:
                    self.alarm("C9", f"{method} {path} was acknowledged, but has no effect")
                await trio.sleep(_RETRY_SECONDS)
        raise CannotError(f"{method} {path} fails for {_PATIENCE_SECONDS:.0f} s")

    async def get(self, namespace: str, key: str) -> bytes | None:
        """Return the value of a key, or None if it is absent."""
        reply = await self.insist("GET", f"/v1/{namespace}/{key}", accepted={"key_not_found"})
        return reply.body if reply.is_done else None

    async def keys(self, namespace: str) -> dict[str, str]:
        """Return the keys of a small namespace, with their versions."""
        listed = (await self.insist("GET", f"/v1/{namespace}")).document["keys"]
        return {key["name"]: key["version"] for key in listed}

    async def fill(self, namespace: str, headers: Headers = ()) -> dict[str, bytes]:
        """Write a new value of each size, always to the same keys. Return the values."""
        values = {f"size-{size}": self.random.randbytes(size) for size in _VALUE_BYTES}
        for key, value in values.items():
            await self.insist("PUT", f"/v1/{namespace}/{key}", value, headers=headers)
        return values

    async def expect(self, claim: str, namespace: str, values: Mapping[str, bytes]) -> None:
        """Record a violation unless a namespace has exactly these values."""
        if (keys := sorted(await self.keys(namespace))) != sorted(values):
            self.alarm(claim, f"the namespace has the keys {keys}, not {sorted(values)}")
            return
        for key, value in values.items():
            if await self.get(namespace, key) != value:
                self.alarm(claim, f"{key} has a wrong value")
