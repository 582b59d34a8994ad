"""Clients that write, read and list through several nodes, and record all of it.

Decides: the mix of operations, and when a session changes its node: now and then, and after a
failure.
Keeps true: a session does one thing after the other, except for bulk writes to different keys.
After a session has changed its node, it reads with `KV-Min-Version`. Sometimes a session reads at
any node without `KV-Min-Version`. The journal assigns such a read to no session, because it may see
older data than the session. Each value is written once, so it identifies its write. After a write
with an unknown outcome, a session reads its key linearizably, as the documents advise.
"""

import random
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from kvp2p.client import Found, RequestFailed
from kvp2p.core.limits import (
    CHUNK_BYTES,
    INLINE_VALUE_BYTES_MAX,
    TTL_SECONDS_MIN,
    WRITE_DEADLINE_MS,
    WRITE_LARGE_MS_PER_MIB,
)
from kvp2p.http.pause_detector import PAUSE_SECONDS_MIN
from scripts.programs.outcome_client import (
    Acked,
    ClientConfig,
    OutcomeClient,
    Refused,
    Unknown,
    WriteOutcome,
)
from scripts.programs.pipelining import PipelineConfig
from tests.chaos.clients.linearizable_reads import (
    PAGE_KEYS,
    list_prefix,
    read_key,
    stored_metadata,
)
from tests.chaos.journal import Journal
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import (
    ABSENT_CONTENT,
    Ended,
    Invoked,
    Listing,
    Read,
    Requested,
    content_of,
)

# The answer to a small write takes up to 6 s: 5 s until the write's deadline, and 1 s until the
# write is visible. Clients wait longer than that, but they give up before a paused node continues.
CLIENT: Final = ClientConfig(
    connects_at_once=False,
    reconnects=True,
    connection=PipelineConfig(answer_timeout_ms=8_000, connect_timeout_ms=2_000),
)
# The longest pause between two operations of a session. These pauses leave enough processor time
# for five nodes when ten sessions run on a machine with two cores.
PAUSE_SECONDS_MAX = 0.15
RETRY_SECONDS = 0.05
BULK_WRITES = 25
BATCH_WRITES = 6
# Large values are made of these blocks, so that they share chunks.
BLOCKS: Final = tuple(random.Random(number).randbytes(CHUNK_BYTES) for number in range(4))
LARGE_BYTES_MAX = 3 * CHUNK_BYTES
_MIB = 1024 * 1024
_GIVEN_UP: Final = Unknown("the client stopped waiting", is_settled=False)
_CURRENT_VERSION: Final = re.compile("has version ([0-9a-f]{40})")  # in the message of a 412

# Every fourth of the shared keys may be deleted or expire. The others exist from their first write
# on, so listings must contain them.
SHARED: Final = tuple(f"shared/{number:03d}" for number in range(160))
LASTING: Final = tuple(key for number, key in enumerate(SHARED) if number % 4)
PASSING: Final = SHARED[::4]
CONTESTED: Final = tuple(f"contested/{number}" for number in range(6))  # for conditional writes


