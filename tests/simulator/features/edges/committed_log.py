"""What the members have committed, as the truth against which edges are judged.

Decides: which rows the cluster had at a position, and up to which position an edge was allowed to
get them. It replays the entries of the leaders, and uses no rule of `kvp2p/core/edges`.
In and out: the batches of members in; states and rights out.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvp2p.core.data.edges import EDGE_PREFIX, EdgeRow, decode_row_value
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.row import ROW_HEAD_BYTES, is_value, row_expires_at
from kvp2p.core.data.sites import SITE_PREFIX, Rights, SiteRow
from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, decode_namespace
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NamespaceId,
    Version,
    version_epoch,
    with_stamp,
)
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch
from tests.simulator.world.host import Host

Patterns = tuple[str, ...]


class Grant(NamedTuple):
    """The patterns that decide what an edge may get."""

    held: Patterns
    write_only: Patterns = ()


def grant_of(rights: Rights) -> Grant:
    """Return what some rights let an edge get."""
    held = {*rights.read, *rights.write} | {*rights.queue} - {*rights.write_only}
    return Grant(tuple(sorted(held)), rights.write_only)


@dataclass(slots=True)
class State:
    """The last write of each key at a position. Values that expire by `purged_s` may be gone."""

    after: Version = VERSION_ZERO
    written: KeyedRow | None = None
    rows: dict[RowKey, bytes] = field(default_factory=dict)
    titles: dict[NamespaceId, str] = field(default_factory=dict)
    edges: dict[str, EdgeRow] = field(default_factory=dict)
    sites: dict[str, Rights] = field(default_factory=dict)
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

    def held(self, grant: Grant) -> set[NamespaceId]:
        """Return the namespaces whose keys an edge with a grant has."""
        return self.matching(grant.held) - self.matching(grant.write_only)

    def is_within_prefixes(self, rights: Rights, operations: Iterable[Put | Delete]) -> bool:
        """Return whether each key has one of the write prefixes for its namespace, if any."""
        for operation in operations:
            prefixes = [
                prefix.encode()
                for pattern, prefix in rights.write_prefixes
                if operation.namespace in self.matching((pattern,))
            ]
            if prefixes and not any(map(operation.key.startswith, prefixes)):
                return False
        return True

    def rights_of(self, name: str, public_key: bytes) -> Rights | None:
        """Return the rights of the edge with a name and a key, or None if it is not admitted."""
        edge = self.edges.get(name)
        return self.sites.get(edge.site) if edge and edge.public_key == public_key else None


class CommittedLog:
    """`states` has all committed positions of all epochs, in the order of their commits."""

    def __init__(self, first: Host, all_grants: list[Grant]) -> None:
        self.states: dict[Version, State] = {VERSION_ZERO: State()}
        self.rows: set[KeyedRow] = set()
        # The last position at which the key of an edge had a grant, and at which a grant named a
        # namespace. With True, only the positions count at which it let edges hold the namespace.
        self.granted: dict[bytes, dict[Grant, Version]] = {}
        self.matched: dict[tuple[Grant, NamespaceId, bool], Version] = {}
        self.all_grants = all_grants
        self.on_commit: Callable[[Version], None] = lambda _position: None
        self._ends: set[Version] = set()  # the positions that no other one follows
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
            self.on_commit(position)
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
        self._ends = self._ends - {after} | {position}
        old = self.states[after]
        state = self.states[position] = State(
            after=after,
            written=written,
            rows=dict(old.rows),
            titles=dict(old.titles),
            edges=dict(old.edges),
            sites=dict(old.sites),
            purged_s=max(old.purged_s, purged_s),
            committed_ns=now_ns,
        )
        if written is not None:
            self.rows.add(written)
            namespace, key, row = written
            state.rows[namespace, key] = row
            if namespace == SYSTEM_NAMESPACE:
                _read_system_row(state, key, row)
        for edge in state.edges.values():
            granted = self.granted.setdefault(edge.public_key, {})
            grant = grant_of(state.sites[edge.site])
            granted[grant] = max(position, granted.get(grant, position))
        for grant in self.all_grants:
            held = state.held(grant)
            named = [(grant, namespace, True) for namespace in held]
            known = held | state.matching(grant.write_only)
            for match in (*named, *((grant, namespace, False) for namespace in known)):
                self.matched[match] = max(position, self.matched.get(match, position))

    def allowed_upto(self, public_key: bytes, namespace: NamespaceId, *, keys: bool) -> Version:
        """Return the last position at which an edge was allowed to know of a namespace.

        With `keys`, it must also have been allowed to get the keys of the namespace.
        """
        granted = self.granted.get(public_key, {})
        valid = {grant: self._valid_upto(public_key, last) for grant, last in granted.items()}
        limits = (
            min(last, self.matched.get((grant, namespace, keys), VERSION_ZERO))
            if namespace != SYSTEM_NAMESPACE
            else last
            for grant, last in valid.items()
        )
        return max(limits, default=VERSION_ZERO)

    def _valid_upto(self, public_key: bytes, last: Version) -> Version:
        """Return up to where a grant is valid, from the last position that has it.

        If a disk was put back by hand, one epoch has two logs. A log that never had the edge cannot
        revoke it. So a grant at the end of the other log is valid there, too.
        """
        if last not in self._ends:
            return last
        ends = (end for end in self._ends - {last} if version_epoch(end) == version_epoch(last))
        return max([last, *(end for end in ends if not self._has_admitted(public_key, end))])

    def _has_admitted(self, public_key: bytes, end: Version) -> bool:
        return any(
            edge.public_key == public_key
            for _, state in self.between(VERSION_ZERO, end)
            for edge in state.edges.values()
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
    elif key.startswith(SITE_PREFIX) and (site := decode_row_value(row, SiteRow)) is not None:
        state.sites[key.removeprefix(SITE_PREFIX).decode()] = site.rights
