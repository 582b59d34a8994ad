"""Sites, and their rights: what the edges of a site hold, and what they may write.

A *site* is a group of edges with the same rights, such as the tills of a shop. Its rights are
patterns, which match namespaces. Restrictions win: a namespace that matches a write-only pattern is
never held, whatever else it matches. Likewise, a write prefix limits the writes to each namespace
that matches its pattern. An invalid row counts as missing, and gives no right.

The certificates of edges list the old rights, so a change of a site must revoke them all. One row
in the same write does that, however many edges the site has [E3].

    site/{name}               a `SiteRow`. Only members have it.
    revoked/{stream}/{name}   no value. It voids all older certificates of this site, and expires
                              after them. Only the site's new stream, whose id is in hex, has it.
                              No member sends the old stream to the site after the change.
    write-only/{32 hex}       only at an edge: the row of a namespace that it may write, but does
                              not hold. Readers do not look here, so they find no such namespace.
"""

import re
from collections.abc import Container, Iterable, Mapping
from typing import Final

from msgspec import field, structs

from kvp2p.core.change_marks import may_write
from kvp2p.core.data.edges import (
    REVOKED_PREFIX,
    Patterns,
    StreamId,
    matches,
    normal_pattern,
    revocation,
    stream_of,
)
from kvp2p.core.data.operations import Condition, Delete, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import row_body
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    StoredNamespace,
    decode_value,
    encode_value,
    format_prefixes,
    namespace_of_key,
    shows_namespace,
)
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, Version
from kvp2p.core.limits import EDGE_PATTERNS_MAX, KEY_BYTES_MAX

SITE_PREFIX: Final = b"site/"
WRITE_ONLY_PREFIX: Final = b"write-only/"
SITE_MARK: Final = "{site}"  # in the write prefix of a request: the name of the site
WOULD_REVEAL: Final = (
    "the namespace is write-only for the site of this edge, and a condition or an increment would "
    "reveal its keys; write without them, or through a member"
)
_OF_SITE: Final = re.compile("([0-9a-f]{32})(/.*)")


