"""A publisher's cache of the system rows: sites, edges, namespaces, and the signing key.

`update` makes the cache agree with a transaction. It reads only the rows that the log has written
since the last call, so a change costs the same with ten edges as with ten thousand. It reads all
rows again if the log does not reach back that far, or has grown too much.

The directory also chooses the neighbours that an edge is told of.
"""

from bisect import bisect_right, insort
from collections.abc import Collection
from itertools import islice
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.edges import (
    EDGE_PREFIX,
    SIGNING_KEY,
    Address,
    EdgeRow,
    SigningRow,
    StreamId,
    decode_row_value,
)
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.data.sites import NO_RIGHTS, SITE_PREFIX, Rights, SiteRow, site_key
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    StoredNamespace,
    decode_namespace,
    shows_namespace,
)
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.limits import EDGE_NEIGHBOURS_MAX
from kvp2p.core.member.shared_state import Random
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under

# Reading more positions takes longer than reading all rows of a large cluster again. Guess.
_POSITIONS_MAX: Final = 200_000
_KEPT: Final = (NAMESPACE_PREFIX, EDGE_PREFIX, SITE_PREFIX, SIGNING_KEY)


class KnownEdge(NamedTuple):
    """The row of an edge, its version, and the stream and the rights of its site."""

    row: EdgeRow
    version: Version
    stream: StreamId
    rights: Rights

    def has_terms_of(self, other: KnownEdge) -> bool:
        """Return whether the two differ at most in the address, which the edge itself changes."""
        same_url = structs.replace(self.row, url=other.row.url)
        return (same_url, self.rights) == (other.row, other.rights)


class KnownSite(NamedTuple):
    """The row of a site, and its version."""

    row: SiteRow
    version: Version


class DirectoryChanges(NamedTuple):
    """The keys of the system rows, and the names of the edges, that an update may have changed.

    After a reload, `keys` has only those that the directory keeps. All others may have changed too.
    """

    keys: list[bytes]
    edges: list[str]
    is_reload: bool
    departed: list[str]  # the edges that were removed, or replaced by another machine


class Directory:
    """A cache of the system rows."""

    def __init__(self) -> None:
        self.edges: dict[str, KnownEdge] = {}
        self.sites: dict[str, KnownSite] = {}
        self.namespaces: dict[bytes, StoredNamespace] = {}
        self.signing: SigningRow | None = None
        self._changed_edges: list[str] = []
        self._departed: list[str] = []
        self._edges_of: dict[str, set[str]] = {}  # by site
        self._listeners: dict[str, list[str]] = {}  # by site: the edges with a URL, in order
        self.position = VERSION_ZERO

    def forget(self) -> None:
        """Read everything again at the next update."""
        self.position = VERSION_ZERO

    def update(self, txn: ReadTransaction) -> DirectoryChanges | None:
        """Read what has changed. Return None if that includes no system row."""
        if txn.position == self.position:
            return None
        log = txn.positions(self.position)
        is_complete = VERSION_ZERO < self.position >= txn.log_start
        written = islice(log, _POSITIONS_MAX if is_complete else 0)
        keys = {key for _, (namespace, key) in written if namespace == SYSTEM_NAMESPACE}
        is_reload = not is_complete or next(log, None) is not None
        self.position = txn.position
        if is_reload:
            keys = {key for prefix in _KEPT for key, _ in system_rows_under(txn, prefix)}
            keys |= {SIGNING_KEY, *self.namespaces, *(EDGE_PREFIX + x.encode() for x in self.edges)}
            keys |= set(map(site_key, self.sites))
        ordered = sorted(keys)
        for key in ordered:
            self._read(key, txn.row(SYSTEM_NAMESPACE, key))
        edges, self._changed_edges = self._changed_edges, []
        departed, self._departed = self._departed, []
        return DirectoryChanges(ordered, edges, is_reload, departed) if keys else None

    def _read(self, key: bytes, row: bytes | None) -> None:
        if key == SIGNING_KEY:
            self.signing = decode_row_value(row, SigningRow)
        elif key.startswith(EDGE_PREFIX):
            self._read_edge(key.removeprefix(EDGE_PREFIX).decode("ascii", "replace"), row)
        elif key.startswith(SITE_PREFIX):
            self._read_site(key.removeprefix(SITE_PREFIX).decode("ascii", "replace"), row)
        elif key.startswith(NAMESPACE_PREFIX):
            try:
                value = row_body(row) if shows_namespace(row) else b""
                self.namespaces[key] = decode_namespace(key, value)
            except RemoteProtocolError:
                self.namespaces.pop(key, None)

    def _read_edge(self, name: str, row: bytes | None) -> None:
        known = self.edges.get(name)
        if known is not None:
            if row is not None and row_version(row) == known.version:
                return
            del self.edges[name]
            self._changed_edges.append(name)
            site = known.row.site
            self._edges_of[site].remove(name)
            if known.row.url:
                self._listeners[site].remove(name)
            if not self._edges_of[site]:
                del self._edges_of[site], self._listeners[site]
        edge = decode_row_value(row, EdgeRow)
        if known is not None and (edge is None or edge.public_key != known.row.public_key):
            self._departed.append(name)
        if row is not None and edge is not None:
            rights = self.rights_of(edge.site)
            self.edges[name] = KnownEdge(edge, row_version(row), rights.stream, rights)
            self._edges_of.setdefault(edge.site, set()).add(name)
            listeners = self._listeners.setdefault(edge.site, [])
            if edge.url:
                insort(listeners, name)

    def _read_site(self, name: str, row: bytes | None) -> None:
        before = self.rights_of(name)
        self.sites.pop(name, None)
        if row is not None and (site := decode_row_value(row, SiteRow)) is not None:
            self.sites[name] = KnownSite(site, row_version(row))
        if (rights := self.rights_of(name)) != before:
            stream = rights.stream
            for edge in sorted(self.edges_of(name)):
                self.edges[edge] = self.edges[edge]._replace(stream=stream, rights=rights)
                self._changed_edges.append(edge)

    def rights_of(self, site: str) -> Rights:
        """Return the rights of a site. An unknown one has none."""
        return self.sites[site].row.rights if site in self.sites else NO_RIGHTS

    def rows_of(self, edge: KnownEdge) -> tuple[Record, ...]:
        """Return the row of an edge, and that of its site."""
        site = self.sites.get(edge.row.site)
        return (edge.row,) if site is None else (edge.row, site.row)

    def edges_of(self, site: str) -> Collection[str]:
        """Return the names of the edges of a site."""
        return self._edges_of.get(site, ())

    def awaits_adoption(self, name: str) -> bool:
        """Return whether an edge is from before a restore, and is not adopted yet."""
        withheld = self.signing.withheld if self.signing else 0
        return self.edges[name].row.generation < withheld

    def neighbours_of(self, name: str, random: Random) -> tuple[Address, ...]:
        """Return the next edges of the same site by name, and some random ones."""
        names = self._listeners[self.edges[name].row.site]
        start = bisect_right(names, name)
        count = len(names)
        steps = list(range(min(count, EDGE_NEIGHBOURS_MAX)))
        if count > EDGE_NEIGHBOURS_MAX:
            half = EDGE_NEIGHBOURS_MAX // 2
            steps[half:] = [int(random.random() * count) for _ in range(half)]
        chosen = dict.fromkeys(names[(start + step) % count] for step in steps)
        others = (other for other in chosen if other != name and not self.awaits_adoption(other))
        return tuple(Address(neighbour, self.edges[neighbour].row.url) for neighbour in others)
