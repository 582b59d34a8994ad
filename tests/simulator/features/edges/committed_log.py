"""What the members have committed, as the truth against which edges are judged.

Decides: which rows the cluster had at a position, and up to which position an edge was allowed to
get them. It replays the entries of the leaders, and uses no rule of `kvp2p/core/edges`.
In and out: the batches of members in; states and rights out.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from kvp2p.core.data.edges import EDGE_PREFIX, EdgeRow, decode_row_value
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey
from kvp2p.core.data.row import ROW_HEAD_BYTES, is_value, row_expires_at
from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, decode_namespace
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version, with_stamp
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch
from tests.simulator.world.host import Host

Patterns = tuple[str, ...]


@dataclass(slots=True)
class State:
    """The last write of each key at a position. Values that expire by `purged_s` may be gone."""

    after: Version = VERSION_ZERO
    written: KeyedRow | None = None
    rows: dict[RowKey, bytes] = field(default_factory=dict)
    titles: dict[NamespaceId, str] = field(default_factory=dict)
    edges: dict[str, EdgeRow] = field(default_factory=dict)
    purged_s: int = 0
    committed_ns: int = 0

    def matching(self, patterns: Patterns) -> set[NamespaceId]:
        """Return the namespaces that some patterns name."""
        titles = re.compile(
            "|".join(re.escape(pattern).replace(r"\*", ".*") for pattern in patterns)
        )
        return {
            namespace
            for namespace, title in self.titles.items()
            if namespace.hex() in patterns or titles.fullmatch(title)
        }


class CommittedLog:
    """`states` has all committed positions of all epochs, in the order of their commits."""

    def __init__(self, first: Host, all_patterns: list[Patterns]) -> None:
        self.states: dict[Version, State] = {VERSION_ZERO: State()}
        self.rows: set[KeyedRow] = set()
        # the last position at which an edge had some patterns, and at which they named a namespace
        self.granted: dict[str, dict[Patterns, Version]] = {}
        self.matched: dict[tuple[Patterns, NamespaceId], Version] = {}
        self.all_patterns = all_patterns
        self._proposed: dict[Version, tuple[Version, KeyedRow | None, int]] = {}
        self.on_applied(first, None)

    def on_applied(self, host: Host, batch: Batch | None) -> None:
        """Look at the store of a member after a batch."""
        for entry in batch.entries if isinstance(batch, AppendBatch | ApplyBatch) else ():
            self._propose(entry)
        first_rows: list[tuple[bytes, bytes]] = []
        with host.disk.store.read() as txn:
            if txn.position not in self._proposed:  # the first entries of an epoch are in no batch
                first_rows = list(txn.rows(SYSTEM_NAMESPACE))
                after = txn.epoch.forks[-1] if txn.epoch.forks else VERSION_ZERO
                for position, row_key in txn.positions(after):
                    row = txn.row(*row_key)
                    written = None if row is None else (*row_key, row)
                    self._proposed.setdefault(position, (after, written, 0))
                    after = position
            position = txn.position
            new = []
        while position not in self.states:
            new.append(position)
            position = self._proposed[position][0]
        for position in reversed(new):
            self._commit(position, host.world.schedule.now_ns)
        # An epoch may begin with namespaces, tokens and edges from beyond its fork.
        for key, row in first_rows if new else ():
            self.states[position].rows[SYSTEM_NAMESPACE, key] = row
            _read_system_row(self.states[position], key, row)

    def _propose(self, entry: LogEntry) -> None:
        after = entry.after
        if entry.purge is not None:
            purged_s = int.from_bytes(entry.purge.expired_upto[:8], "big")
            self._proposed.setdefault(entry.position, (after, None, purged_s))
        for stamp, index in entry.positions:
            position = with_stamp(entry.position, stamp)
            self._proposed.setdefault(position, (after, entry.rows[index], 0))
            after = position

    def _commit(self, position: Version, now_ns: int) -> None:
        after, written, purged_s = self._proposed[position]
        old = self.states[after]
        state = self.states[position] = State(
            after=after,
            written=written,
            rows=dict(old.rows),
            titles=dict(old.titles),
            edges=dict(old.edges),
            purged_s=max(old.purged_s, purged_s),
            committed_ns=now_ns,
        )
        if written is not None:
            self.rows.add(written)
            namespace, key, row = written
            state.rows[namespace, key] = row
            if namespace == SYSTEM_NAMESPACE:
                _read_system_row(state, key, row)
        for name, edge in state.edges.items():
            granted = self.granted.setdefault(name, {})
            granted[edge.namespaces] = max(position, granted.get(edge.namespaces, position))
        for patterns in self.all_patterns:
            for matched in state.matching(patterns):
                self.matched[patterns, matched] = max(
                    position, self.matched.get((patterns, matched), position)
                )

    def allowed_upto(self, name: str, namespace: NamespaceId) -> Version:
        """Return the last position at which an edge was allowed to get a namespace."""
        return max(
            min(last, self.matched.get((patterns, namespace), VERSION_ZERO))
            if namespace != SYSTEM_NAMESPACE
            else last
            for patterns, last in self.granted[name].items()
        )

    def between(self, after: Version, upto: Version) -> list[tuple[Version, State]]:
        """Return the positions in (after, upto] of the branch that leads to `upto`, in order."""
        found = []
        while upto > after:
            found.append((upto, self.states[upto]))
            upto = self.states[upto].after
        return found[::-1]


def _read_system_row(state: State, key: bytes, row: bytes) -> None:
    if key.startswith(NAMESPACE_PREFIX):
        namespace = NamespaceId(bytes.fromhex(key.removeprefix(NAMESPACE_PREFIX).decode()))
        state.titles.pop(namespace, None)
        if is_value(row) and not row_expires_at(row):  # with an expiry, it is hidden
            state.titles[namespace] = decode_namespace(key, row[ROW_HEAD_BYTES:]).title
    elif key.startswith(EDGE_PREFIX):
        name = key.removeprefix(EDGE_PREFIX).decode()
        state.edges.pop(name, None)
        if (edge := decode_row_value(row, EdgeRow)) is not None:
            state.edges[name] = edge