class Rights(Record, frozen=True, omit_defaults=True):
    """The patterns of a site: ids, or titles in the first account, where `*` matches any text.

    read         its edges hold these namespaces
    write        they hold them, and pass on writes to them
    write_only   they pass on writes to them, and never hold them
    queue        like `write`, and they may also queue writes, for which the leader asks no token

    `write_prefixes` are pairs of a pattern and a prefix. In a namespace that matches some of these
    patterns, the edges may write only keys with one of their prefixes. Members check that, so an
    older edge may ignore the field.
    """

    read: Patterns = field(name="read", default=())
    write: Patterns = field(name="write", default=())
    write_only: Patterns = field(name="write_only", default=())
    queue: Patterns = field(name="queue?", default=())
    write_prefixes: tuple[tuple[str, str], ...] = field(name="write_prefixes?", default=())

    @property
    def held(self) -> tuple[str, ...]:
        """The patterns of the namespaces that the edges hold, unless those are write-only."""
        named = (*self.read, *self.write, *self.write_only)
        return (*self.read, *self.write, *(text for text in self.queue if text not in named))

    @property
    def patterns(self) -> tuple[str, ...]:
        """The patterns of all rights."""
        return (*self.held, *self.write_only)

    @property
    def stream(self) -> StreamId:
        """The stream of the edges. It is the same for `read`, `write` and `queue`."""
        return stream_of(self.held, self.write_only)

    @property
    def written(self) -> tuple[str, ...]:
        """The patterns of all rights to write."""
        return (*self.write, *self.write_only, *self.queue)

    @property
    def has_writes(self) -> bool:
        """Whether the edges pass on any writes."""
        return bool(self.written)

    def holds(self, namespace: StoredNamespace, first: AccountId) -> bool:
        """Return whether the edges hold a namespace. `first` is the first account."""
        is_named = matches(self.held, namespace, first)
        return is_named and not matches(self.write_only, namespace, first)

    def may_write(self, namespace: StoredNamespace, first: AccountId) -> bool:
        """Return whether the edges may pass on writes to a namespace."""
        return matches(self.written, namespace, first)

    def may_queue(self, namespace: StoredNamespace, first: AccountId) -> bool:
        """Return whether the edges may queue writes to a namespace."""
        return matches(self.queue, namespace, first)

    def prefixes_in(self, namespace: StoredNamespace, first: AccountId) -> tuple[bytes, ...]:
        """Return the write prefixes that hold in a namespace. Without any, all keys are allowed."""
        return tuple(
            prefix.encode()
            for pattern, prefix in self.write_prefixes
            if matches([pattern], namespace, first)
        )

    def of_site(self, name: str) -> Rights:
        """Return the rights with a site's name in place of SITE_MARK. Raises ValueError."""
        for _, prefix in self.write_prefixes:
            if SITE_MARK in prefix and not prefix.endswith("/"):
                raise ValueError(
                    f"the prefix {prefix[:80]!r} has the name of the site, so it must end with /; "
                    "otherwise the site a could write the keys of the site ab"
                )
        named = [(pattern, text.replace(SITE_MARK, name)) for pattern, text in self.write_prefixes]
        return structs.replace(self, write_prefixes=tuple(named)).normalized()

    def normalized(self) -> Rights:
        """Return the same rights in sorted lists, without those to read what it may write."""
        read, write, write_only, queue = (
            {*map(normal_pattern, patterns)}
            for patterns in (self.read, self.write, self.write_only, self.queue)
        )
        prefixes = {(normal_pattern(pattern), prefix) for pattern, prefix in self.write_prefixes}
        return structs.replace(
            self,
            write_prefixes=tuple(sorted(prefixes)),
            read=tuple(sorted(read - write)),
            write=tuple(sorted(write)),
            write_only=tuple(sorted(write_only)),
            queue=tuple(sorted(queue)),
        )

    def joined(self, other: Rights) -> Rights:
        """Return these rights with the patterns of `other` added, normalized."""
        return structs.replace(
            self,
            read=(*self.read, *other.read),
            write=(*self.write, *other.write),
            write_only=(*self.write_only, *other.write_only),
            queue=(*self.queue, *other.queue),
            write_prefixes=(*self.write_prefixes, *other.write_prefixes),
        ).normalized()

    def certified(self) -> Rights:
        """Return the same rights as a certificate lists them: `write` has what `queue` implies.

        The status of an edge reports this list as the patterns that its site may write.
        """
        implied = [text for text in self.queue if text not in (*self.write, *self.write_only)]
        read = tuple(text for text in self.read if text not in implied)
        return structs.replace(self, read=read, write=(*self.write, *implied))

    def why_invalid(self) -> str:
        """Return why an administrator may not give these rights to a site, or ""."""
        patterns = {*self.patterns}
        if not patterns:
            return "it has no pattern; name a namespace to read, to write, or only to write"
        # A certificate lists a pattern of `queue` twice, and must fit in the first message.
        count = len(patterns) + len(self.queue) + 2 * len(self.write_prefixes)
        if count > EDGE_PATTERNS_MAX:
            note = ", because each one to queue counts twice" if self.queue else ""
            note += ", and each write prefix as two" if self.write_prefixes else ""
            return f"it has {count} patterns{note}; the limit is {EDGE_PATTERNS_MAX}. Use *"
        if not all(map(str.isprintable, patterns)):
            return "a pattern has unprintable characters; remove them"
        if both := sorted({*self.held} & {*self.write_only}):
            return f"{both[0][:80]!r} is both held and write-only; choose one"
        return why_invalid_prefixes(self.write_prefixes, self.written)


NO_RIGHTS: Final = Rights()


