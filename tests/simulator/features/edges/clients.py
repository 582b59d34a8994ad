"""The clients that write through edges, and the administrator who makes and revokes their tokens.

Decides: which edge gets which write, with which token.
Keeps true: it raises an alarm unless all of this holds.
* E6. A write is acknowledged only if its token and the site of its edge permitted it. That
  includes the write prefixes of the site.
* E3. The condition of a write is judged only in a namespace that the site holds.
* I10. It ends once and in time. An acknowledged write is committed, and a refused one never is.
* I3. A write that is reported as visible can be read at the edge. So can an awaited version, and
  after a linearizable read, all that was acknowledged before it.
These writes also enter the history, so the checkers of the members judge them, too.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import Condition, Delete, Ending, Operation, Outcome, Put
from kvp2p.core.data.row import ChunkId, is_value, row_version
from kvp2p.core.data.sites import NO_RIGHTS
from kvp2p.core.data.system_rows import (
    Permission,
    Token,
    encode_token,
    hash_token,
    namespace_of_key,
    token_key,
)
from kvp2p.core.edges.events import CallerWrite
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Await, EndUpload, StageChunk
from kvp2p.core.state.chunk_rows import shown_row
from tests.simulator.clients.chunked_uploads import split_in_chunks
from tests.simulator.clients.title_clients import titles_in
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.committed_log import grant_of
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.inspector import Inspector, as_at_members, visible_namespaces
from tests.simulator.history import Ended, Invoked
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.observers.recorder import operation_versions, to_requested
from tests.simulator.world.virtual_time import MS

_THINK_MS: Final = 300
_UPLOAD_MS: Final = 120_000  # more than the chunks of a value can take
_WRITES_FROM: Final = 1_000_000  # the cluster numbers the writes of its own clients from 1 on
_CRITICAL: Final = (("hours", "[9, 17]"),)
# Some tokens have the fields of a later release.
_LATER_FIELDS: Final = {1: (("note?", "1"),), 3: _CRITICAL}
_TOKENS_MAX: Final = 4


@dataclass(slots=True)
class _Write:
    number: int
    edge: EdgeHost
    operations: tuple[Put | Delete, ...]
    text: str
    known: Version  # all members had this position when the write began


class EdgeClients:
    """Acts until `is_stopped` is set. `waiting` counts the requests without an outcome."""

    def __init__(self, inspector: Inspector, namespaces: list[NamespaceId], random: Random) -> None:
        self.is_stopped = False
        self.waiting = self.acked = 0
        self._inspector = inspector
        self._mesh = inspector.mesh
        self._cluster = inspector.mesh.cluster
        self._namespaces = namespaces
        self._random = random
        self._tokens: dict[str, Token] = {}  # by their text; also the revoked ones
        self._writes = _WRITES_FROM
        self._last_acked = VERSION_ZERO

    def start(self) -> None:
        """Begin to act."""
        self._cluster.schedule.after(self._random.expovariate(1 / _THINK_MS) * MS, self._act)

    def _act(self) -> None:
        if self.is_stopped:
            return
        self.start()
        random = self._random
        chance = self._random.random()
        edge = random.choice(self._mesh.edges)
        if chance < 0.15 or not self._tokens:
            self._change_tokens()
        elif edge.is_alive and chance < 0.3:
            self._read(edge)
        elif edge.is_alive and self._namespaces:
            self._write(edge)

    def _change_tokens(self) -> None:
        random, cluster = self._random, self._cluster
        if not (cluster.alive() and self._namespaces):
            return
        host = random.choice(cluster.alive())
        recent = list(self._tokens.values())[-_TOKENS_MAX:]
        if len(recent) > 1 and random.random() < 0.4:
            cluster.write(
                host, Delete(SYSTEM_NAMESPACE, token_key(random.choice(recent).token_hash))
            )
            return
        text = f"token {len(self._tokens)} of the edges"
        permission = random.choice((Permission.WRITE,) * 4 + (Permission.READ,))
        namespaces = (
            None if random.random() < 0.6 else frozenset(random.choices(self._namespaces, k=2))
        )
        token = self._tokens[text] = Token(
            token_hash=hash_token(text),
            token_id=hash_token(text).hex()[:16],
            name=text,
            account=cluster.account,
            permissions=frozenset({permission}),
            namespaces=namespaces,
            expires_at=0,
            created_ms=0,
            unknown=_LATER_FIELDS.get(len(self._tokens) % 6, ()),
        )
        life_s = 5 * (len(self._tokens) % 3 == 1)  # like the row of a token from signing in
        cluster.write(host, Put(SYSTEM_NAMESPACE, *encode_token(token), expires_in=life_s))

    # --- reads

    def _read(self, edge: EdgeHost) -> None:
        version = self._last_acked
        deadline_ns = edge.now().mono_ns + 2_000 * MS

        def ended(outcome: Outcome | None) -> None:
            self.waiting -= 1
            if outcome is None or outcome.ending is not Ending.ACKED:
                return
            with edge.store.read() as txn:
                visible = visible_namespaces(txn)  # a read of any other one gets an error
                is_behind = txn.position < version or any(
                    pending.version <= version and pending.namespace in visible
                    for pending in txn.pending_rows()
                )
            may_fork = self._cluster.recorder.ledger.may_fork
            if is_behind and not Exemption.AFTER_A_FORK.applies(may_fork):
                problem = Problem("I3", "lets a reader go on before it shows an acknowledged write")
                self._inspector.alarm(edge.name, [problem])

        self.waiting += 1
        if self._random.random() < 0.5:
            edge.request(lambda number: CallerWrite(number, (), deadline_ns), ended)
        else:
            edge.request(lambda number: Await(number, version, deadline_ns), ended)

    # --- writes

    def _write(self, edge: EdgeHost) -> None:
        random, cluster = self._random, self._cluster
        with edge.store.read() as txn:
            titles = {namespace: title for title, namespace in titles_in(txn).items()}
            written = (as_at_members((SYSTEM_NAMESPACE, *x)) for x in txn.rows(SYSTEM_NAMESPACE))
            known = sorted(filter(None, {namespace_of_key(key) for _, key, _ in written}))
        namespace = random.choice(known if known and random.random() < 0.9 else self._namespaces)
        self._writes += 1
        value = b"%d through an edge " % self._writes
        chance = random.random()
        title = titles.get(namespace, "") if self._writes % 2 else ""
        put = Put(namespace, b"key %d" % random.randrange(6), value, by_title=title)
        operations: tuple[Put | Delete, ...] = (put,)
        if chance < 0.2:
            operations = (Delete(namespace, put.key, by_title=title),)
        elif chance < 0.35:
            other = Put(namespace, b"key 7", value + b"too", is_atomic=True)
            operations = (structs.replace(put, is_atomic=True), other)
        elif chance < 0.5:
            operations = (
                structs.replace(put, value=value + random.randbytes(2_000), is_chunked=True),
            )
        elif chance < 0.65:
            condition = random.choice((Condition.ABSENT, Condition.PRESENT))
            operations = (structs.replace(put, condition=condition),)
        text = random.choice(list(self._tokens)[-_TOKENS_MAX:])
        if random.random() < 0.1:  # what a thief finds on the disk of an edge, or no token
            text = random.choice((hash_token(text).hex(), ""))
        write = _Write(self._writes, edge, operations, text, self._inspector.least_position())
        split = [split_in_chunks(operation) for operation in operations]
        chunks = [chunk for _, listed in split for chunk in listed]
        deadline_ms = random.choice((300, WRITE_DEADLINE_MS, WRITE_DEADLINE_MS))
        latest_ms = deadline_ms + (_UPLOAD_MS if chunks else 0)
        requested = tuple(map(to_requested, operations))
        self.waiting += 1
        cluster.history.append(
            Invoked(cluster.schedule.now_ns, write.number, 0, edge.name, requested, latest_ms)
        )
        self._send(write, tuple(operation for operation, _ in split), chunks, deadline_ms)

    def _send(
        self,
        write: _Write,
        sent: tuple[Operation, ...],
        chunks: list[tuple[ChunkId, bytes]],
        deadline_ms: int,
    ) -> None:
        """Send the next chunk, or the write."""

        def staged(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.ending is Ending.ACKED:
                self._send(write, sent, chunks[1:], deadline_ms)
            else:
                self._end(write, outcome)

        edge = write.edge
        if chunks:
            edge.request(lambda number: StageChunk(number, write.number, *chunks[0]), staged)
            return
        deadline_ns = edge.now().mono_ns + deadline_ms * MS
        token = write.text.encode()
        edge.request(
            lambda number: CallerWrite(number, sent, deadline_ns, token=token),
            lambda outcome: self._end(write, outcome),
        )

    def _end(self, write: _Write, outcome: Outcome | None) -> None:
        self.waiting -= 1
        edge = write.edge
        history = self._cluster.history
        now_ns = self._cluster.schedule.now_ns
        if outcome is None:
            history.append(
                Ended(now_ns, write.number, "lost", "", (), visible=False, covered=False)
            )
            return
        if any(
            isinstance(operation, Put) and operation.is_chunked for operation in write.operations
        ):
            edge.deliver(EndUpload(write.number))
        versions: tuple[Version, ...] = ()
        if outcome.ending is Ending.ACKED and outcome.version is not None:
            versions = operation_versions(outcome.version, write.operations)
            self.acked += 1
            self._last_acked = max(self._last_acked, outcome.version)
            self._inspector.alarm(edge.name, self._check_rights(write, outcome.version))
        elif outcome.code == "precondition_failed":
            self._inspector.alarm(
                edge.name, self._check_rights(write, max(self._inspector.log.states))
            )
        is_shown = bool(versions) and self._is_shown(write, versions[-1])
        history.append(
            Ended(
                at_ns=now_ns,
                write=write.number,
                ending=outcome.ending.name.lower(),
                code=outcome.code,
                versions=tuple(version.hex() for version in versions),
                visible=outcome.visible,
                covered=is_shown,
            )
        )

    @staticmethod
    def _is_shown(write: _Write, version: Version) -> bool:
        with write.edge.store.read() as txn:
            rows = [
                shown_row(txn, operation.namespace, operation.key) for operation in write.operations
            ]
            return txn.position >= version and all(
                row is None or row_version(row) >= version for row in rows
            )

    def _check_rights(self, write: _Write, version: Version) -> Iterator[Problem]:
        """A member judges by its own store, which may be behind."""
        token = self._tokens.get(write.text)
        namespace = write.operations[0].namespace
        has_old_disk = any(host.disk.generation for host in self._cluster.hosts)
        first = (
            VERSION_ZERO if Exemption.OLD_DISK_HAS_OLD_RIGHTS.applies(has_old_disk) else write.known
        )
        log = self._inspector.log
        if version not in log.states:
            yield Problem("C9", f"has acknowledged write {write.number} with an unknown version")
            return
        states = [log.states[first], *(state for _, state in log.between(first, version))]
        if Exemption.AFTER_A_FORK.applies(self._cluster.recorder.ledger.may_fork):
            states = list(log.states.values())
        if token and token.unknown != _CRITICAL and token.allows(Permission.WRITE, namespace, None):
            for state in states:
                rights = state.rights_of(write.edge.name, write.edge.public_key) or NO_RIGHTS
                writable = state.matching(rights.write + rights.write_only + rights.queue)
                if write.operations[0].condition != Condition.ALWAYS:
                    writable &= state.held(grant_of(rights))
                row = state.rows.get((SYSTEM_NAMESPACE, token_key(token.token_hash)))
                is_within = state.is_within_prefixes(rights, write.operations)
                if is_within and namespace in writable and row is not None and is_value(row):
                    return
        yield Problem("E6", f"has passed on write {write.number}, which nothing permits")