def _mib(value_bytes: int) -> int:
    """Return the size of a large value in MiB, rounded up; 0 for a value that is not large."""
    return -(-value_bytes // _MIB) if value_bytes > INLINE_VALUE_BYTES_MAX else 0


class Session:
    """The session of one client, with a connection to each of its nodes.

    `number` identifies the session in the journal. The writers of a steady load have the number 0:
    they send many writes at the same time, so their writes form no session. `namespace` is the id
    of a namespace.
    """

    SEND_MS_MAX = 0  # how much later than its record a client may send a write
    PAUSE_S_MAX = PAUSE_SECONDS_MAX

    def __init__(
        self,
        number: int,
        namespace: str,
        clients: Mapping[str, OutcomeClient],
        journal: Journal,
        randomness: random.Random,
    ) -> None:
        self.number = number
        self.newest = ""  # the greatest version that this session has written or read
        self._namespace = namespace
        self._clients = clients
        self._journal = journal
        self._random = randomness
        self._node = randomness.choice(list(clients))
        # A node that has `newest`, and how many disks it had lost before. When it loses another
        # disk, it may lose `newest` too.
        self._caught_up: tuple[str, int] | None = None
        self._own = tuple(f"session/{number}/{index}" for index in range(12))
        self._unsettled: Requested | None = None  # of the last write with an unknown outcome

    async def run(self, ended: trio.Event) -> None:
        """Work until the run has ended."""
        weights = self._weights()
        while not ended.is_set():
            (operation,) = self._random.choices(list(weights), list(weights.values()))
            with suppress(RequestFailed):  # a failed read gives the checkers nothing to judge
                await operation()
                await self._settle()
            await trio.sleep(self._random.uniform(0, self.PAUSE_S_MAX))

    def _weights(self) -> dict[Callable[[], Awaitable[None]], int]:
        """Return how often the session does each operation."""
        return {
            self._put_own: 25,
            self._put_shared: 12,
            self._read_own: 20,
            self._read_shared: 14,
            self._read_elsewhere: 8,
            self._observe: 6,
            self._write_if: 6,
            self._delete: 3,
            self._put_expiring: 2,
            self._put_large: 3,
            self._put_many: 1,
            self._write_batch: 2,
            self._write_atomically: 5,
            self._list_shared: 2,
            self._read_linearizably: 10,
            self._list_linearizably: 1,
        }

    def _change_node(self) -> None:
        others = [name for name in self._clients if name != self._node]
        self._node = self._random.choice(others or [self._node])

    # --- writes

    async def _put_own(self) -> None:
        await self.put(self._random.choice(self._own))

    async def _put_shared(self) -> None:
        await self.put(self._random.choice(SHARED))

    async def _put_expiring(self) -> None:
        await self.put(
            self._random.choice(PASSING), expires_in_s=TTL_SECONDS_MIN + self._random.randrange(30)
        )

    async def _put_large(self) -> None:
        size = self._random.randrange(INLINE_VALUE_BYTES_MAX, LARGE_BYTES_MAX)
        body = b"".join(self._random.choices(BLOCKS, k=-(-size // CHUNK_BYTES)))
        await self.put(self._random.choice(SHARED), body=body[:size])

    async def _put_many(self) -> None:
        async with trio.open_nursery() as nursery:
            for key in self._random.sample(LASTING, BULK_WRITES):
                nursery.start_soon(self.put, key)

    async def _write_batch(self) -> None:
        """Put some keys in a batch. Two have a condition that often fails, so it is divided."""
        conditions = dict.fromkeys(self._random.sample(LASTING, BATCH_WRITES), "")
        conditions |= dict.fromkeys(self._random.sample(PASSING, 2), "absent")
        node = self._node
        disk = self._journal.disks[node]
        sent: list[dict[str, object]] = []
        started: list[tuple[int, Requested]] = []
        for key, condition in conditions.items():
            value = self._unique_text()
            exists = False if condition else None
            sent.append({"op": "put", "key": key, "value": value, "if_exists": exists})
            content = content_of(value.encode(), None)
            put = Requested(
                "put", self._namespace, key.encode().hex(), content, condition=condition
            )
            started.append((self._record_request(self._journal.now_ns(), node, (put,)), put))
        outcomes = await self._clients[node].write_batch(self._namespace, sent)
        for (number, put), outcome in zip(started, outcomes, strict=True):
            self._note_end(number, (put,), outcome, node, disk)

    async def _write_atomically(self) -> None:
        """Put some keys and delete another one, in one atomic write."""
        keys = [*self._random.sample(LASTING, 3), self._random.choice(self._own)]
        values = {key: self._unique_text() for key in keys}
        deleted = self._random.choice(PASSING)
        sent = [{"op": "put", "key": key, "value": value} for key, value in values.items()]
        sent.append({"op": "delete", "key": deleted})
        contents = {key: content_of(value.encode(), None) for key, value in values.items()}
        requested = tuple(
            Requested(
                kind="put" if content else "delete",
                namespace=self._namespace,
                key=key.encode().hex(),
                content=content,
                is_atomic=True,
            )
            for key, content in {**contents, deleted: ABSENT_CONTENT}.items()
        )
        await self._write(
            requested, 0, lambda client: client.write_atomically(self._namespace, sent)
        )

    def _unique_text(self) -> str:
        return f"{self.number}.{self._random.getrandbits(64):016x}"

    async def _write_if(self) -> None:
        """Read a key, then write it on the condition that no other client has changed it."""
        key = self._random.choice(CONTESTED)
        found = await self._read(self._node, key)
        await self.put(key, condition="absent" if found is None else found.version)

    async def _delete(self) -> None:
        key = self._random.choice([*PASSING, *self._own])
        requested = Requested("delete", self._namespace, key.encode().hex(), ABSENT_CONTENT)
        await self._write((requested,), 0, lambda client: client.delete(self._namespace, key))

    async def put(
        self,
        key: str,
        *,
        body: bytes = b"",
        expires_in_s: int = 0,
        condition: str = "",
        namespace: str = "",
    ) -> WriteOutcome:
        """Write `body`, followed by unique bytes, to the session's namespace or to `namespace`.

        `condition` is "absent" (the key must not exist), or the version that the key must have.
        """
        place = namespace or self._namespace
        value = body + self._unique_text().encode()
        metadata = {"by": self.number} if self._random.random() < 0.2 else None
        requested = Requested(
            kind="put",
            namespace=place,
            key=key.encode().hex(),
            content=content_of(value, stored_metadata(metadata)),
            expires_in_s=expires_in_s,
            condition=condition,
            is_large=_mib(len(value)) > 0,
        )

        async def send(client: OutcomeClient) -> WriteOutcome:
            return await client.put(
                place,
                key,
                value,
                metadata,
                if_match=condition if len(condition) == 40 else None,
                if_none_match=condition == "absent",
                expires_in_s=expires_in_s or None,
            )

        return await self._write((requested,), len(value), send)

    async def _write(
        self,
        requested: tuple[Requested, ...],
        value_bytes: int,
        send: Callable[[OutcomeClient], Awaitable[WriteOutcome]],
    ) -> WriteOutcome:
        node = self._node
        disk = self._journal.disks[self._node]
        number = self._record_request(self._journal.now_ns(), node, requested, value_bytes)
        try:
            outcome = await send(self._clients[node])
        except trio.Cancelled:  # a probe has a time limit, and its write may still be applied
            self._note_end(number, requested, _GIVEN_UP, node, disk)
            raise
        self._note_end(number, requested, outcome, node, disk)
        return outcome

    def _note_end(
        self,
        number: int,
        requested: tuple[Requested, ...],
        outcome: WriteOutcome,
        node: str,
        disk: int,
    ) -> None:
        self._journal.add(self._end_of(number, len(requested), outcome, disk))
        if isinstance(outcome, Unknown) and requested[0].namespace != SYSTEM:
            self._unsettled = requested[0]
        if isinstance(outcome, Acked):
            self.newest = max(self.newest, outcome.version)
        elif node == self._node and not (isinstance(outcome, Refused) and outcome.status == 412):
            self._change_node()

    def _record_request(
        self, at_ns: int, node: str, requested: tuple[Requested, ...], value_bytes: int = 0
    ) -> int:
        """Record that a write was sent at a time. Return its number."""
        number = self._journal.next_write()
        # The gateway sets the write's deadline when it starts the write. That is at most
        # PAUSE_SECONDS_MIN later: a gateway that was paused for longer refuses the write.
        deadline_ms = (
            round(1_000 * PAUSE_SECONDS_MIN)
            + self.SEND_MS_MAX
            + WRITE_DEADLINE_MS
            + WRITE_LARGE_MS_PER_MIB * _mib(value_bytes)
        )
        self._journal.add(Invoked(at_ns, number, self.number, node, requested, deadline_ms))
        return number

    def _end_of(self, number: int, operations: int, outcome: WriteOutcome, disk: int) -> Ended:
        """Return the record of a write that has just ended."""
        now_ns = self._journal.now_ns()
        end = Ended(
            now_ns, number, outcome.outcome, "", (), visible=False, covered=False, disk=disk
        )
        if isinstance(outcome, Acked):
            # `covered` says whether the node really has the write on its disk. A client cannot know
            # this, so it trusts the node here. Later reads of the session check it.
            versions = (outcome.version,) * operations
            is_visible = outcome.is_visible
            return replace(end, versions=versions, visible=is_visible, covered=is_visible)
        if not isinstance(outcome, Refused):
            is_answered = outcome.reason.startswith("504 ")
            return replace(end, ending="unknown" if is_answered else "lost", code=outcome.reason)
        if outcome.code == "namespace_not_found":
            # A gateway looks for the namespace in its own store, which may be behind the leader's.
            return replace(end, code="namespace_not_found_at_node")
        current = _CURRENT_VERSION.search(outcome.message) if outcome.status == 412 else None
        return replace(end, code=outcome.code, current=current[1] if current else "")

    # --- reads

    async def _read_own(self) -> None:
        await self._read(self._node, self._random.choice(self._own))

    async def _read_shared(self) -> None:
        await self._read(self._node, self._random.choice([*SHARED, *CONTESTED]))

    async def _read_elsewhere(self) -> None:
        """Change to another node, and read there."""
        self._change_node()
        await self._read(self._node, self._random.choice([*self._own, *SHARED]))

    async def _observe(self) -> None:
        """Read at any node, as an observer who may see older data than the session."""
        await self._read(
            self._random.choice(list(self._clients)), self._random.choice(SHARED), is_own=False
        )

    async def _read_linearizably(self) -> None:
        """Read a key that changes often, at any node."""
        node = self._random.choice(list(self._clients))
        key = self._random.choice([*self._own, *CONTESTED, *PASSING]).encode()
        await read_key(self._journal, node, self._clients[node], self._namespace, key)

    async def _list_linearizably(self) -> None:
        node = self._random.choice(list(self._clients))
        prefix = self._random.choice((b"shared/0", b"session/", b"contested/", b"account/"))
        await list_prefix(self._journal, node, self._clients[node], self._namespace, prefix)

    async def _settle(self) -> None:
        """Find out whether the last write with an unknown outcome was applied."""
        if (write := self._unsettled) is not None:
            # After the deletion of a namespace, the answer for any key shows whether it exists.
            node = self._node
            key = bytes.fromhex(write.key) or b"key"
            self._unsettled = None
            await read_key(self._journal, node, self._clients[node], write.namespace, key)

    async def read_all(self, keys: Iterable[str], prefix: str) -> int:
        """List a prefix, then read each key with `KV-Min-Version`.

        So the node must show everything that this session has seen. Return how many keys it has
        read. Raises RequestFailed.
        """
        await self._list(prefix)
        count = 0
        for key in keys:
            self._caught_up = None
            await self._read(self._node, key)
            count += 1
        return count

    async def _read(self, node: str, key: str, *, is_own: bool = True) -> Found | None:
        """Read a key at a node. Return None if the node has no such key.

        When the session has changed its node, or the node has a new disk, the read waits until the
        node has everything that the session has seen. An observer's read (`is_own` is false) never
        waits. Raises RequestFailed.
        """
        journal = self._journal
        began_ns = journal.now_ns()
        clock_ms = journal.clock_ms()
        disk = journal.disks[node]
        at_least = self.newest if is_own and self._caught_up != (node, disk) else ""
        try:
            found = await self._clients[node].get(
                self._namespace, key, min_version=at_least or None
            )
        except RequestFailed:
            if node == self._node:
                self._change_node()
            raise
        if is_own:
            self._caught_up = node, disk
        version = None
        content = ABSENT_CONTENT
        if found is not None:
            version = found.version
            content = content_of(found.value, stored_metadata(found.metadata))
        session = self.number if is_own else 0
        journal.add(
            Read(
                at_ns=journal.now_ns(),
                node=node,
                disk=disk,
                namespace=self._namespace,
                key=key.encode().hex(),
                version=version,
                content=content,
                session=session,
                at_least=at_least,
                began_ns=began_ns,
                clock_ms=clock_ms,
            )
        )
        if is_own and version is not None:
            self.newest = max(self.newest, version)
        return found

    async def _list_shared(self) -> None:
        with suppress(RequestFailed):
            await self._list("shared/")

    async def _list(self, prefix: str) -> None:
        """List keys page by page at one node, and record the pages. Raises RequestFailed."""
        journal, node = self._journal, self._node
        began_ns = journal.now_ns()
        disk = journal.disks[node]
        keys: list[str] = []
        cursor, is_whole = None, False
        try:
            while not is_whole:
                page = await self._clients[node].list_keys(
                    self._namespace, prefix, PAGE_KEYS, cursor
                )
                keys += [key.name.encode().hex() for key in page.keys]
                cursor = page.cursor
                is_whole = cursor is None
        finally:
            journal.add(
                Listing(
                    at_ns=journal.now_ns(),
                    began_ns=began_ns,
                    session=self.number,
                    node=node,
                    disk=disk,
                    namespace=self._namespace,
                    prefix=prefix.encode().hex(),
                    keys=tuple(keys),
                    is_whole=is_whole,
                )
            )


class Probes:
    """One session for each node. It finds out when the node takes writes again after a fault."""

    def __init__(self, sessions: Mapping[str, Session]) -> None:
        self._sessions = {name: (session, trio.Lock()) for name, session in sessions.items()}

    async def write_once(self, node: str) -> None:
        """Try one write through a node, unless one is under way."""
        session, lock = self._sessions[node]
        if not lock.locked():
            async with lock:
                await session.put(f"probe/{node}")

    async def write_through(self, node: str) -> None:
        """Write through a node until a write is acknowledged."""
        session, lock = self._sessions[node]
        async with lock:
            while not isinstance(await session.put(f"probe/{node}"), Acked):  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(RETRY_SECONDS)