def prefix_pairs(by_pattern: Mapping[str, Iterable[str]]) -> tuple[tuple[str, str], ...]:
    """Return write prefixes as a row stores them. The API has a list for each pattern."""
    return tuple((pattern, text) for pattern, texts in by_pattern.items() for text in texts)


def prefix_lists(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """The inverse of `prefix_pairs`."""
    by_pattern: dict[str, list[str]] = {}
    for pattern, prefix in pairs:
        by_pattern.setdefault(pattern, []).append(prefix)
    return by_pattern


def why_invalid_prefixes(pairs: Iterable[tuple[str, str]], written: Container[str]) -> str:
    """Return why write prefixes are invalid, or "". `written` has the patterns that may have one.

    The prefix of a misspelt pattern would limit nothing.
    """
    for pattern, prefix in pairs:
        if pattern not in written:
            return f"{pattern[:80]!r} has a write prefix, but no right to write; name both, or none"
        if not (prefix.isprintable() and 1 <= len(prefix.encode()) <= KEY_BYTES_MAX):
            return f"a write prefix must be printable, and have 1 to {KEY_BYTES_MAX} bytes"
    return ""


def outside_prefixes(keys: Iterable[bytes], prefixes: tuple[bytes, ...]) -> str:
    """Return why a site with these write prefixes may not write the keys, or "" if it may."""
    if not prefixes or all(may_write(prefixes, key) for key in keys):
        return ""
    allowed = format_prefixes(prefixes)
    return f"the site of this edge may here write only keys that begin with {allowed}"


class SiteRow(Record, frozen=True, omit_defaults=True):
    """A site. All its edges have its rights, and link to each other."""

    rights: Rights = field(name="rights")
    provenance: Provenance = field(name="provenance", default=NO_PROVENANCE)


def site_key(name: str) -> bytes:
    """Return the key of a site's row."""
    return SITE_PREFIX + name.encode()


def site_creation(name: str, site: SiteRow) -> Put:
    """Return the write of a new site. It may be part of an atomic write."""
    value = encode_value(site)
    return Put(SYSTEM_NAMESPACE, site_key(name), value, condition=Condition.ABSENT, is_atomic=True)


def site_change(name: str, site: SiteRow, replaces: Version) -> tuple[Put, Put]:
    """Return the atomic write that changes a site, if its row has this version."""
    value, condition = encode_value(site), Condition.VERSION_IS
    put = Put(SYSTEM_NAMESPACE, site_key(name), value, None, 0, condition, replaces, is_atomic=True)
    return revocation(f"{site.rights.stream.hex()}/{name}"), put


def site_removal(name: str, replaces: Version) -> Delete:
    """Return the write that removes a site without edges. It may be part of an atomic write."""
    return Delete(SYSTEM_NAMESPACE, site_key(name), Condition.VERSION_IS, replaces, is_atomic=True)


def write_only_key(namespace_key: bytes) -> bytes:
    """Return the key under which an edge has the row of a write-only namespace."""
    return WRITE_ONLY_PREFIX + namespace_key.removeprefix(NAMESPACE_PREFIX)


def decode_write_only(key: bytes, row: bytes) -> StoredNamespace | None:
    """Return the namespace in a row under `write-only/`, or None if it is hidden or invalid."""
    namespace = namespace_of_key(NAMESPACE_PREFIX + key.removeprefix(WRITE_ONLY_PREFIX))
    return decode_value(row_body(row), StoredNamespace, namespace) if shows_namespace(row) else None


def decode_revocation(key: bytes) -> tuple[StreamId | None, str]:
    """Return the only stream that has a revocation, if any, and the name that it revokes.

    That is the name of an edge, or a slash and the name of a site.
    """
    name = key.removeprefix(REVOKED_PREFIX).decode("ascii", "replace")
    of_site = _OF_SITE.fullmatch(name)
    return (StreamId(bytes.fromhex(of_site[1])), of_site[2]) if of_site else (None, name)
