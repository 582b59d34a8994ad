"""The checks of edges. Each comes from a promise, and knows only the committed log.

The inspector looks at the store of an edge after each batch, at each message that an honest node
sends to an edge, and at the lag of each edge twice a second.
Keeps true: it raises an alarm unless all of this holds.
* E1. An edge stores only committed rows and chunks. Readers see no row older than one that they
  have seen, or than the edge's position. At its position it has the rows that the members had.
  It has the chunks of each row that it shows, unless it reads this namespace through its cache.
* E2. No row is newer than a revocation that the edge lacks.
* E3. An edge gets only rows of the namespaces that its site holds, and none from after its removal
  or replacement, unless a lying relay passes those on. Of a write-only namespace, it gets only the
  title and the tokens.
* E5. Its lag is not less than the age of the first write that it lacks.
* C1. An edge finds no difference between its state hash and a member's. One that has followed two
  logs of one epoch may find one until its next repair.
* I9. No node rejects an honest node as a liar, whatever liars have sent to the honest node.
* I11. An edge drops its data for a new epoch only after an administrator has allowed that.
* C24. It is catching up as `observers/catch_ups.py` says, and only to a committed position.
"""

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final, NamedTuple

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import REVOKED_PREFIX, REWIND_KEY, edge_key
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    chunk_id,
    is_tombstone,
    is_value,
    row_chunks,
    row_expires_at,
    row_version,
)
from kvp2p.core.data.sites import WRITE_ONLY_PREFIX, site_key
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    TOKEN_PREFIX,
    decode_token,
    namespace_key,
    namespace_of_key,
)
from kvp2p.core.edges import messages
from kvp2p.core.edges.edge.store import (
    DeltaBatch,
    EdgeBatch,
    EnrolmentBatch,
    PartBatch,
    RewindBatch,
    SnapshotEnd,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version, version_epoch
from kvp2p.core.member.events import Notice
from kvp2p.core.state.batches import HashBatch
from kvp2p.core.state.chunk_rows import shown_of
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.committed_log import CommittedLog, State
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.mesh import Mesh
from tests.simulator.features.edges.network import End, Endpoint
from tests.simulator.history import Alarm
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.trace import show_version
from tests.simulator.world.host import EPOCH_MS
from tests.simulator.world.virtual_time import MS

# An edge reports no lag while heartbeats are at most 2.5 s old. The rest is for the way of the
# clock's reading from the leader to the edge.
UNNOTICED_MS: Final = 2_500 + 500
_UNNOTICED_STEP_MS: Final = 1_000
_LOOK_MS: Final = 500
_TOKEN_ID_BYTES: Final = len(TOKEN_PREFIX) + 16


@dataclass(slots=True)
class _Seen:
    """What the readers of an edge have seen: its position, and the newest version of each key."""

    position: Version = VERSION_ZERO
    versions: dict[RowKey, Version] = field(default_factory=dict)


class Past(NamedTuple):
    """What the inspector knew of an edge when its directory was copied."""

    seen: _Seen
    mixes_logs: bool


def _name(row_key: RowKey) -> str:
    return f"{row_key[1][:32]!r} of {row_key[0].hex()[:8]}"


def as_at_members(keyed_row: KeyedRow) -> KeyedRow:
    """Return a row of an edge with the key that it has at members."""
    namespace, key, row = keyed_row
    if namespace == SYSTEM_NAMESPACE and key.startswith(WRITE_ONLY_PREFIX):
        key = NAMESPACE_PREFIX + key.removeprefix(WRITE_ONLY_PREFIX)
    return namespace, key, row


def visible_namespaces(txn: ReadTransaction) -> set[NamespaceId]:
    """Return the namespaces for which an edge answers reads."""
    named = {namespace_of_key(key) for key, _ in txn.rows(SYSTEM_NAMESPACE)}
    hidden = txn.edge_progress.loading
    return (
        {namespace for namespace in named if namespace and namespace not in hidden}
        if txn.bootstrapped
        else set()
    )


class Inspector:
    """Watches a mesh. `blind` has the edges that cannot know the time, with the number of the
    first such process: their clock was set back while they were down.
    """

    def __init__(self, mesh: Mesh, log: CommittedLog) -> None:
        self.mesh = mesh
        self.log = log
        self.blind: dict[EdgeHost, int] = {}
        self.liars: set[str] = set()  # the names of the edges that have ever lied
        self.unreliable: set[str] = set()  # those that were ever copied or damaged
        self.checks_lag = True
        self._mixing_logs: set[Endpoint] = set()
        self._seen: dict[EdgeHost, _Seen] = {}
        self._everywhere_ns: dict[Version, int] = {}  # when the last member got a position
        self._leaked: set[tuple[str, KeyedRow]] = set()  # what liars have sent to each edge
        self._clock_offsets_ms: set[int] = set()  # of all leaders so far
        self._reported: set[tuple[str, str]] = set()
        mesh.around.on_stored, mesh.network.on_sent = self._on_stored, self._on_sent
        mesh.around.on_notice = self._on_notice
        self._look()

    def alarm(self, name: str, problems: Iterable[Problem]) -> None:
        """Record the first violation of each claim by each node."""
        cluster = self.mesh.cluster
        for claim, text in problems:
            if (name, claim) not in self._reported:
                self._reported.add((name, claim))
                cluster.note(f"{name} violates {claim}: {text}")
                cluster.history.append(Alarm(cluster.schedule.now_ns, name, claim, text))

    # --- stores

    def past_of(self, edge: EdgeHost) -> Past:
        """Return what belongs to a copy of the directory of an edge that is made now."""
        seen = self._seen.get(edge, _Seen())
        return Past(_Seen(seen.position, dict(seen.versions)), edge in self._mixing_logs)

    def on_put_back(self, edge: EdgeHost, past: Past) -> None:
        """Note that an edge has an older copy of its directory. Its readers go back with it."""
        self.unreliable.add(edge.name)
        self._give_past(edge, past)

    def on_copied(self, edge: EdgeHost, twin: EdgeHost) -> None:
        """Note that `twin` starts from a copy of the directory of an edge, and so has its past."""
        self.unreliable.add(edge.name)
        if edge in self.blind:
            self.blind[twin] = 0
        self._give_past(twin, self.past_of(edge))

    def _give_past(self, edge: EdgeHost, past: Past) -> None:
        self._seen.pop(edge, None)
        self._mixing_logs.discard(edge)
        if past.seen.position != VERSION_ZERO:
            self._seen[edge] = past.seen
        if past.mixes_logs:
            self._mixing_logs.add(edge)

    def _on_stored(self, edge: EdgeHost, batch: EdgeBatch) -> None:
        if edge.name not in self.unreliable:
            with edge.store.read() as txn:
                texts = self._check_catching_up(edge, txn, batch)
                self.alarm(edge.name, (Problem("C24", text) for text in texts))
        if isinstance(batch, RewindBatch):
            self._seen.pop(edge, None)
            self._mixing_logs.discard(edge)
            allowed = (SYSTEM_NAMESPACE, REWIND_KEY), batch.epoch.id.hex().encode()
            if not any(
                ((namespace, key), row[ROW_HEAD_BYTES:]) == allowed
                for namespace, key, row in self.log.rows
            ):
                self.alarm(edge.name, [Problem("I11", "drops its data without an administrator")])
        elif not isinstance(batch, HashBatch | EnrolmentBatch):
            with edge.store.read() as txn:
                self.alarm(edge.name, self._check_store(edge, txn))

    def _check_catching_up(
        self, edge: EdgeHost, txn: ReadTransaction, batch: EdgeBatch
    ) -> Iterator[str]:
        written, told = [], VERSION_ZERO
        if isinstance(batch, DeltaBatch):
            delta = batch.delta
            written = [
                at or row_version(row)
                for held, _, row, at in delta.writes
                if held != SYSTEM_NAMESPACE
            ]
            told = delta.ahead or delta.upto
        is_snapshot = isinstance(batch, PartBatch | RewindBatch | SnapshotEnd)
        recorder, target = self.mesh.cluster.recorder, txn.catch_up_target
        yield from recorder.catch_ups.on_stored(
            edge.store, txn, written, told, is_snapshot=is_snapshot
        )
        if target not in self.log.states and not recorder.ledger.awaits_apply(target, txn.epoch.id):
            yield f"catches up to {show_version(target)}, which is not committed"

    def _check_store(self, edge: EdgeHost, txn: ReadTransaction) -> Iterator[Problem]:
        stored = list(txn.all_rows())
        yield from self._check_rights(edge, stored, self._leaked)
        head = max(txn.position, txn.uncovered)
        if txn.position not in self.log.states or head not in self.log.states:
            yield Problem("E1", f"is at {show_version(head)}, which is not committed")
            return
        if self.mesh.cluster.recorder.ledger.is_state_unknown():
            return
        for keyed_row in stored:
            if as_at_members(keyed_row) not in self.log.rows and not keyed_row[1].startswith(
                TOKEN_PREFIX
            ):
                yield Problem(
                    "E1", f"stores a row at {_name(keyed_row[:2])} that was never committed"
                )
                return
        ledger = self.mesh.cluster.recorder.ledger
        seen = self._seen.get(edge)
        if (
            seen
            and ledger.may_branch(version_epoch(head))
            and not ledger.is_on_branch(seen.position, head)
        ):
            Exemption.EDGE_MIXES_TWO_LOGS.applies()
            # A pending row may still show a row of the first log. And an edge that has got the
            # second log as deltas keeps rows of the first, until the state hash shows them.
            self._mixing_logs.add(edge)
            shown = [row_version(row.shown) for row in txn.pending_rows() if row.shown]
            is_copied = txn.position == head and all(ledger.is_on_branch(at, head) for at in shown)
            if is_copied and not any(self._check_readers(_Seen(), txn, stored, head)):
                del self._seen[edge]
            return
        yield from self._check_readers(self._seen.setdefault(edge, _Seen()), txn, stored, head)

    def _check_readers(
        self, seen: _Seen, txn: ReadTransaction, stored: list[KeyedRow], head: Version
    ) -> Iterator[Problem]:
        if txn.position < seen.position:
            yield Problem("E1", f"went back from {show_version(seen.position)}")
        seen.position = txn.position
        visible = visible_namespaces(txn)
        rows = {
            (namespace, key): row
            for namespace, key, row in stored
            if namespace in visible and not is_lost(txn, namespace, key)
        }
        # During a snapshot, each key may be as it was at any position up to the head.
        states = [
            self.log.states[txn.position],
            *(x for _, x in self.log.between(seen.position, head)),
        ]
        for row_key in rows.keys() | {
            expected_key for expected_key in states[0].rows if expected_key[0] in visible
        }:
            row = rows.get(row_key)
            if not any(_is_as_in(state, row_key, row) for state in states) and not is_lost(
                txn, *row_key
            ):
                found = "lacks" if row is None else f"has {show_version(row_version(row))} at"
                yield Problem("E1", f"{found} {_name(row_key)} at {show_version(txn.position)}")
        newest, caching = txn.position, txn.edge_progress.caching
        for row_key, row in rows.items():
            shown = shown_of(txn, row)
            is_cached = row_key[0] in {*caching.namespaces} - {*caching.converting}
            if is_cached and shown != row:
                yield Problem(
                    "E1", f"waits for the chunks of {_name(row_key)}, which it only caches"
                )
            if shown is None:
                continue
            version = row_version(shown)
            newest = max(newest, version)
            if version < seen.versions.get(row_key, version):
                yield Problem("E1", f"shows {_name(row_key)} in an older version than before")
            seen.versions[row_key] = version
            contents = {chunk: txn.chunk(chunk) for chunk in row_chunks(shown)}
            if any(content and chunk_id(content) != chunk for chunk, content in contents.items()):
                yield Problem("E1", f"shows {_name(row_key)} with a wrong chunk")
            # During a repair, a read of a lost chunk fails.
            if not (all(contents.values()) or caching.covers(row_key[0]) or txn.recount):
                yield Problem("E1", f"shows {_name(row_key)} without its chunks")
        if visible and newest in self.log.states:
            yield from self._check_tokens(txn, self.log.states[newest])

    @staticmethod
    def _check_tokens(txn: ReadTransaction, state: State) -> Iterator[Problem]:
        for key, row in txn.rows(SYSTEM_NAMESPACE):
            last = state.rows.get((SYSTEM_NAMESPACE, key), row)
            if key.startswith(TOKEN_PREFIX) and row_version(row) < row_version(last):
                yield Problem("E2", f"shows data from after the revocation of {key[:22]!r}")

    # --- links

    def _on_sent(self, end: End, message: messages.EdgeMessage) -> None:
        assert end.peer is not None, "the link is open"
        sender, receiver = end.node, end.peer.node
        if not isinstance(receiver, EdgeHost):
            return
        if isinstance(sender, EdgeHost) and sender.lie is not None:
            with suppress(RemoteProtocolError):
                self._leaked.update((receiver.name, row) for row in _rows_in(message))
            return
        link = receiver.machine.state.links.get(end.peer.number)
        if (
            isinstance(message, messages.Echo)
            and link
            and (signed := link.sent_pieces.fill(message))
        ):
            message = messages.Push(signed)
        problems = self._check_rights(receiver, _rows_in(message))
        self.alarm(
            sender.name, (Problem(x, f"sends to {receiver.name}, which {y}") for x, y in problems)
        )

    def _on_notice(self, node: Endpoint, notice: Notice) -> None:
        if notice.kind == "repaired":
            # Until now, it may have kept tombstones and tokens of the first log, unseen by readers.
            self._mixing_logs.discard(node)
        if (
            notice.kind == "edge_diverged"
            and not self.mesh.cluster.recorder.ledger.is_state_unknown()
            and not Exemption.EDGE_MIXES_TWO_LOGS.applies(node in self._mixing_logs)
        ):
            self.alarm(node.name, [Problem("C1", "has another state hash than a member")])
        if notice.kind != "edge_link_rejected" or node.name in self.liars:
            return
        peer, reason = str(notice.fields["peer"]), str(notice.fields["reason"])
        has_old_key = "proved that it is a member" in reason
        if peer not in self.liars and not Exemption.MEMBER_WITH_AN_OLD_KEY.applies(has_old_key):
            self.alarm(node.name, [Problem("I9", f"rejects {peer}, which is honest: {reason}")])

    def _check_rights(
        self, edge: EdgeHost, rows: Iterable[KeyedRow], leaked: Container[tuple[str, KeyedRow]] = ()
    ) -> Iterator[Problem]:
        allowed_upto = cache(partial(self.log.allowed_upto, edge.public_key))
        for namespace, key, row in rows:
            concerned = [namespace] if namespace != SYSTEM_NAMESPACE else _concerned(key, row)
            if not concerned:
                yield Problem("E3", f"gets the system row {key[:32]!r}")
            # An edge answers reads of each namespace whose own system row it has.
            needs_keys = namespace != SYSTEM_NAMESPACE or key.startswith(NAMESPACE_PREFIX)
            for concerned_namespace in concerned:
                limit = allowed_upto(concerned_namespace, keys=needs_keys)
                is_leaked = limit > VERSION_ZERO and (edge.name, (namespace, key, row)) in leaked
                if row_version(row) > limit and not Exemption.LIAR_PASSES_ON_ITS_ROWS.applies(
                    is_leaked
                ):
                    yield Problem("E3", f"gets {_name((namespace, key))}, but may not have it")

    # --- lag

    def _look(self) -> None:
        cluster = self.mesh.cluster
        cluster.schedule.after(_LOOK_MS * MS, self._look)
        if Exemption.LAG_AND_CLOCK_STEPS.applies(not self.checks_lag):
            return
        if Exemption.AFTER_A_FORK.applies(cluster.recorder.ledger.may_fork):
            return
        if (leader := cluster.leader()) is not None:
            self._clock_offsets_ms.add(leader.clock_offset_ms)
        position = self.least_position()
        while position > VERSION_ZERO and position not in self._everywhere_ns:
            self._everywhere_ns[position] = cluster.schedule.now_ns
            position = self.log.states[position].after
        for edge in self.mesh.edges:
            if edge.is_alive:
                self.alarm(edge.name, self._check_lag(edge))

    def least_position(self) -> Version:
        """Return the position of the member that is furthest behind."""
        positions = []
        for host in (*self.mesh.cluster.hosts, *self.mesh.cluster.broken):
            with host.disk.store.read() as txn:
                positions.append(txn.position)
        return min(positions)

    def _check_lag(self, edge: EdgeHost) -> Iterator[Problem]:
        """The lag counts from when all members had a write. Their own lag is not judged here."""
        lag_ms = edge.lag_ms()
        state = edge.machine.state
        is_blind = edge in self.blind and edge.life >= self.blind[edge]
        if Exemption.LAG_AND_CLOCK_STEPS.applies(is_blind and not state.clock.is_known):
            return
        with edge.store.read() as txn:
            visible = visible_namespaces(txn)
            at_head = self.log.states.get(max(txn.position, txn.uncovered), State())
            rows, own = at_head.rows, at_head.edges.get(edge.name)
            # An old row may have entered the stream later, by a change of title, edge or site.
            pending = [
                max(
                    queued.version,
                    row_version(rows.get((SYSTEM_NAMESPACE, namespace_key(queued.namespace)), b"")),
                    row_version(rows.get((SYSTEM_NAMESPACE, edge_key(edge.name)), b"")),
                    row_version(
                        rows.get((SYSTEM_NAMESPACE, site_key(own.site if own else "")), b"")
                    ),
                )
                for queued in txn.pending_rows()
                if not is_lost(
                    txn, queued.namespace, queued.key
                )  # readers get an error, not an old row
            ]
            later = self.log.between(txn.position, max(self._everywhere_ns, default=VERSION_ZERO))
        missed = [
            at
            for at, later_state in later
            if later_state.written is not None and later_state.written[0] in visible
        ]
        first = min((*pending, *missed[:1]), default=None)
        if visible and first in self._everywhere_ns:
            true_ms = (self.mesh.cluster.schedule.now_ns - self._everywhere_ns[first]) // MS
            allowed_ms = UNNOTICED_MS if lag_ms == 0 else 500 + true_ms // 500
            missing_ms = true_ms - allowed_ms - lag_ms
            is_unseen = 0 < missing_ms <= self._unseen_jump_ms(edge)
            if missing_ms > 0 and not Exemption.LAG_AND_CLOCK_STEPS.applies(is_unseen):
                yield Problem("E5", f"reports a lag of {lag_ms} ms, but it is {true_ms} ms")

    def _unseen_jump_ms(self, edge: EdgeHost) -> int:
        """Return how far the cluster's clock has jumped ahead since the edge has learned it.

        It jumps when a member with a later clock is elected. `explanation/nodes.md` names this
        exception, and that of a small step back. Both outlast a restart of the edge.
        """
        cluster, clock = self.mesh.cluster, edge.machine.state.clock
        if not self._clock_offsets_ms:
            return 0
        least_ms, greatest_ms = min(self._clock_offsets_ms), max(self._clock_offsets_ms)
        known_ms = clock.earliest_ms() - EPOCH_MS - cluster.schedule.now_ns // MS
        step_back_ms = 0 if clock.is_known else min(greatest_ms - least_ms, _UNNOTICED_STEP_MS)
        return max(step_back_ms, greatest_ms - max(least_ms, known_ms))


def _rows_in(message: messages.EdgeMessage) -> Iterable[KeyedRow]:
    if isinstance(message, messages.Push):
        delta = messages.decode_signed(message.signed, messages.Delta)
        return [write[:3] for write in delta.writes]
    if isinstance(message, messages.Part) and message.signed:
        return messages.decode_signed(message.signed, messages.RangeDelta).rows
    return ()


def _is_as_in(state: State, row_key: RowKey, row: bytes | None) -> bool:
    true = state.rows.get(row_key)
    if row is not None and not is_tombstone(row):
        return row == true
    is_gone = true is None or is_tombstone(true) or row_key[0] not in state.titles
    return is_gone or 0 < row_expires_at(true or b"") <= state.purged_s


def _concerned(key: bytes, row: bytes) -> list[NamespaceId]:
    """Return the namespaces that an edge needs for a system row. Empty: no edge may have it."""
    if (namespace := namespace_of_key(as_at_members((SYSTEM_NAMESPACE, key, row))[1])) is not None:
        return [namespace]
    if key.startswith(TOKEN_PREFIX) and is_value(row):
        namespaces = decode_token(key, row[ROW_HEAD_BYTES:]).namespaces
        return [SYSTEM_NAMESPACE] if namespaces is None else sorted(namespaces)
    is_token_id = key.startswith(TOKEN_PREFIX) and len(key) <= _TOKEN_ID_BYTES
    is_for_all = key == CLUSTER_VERSION_KEY or key.startswith(REVOKED_PREFIX)
    return [SYSTEM_NAMESPACE] if is_token_id or is_for_all else []
