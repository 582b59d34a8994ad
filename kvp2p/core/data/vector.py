"""Version vectors: what a replica has applied.

Decides: whether the vector covers a version or a position.
Keeps true: the meaning of *covered* in I1 and I3. `join` returns the least vector that covers both
of two vectors. `minimum` returns the greatest vector that both of them cover. Two vectors are equal
exactly when they cover the same versions. To keep this true, an issuer has no entry if its last
covered version is below the GC horizon: the GC horizon covers that version already.
In and out: immutable values. The encoding is the GC horizon, then the last covered version of each
issuer, in the byte order of the issuers. Each of these versions takes 20 bytes.
Source: Parker et al., *Detection of Mutual Inconsistency* (1983). The vectors here have stamps
instead of counters. They also have a GC horizon, which covers everything below it.

An entry is a whole version, (term, stamp, issuer), and not only a stamp. So it can be compared with
the GC horizon of another vector. The comparison shows whether the other vector covers the entry,
even if the other vector has no entry for the same issuer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import (
    VERSION_BYTES,
    VERSION_ZERO,
    Issuer,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)
from kvp2p.limits import VECTOR_ISSUERS_MAX

EVERY_STAMP = Stamp((1 << 64) - 1)


class VersionVector:
    """An immutable vector: a GC horizon, and entries for the issuers.

    The entry of an issuer is its last covered version. Issuers whose last covered version is below
    the GC horizon have no entry.
    """

    __slots__ = ("_tops", "gc_horizon")

    def __init__(self, tops: Iterable[Version] = (), gc_horizon: Version = VERSION_ZERO) -> None:
        """Create a vector. `tops` has the last covered version of each issuer."""
        kept = sorted((version_issuer(top), top) for top in tops if top >= gc_horizon)
        self._tops: dict[Issuer, Version] = dict(kept)
        self.gc_horizon = gc_horizon

    @classmethod
    def _of_sorted(cls, tops: dict[Issuer, Version], gc_horizon: Version) -> VersionVector:
        """Create a vector from entries that are sorted by issuer and not below the GC horizon."""
        made = cls.__new__(cls)
        made._tops = tops  # noqa: SLF001  the same class
        made.gc_horizon = gc_horizon
        return made

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, VersionVector)
            and self._tops == other._tops
            and self.gc_horizon == other.gc_horizon
        )

    def __hash__(self) -> int:
        return hash((self.gc_horizon, tuple(self._tops.values())))

    def __repr__(self) -> str:
        inner = " ".join(
            f"{issuer.hex()[:4]}:{version_term(top)}.{version_stamp(top):x}"
            for issuer, top in self._tops.items()
        )
        gc_horizon = (
            "" if self.gc_horizon == VERSION_ZERO else f" GC horizon {self.gc_horizon.hex()}"
        )
        return f"<{inner or 'empty'}{gc_horizon}>"

    def __len__(self) -> int:
        return len(self._tops)

    @property
    def is_empty(self) -> bool:
        """Return whether the vector covers nothing."""
        return not self._tops and self.gc_horizon == VERSION_ZERO

    def tops(self) -> Iterator[Version]:
        """Iterate over the entries: the last covered version of each issuer, in issuer order."""
        return iter(self._tops.values())

    def items(self) -> Iterator[tuple[Issuer, Stamp]]:
        """Iterate over the entries as (issuer, stamp), for `status` and the simulator.

        Issuers that are covered only by the GC horizon are left out.
        """
        for issuer, top in self._tops.items():
            yield issuer, version_stamp(top)

    def top_of(self, issuer: Issuer) -> Version | None:
        """Return the entry of an issuer, or None.

        None means that the vector covers nothing of the issuer's log, or that the last covered
        version is below the GC horizon. `covered_upto` tells the two cases apart.
        """
        return self._tops.get(issuer)

    def only(self, issuer: Issuer) -> VersionVector:
        """Return a vector that has only the entry of this issuer, and no GC horizon."""
        top = self._tops.get(issuer)
        return VersionVector() if top is None else VersionVector((top,))

    def covered_upto(self, term: int, issuer: Issuer) -> Stamp:
        """Return the last covered stamp of an issuer, or 0 if none is covered.

        `term` is the term of the issuer. If the issuer has no entry, the term shows how much of its
        log the GC horizon covers. The result is `EVERY_STAMP` if the GC horizon covers the whole
        log.
        """
        top = self._tops.get(issuer)
        if top is not None:
            return version_stamp(top)
        gc_horizon = self.gc_horizon
        gc_horizon_term = version_term(gc_horizon)
        if term != gc_horizon_term:
            return EVERY_STAMP if term < gc_horizon_term else Stamp(0)
        stamp = version_stamp(gc_horizon)
        return stamp if issuer < version_issuer(gc_horizon) else Stamp(max(0, stamp - 1))

    def covers(self, version: Version) -> bool:
        """Return whether this vector covers a version, and thus all earlier ones of its issuer."""
        return (
            version <= self._tops.get(version_issuer(version), VERSION_ZERO)
            or version < self.gc_horizon
        )

    def covers_vector(self, other: VersionVector) -> bool:
        """Return whether this vector covers everything that `other` covers."""
        if self is other:
            return True
        if self.gc_horizon < other.gc_horizon:
            return False
        tops, gc_horizon = self._tops, self.gc_horizon
        return all(
            top <= tops.get(issuer, VERSION_ZERO) or top < gc_horizon
            for issuer, top in other._tops.items()
        )

    def raised(self, version: Version) -> VersionVector:
        """Return this vector, extended to cover `version`.

        A version with stamp 0 means that the log of its issuer is empty. It leaves the vector as it
        is.
        """
        if self.covers(version) or not version_stamp(version):
            return self
        issuer = version_issuer(version)
        raised = {**self._tops, issuer: version}
        # Entries must stay sorted by issuer. A known issuer keeps its place in the dict. Only a new
        # issuer, which is rare, makes sorting necessary.
        if issuer in self._tops:
            return self._of_sorted(raised, self.gc_horizon)
        return VersionVector(raised.values(), self.gc_horizon)

    def with_gc_horizon(self, gc_horizon: Version) -> VersionVector:
        """Return this vector, extended to cover everything below `gc_horizon`."""
        return (
            self
            if gc_horizon <= self.gc_horizon
            else VersionVector(self._tops.values(), gc_horizon)
        )

    def join(self, other: VersionVector) -> VersionVector:
        """Return the least vector that covers both this vector and `other`."""
        tops = self._tops
        higher = [
            top for issuer, top in other._tops.items() if top > tops.get(issuer, VERSION_ZERO)
        ]
        gc_horizon = max(self.gc_horizon, other.gc_horizon)
        if gc_horizon == self.gc_horizon and all(top < gc_horizon for top in higher):
            return self
        joined = {**tops, **{version_issuer(top): top for top in higher}}
        return VersionVector(joined.values(), gc_horizon)

    def join_limited(self, other: VersionVector) -> VersionVector:
        """Return the join with a peer's vector.

        If the join would have too many issuers, return this vector unchanged [I9].
        """
        joined = self.join(other)
        return joined if len(joined) <= VECTOR_ISSUERS_MAX else self

    def minimum(self, other: VersionVector) -> VersionVector:
        """Return the greatest vector that both this vector and `other` cover."""
        tops: list[Version] = []
        for issuer, top in {**self._tops, **other._tops}.items():
            term = version_term(top)
            stamp = min(self.covered_upto(term, issuer), other.covered_upto(term, issuer))
            tops.append(make_version(term, stamp, issuer))
        gc_horizon = min(self.gc_horizon, other.gc_horizon)
        return VersionVector((top for top in tops if version_stamp(top)), gc_horizon)

    def latest_stamp(self) -> Stamp:
        """Return the greatest stamp of all entries and the GC horizon, or 0 if the vector is
        empty.
        """
        return max([version_stamp(self.gc_horizon), *map(version_stamp, self._tops.values())])

    def encode(self) -> bytes:
        """Return the vector as bytes: the GC horizon, then the entries, with 20 bytes each."""
        return self.gc_horizon + b"".join(self._tops.values())

    @classmethod
    def decode(cls, data: bytes) -> VersionVector:
        """Decode a vector. Raises RemoteProtocolError for bytes that `encode` never returns."""
        if len(data) % VERSION_BYTES or not VERSION_BYTES <= len(data) <= VERSION_BYTES * (
            1 + VECTOR_ISSUERS_MAX
        ):
            raise RemoteProtocolError(f"a version vector cannot have {len(data)} bytes")
        gc_horizon = Version(data[:VERSION_BYTES])
        tops: dict[Issuer, Version] = {}
        before = b""
        for at in range(VERSION_BYTES, len(data), VERSION_BYTES):
            top = Version(data[at : at + VERSION_BYTES])
            issuer = version_issuer(top)
            if tops and issuer <= before:
                raise RemoteProtocolError("the issuers of a version vector are not in order")
            if top < gc_horizon or not version_stamp(top):
                raise RemoteProtocolError(
                    "a version vector has an entry below its GC horizon, or with stamp 0"
                )
            tops[issuer] = top
            before = issuer
        return cls._of_sorted(tops, gc_horizon)


EMPTY_VECTOR = VersionVector()
