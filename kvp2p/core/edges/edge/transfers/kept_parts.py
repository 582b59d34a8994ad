"""A cache of the parts of snapshots that an edge has received in the last minute.

Each part comes here first. The edge's own snapshot and its neighbours then take it from here. So
edges that start together fetch each part over the uplink once.

A relay may forge parts, or send useless ones. So a part is kept only if a member has signed it, and
if it answers the request that was sent [E1]. Beyond EDGE_PARTS_BYTES_MAX, the oldest are dropped.

In and out: signed parts in; the parts that answer a request out.
"""

from collections import deque
from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import check_row, is_valid_plain_row
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.messages import PartRequest, RangeDelta, decode_signed
from kvp2p.core.edges.signatures import Purpose, context, require_signed
from kvp2p.core.ids import VERSION_ZERO, Version

EDGE_PARTS_BYTES_MAX: Final = 4 * 1024 * 1024  # parts of snapshots that it keeps for them; guess
# All of these are guesses.
_KEPT_NS: Final = 60_000 * MS
_FIRST_PART_AGE_MS_MAX: Final = 120_000
_OVERHEAD_BYTES: Final = 1_000  # of memory, for each part


class KeptPart(NamedTuple):
    """A part without its rows, which are decoded again when they are needed."""

    signed: bytes
    after: RowKey | None  # its range begins after this key. None in the first part
    upto: RowKey | None  # its range ends with this key. None in the last part
    position: Version
    holding: bytes
    equal: frozenset[bytes]  # the hashes of the runs that it leaves out
    patch_for: bytes | None  # if it is a patch: the hash of the request that it was made for
    arrived_ns: int

    def answers(self, request: PartRequest) -> bool:
        """Return whether it is the wanted part, and leaves out only rows that the asker has."""
        if self.after != request.after or self.position < request.least:
            return False
        if self.patch_for is not None:
            return request.known is not None and self.patch_for == request.digest()
        return self.equal <= {digest for _, digest in request.runs}

    def rest_of(self, request: PartRequest) -> PartRequest | None:
        """Return what remains of a request after this part."""
        return request.rest(self.signed, self.upto, is_patch=self.patch_for is not None)


class KeptParts:
    """The kept parts, in the order of their arrival."""

    def __init__(self, state: EdgeState) -> None:
        self.state = state
        self.last_source: EdgeLink | None = None  # the link that has brought the newest part
        self._parts: deque[KeptPart] = deque()
        self._bytes = 0
        self._newest_decoded: RangeDelta | None = None  # so a part is usually decoded only once

    def answering(self, request: PartRequest) -> list[KeptPart]:
        """Return the parts that answer a request, the oldest first."""
        after = request.after
        return [kept for kept in self._parts if kept.after == after and kept.answers(request)]

    def take_decoded(self, kept: KeptPart) -> RangeDelta:
        """Return a part with its rows. From then on, only its signed bytes are kept."""
        if kept is not self._parts[-1] or self._newest_decoded is None:
            return decode_signed(kept.signed, RangeDelta)
        part, self._newest_decoded = self._newest_decoded, None
        return part

    def keep(self, link: EdgeLink, request: PartRequest, signed: bytes) -> KeptPart | None:
        """Keep the answer to a request, and return it. Return None if it is useless.

        Raises RemoteProtocolError if it is forged or malformed.
        """
        part = self._verified(signed)
        kept = KeptPart(
            signed=signed,
            after=part.after,
            upto=part.upto,
            position=part.position,
            holding=part.holding,
            equal=frozenset(part.equal),
            patch_for=part.patch.asked if part.patch else None,
            arrived_ns=self.state.now_ns,
        )
        is_wanted = part.epoch == self.state.epoch.id and kept.answers(request)
        if not is_wanted or not self._is_new(kept) or self._is_too_old(part, link):
            return None
        self._parts.append(kept)
        self._bytes += len(signed) + _OVERHEAD_BYTES
        self._newest_decoded, self.last_source = part, link
        while self._bytes > EDGE_PARTS_BYTES_MAX:
            self._drop_oldest()
        return kept

    def _verified(self, signed: bytes) -> RangeDelta:
        state = self.state
        covered = context(Purpose.PART, state.cluster, state.stream)
        require_signed(state.enrolment.key.public_key, covered, signed, "a part of a snapshot")
        part = decode_signed(signed, RangeDelta)
        for _, key, row in part.rows:
            if not is_valid_plain_row(key, row):
                check_row(key, row)
        return part

    def _is_new(self, part: KeptPart) -> bool:
        # A part with an empty range would answer the next request too, and so on.
        has_range = part.after is None or part.upto is None or part.after < part.upto
        return has_range and all(kept.signed != part.signed for kept in self._parts)

    def _is_too_old(self, part: RangeDelta, link: EdgeLink) -> bool:
        """A new edge has no position, so a relay could send it an old part with revoked tokens."""
        state = self.state
        if link.is_member or state.head != VERSION_ZERO:
            return False
        issued_ms = state.certificate.issued_ms if state.certificate else 0
        return part.clock_ms < issued_ms - _FIRST_PART_AGE_MS_MAX

    def drop_expired(self) -> None:
        """Drop the parts whose minute is over, and set the timer for the next one."""
        while self._parts and self.state.due_or_wake(self._parts[0].arrived_ns + _KEPT_NS):
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        self._bytes -= len(self._parts.popleft().signed) + _OVERHEAD_BYTES
        if not self._parts:
            self._newest_decoded = None

    def clear(self) -> None:
        self._parts.clear()
        self._bytes = 0
        self._newest_decoded = None
