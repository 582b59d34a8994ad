"""The recent deltas that an edge keeps, so that its neighbours can catch up without a member.

A neighbour accepts only what a member has signed. So the edge keeps the signed bytes, as a chain
without gaps that ends at its *head*, the position of its last delta. A new delta replaces those
that it covers. So all heartbeats between two writes take only one place in the chain.

Many deltas change no row: they only move the head past the writes to other streams. To spare the
disk, these wait in memory. They are stored with the next delta that changes a row, when a reader
needs their position, or when the edge stores its clock.

Keeps true
* A delta is kept in the transaction that applies it. So after a restart the chain still ends at the
  head, and an edge that was off can get it from a neighbour.
* While deltas wait, the store has the rows of the head.
* The chain has a limited size and age, and a limited number of deltas wait [I9].
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import dropwhile
from typing import Final

from msgspec import structs

from kvp2p.core.edges.edge.shared_state import EdgeState
from kvp2p.core.edges.edge.store import DeltaBatch
from kvp2p.core.edges.messages import Delta, decode_signed, decoded_bytes
from kvp2p.core.edges.signatures import is_signed
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version, version_ms
from kvp2p.core.limits import EDGE_CERTIFICATE_MS
from kvp2p.core.state.catch_up import Known
from kvp2p.core.state.store_port import KeptDelta

EDGE_KEPT_BYTES_MAX: Final = 4 * 1024 * 1024  # deltas that an edge keeps for its neighbours; guess
EDGE_WAITING_DELTAS_MAX: Final = 64  # that change no row, and are not stored yet; guess
_OVERHEAD_BYTES: Final = 300  # what a small delta takes in memory besides its bytes


class KeptDeltas:
    """The chain of one edge. `stored` are the deltas of its store, the oldest first."""

    def __init__(self, state: EdgeState, stored: Sequence[KeptDelta]) -> None:
        self.state = state
        self._chain: deque[KeptDelta] = deque()
        self._chain_bytes = 0
        self._waiting: list[DeltaBatch] = []
        if stored and self._is_of_this_stream(stored[-1]):
            for kept in stored:
                self._append(kept)

    def _is_of_this_stream(self, newest: KeptDelta) -> bool:
        """One check is enough: the first delta of a chain has removed all others from the store."""
        state = self.state
        try:
            return (
                newest.upto == state.head
                and is_signed(state.enrolment.key.public_key, state.delta_context, newest.signed)
                and decode_signed(newest.signed, Delta).epoch == state.epoch.id
            )
        except RemoteProtocolError:  # a later release has stored it
            return False

    @property
    def position(self) -> Version:
        """The last position whose rows the store has. It may be beyond the stored one."""
        return self._waiting[-1].delta.upto if self._waiting else self.state.store.position

    def is_newest(self, signed: bytes) -> bool:
        """Return whether this delta has brought the head."""
        return bool(self._chain) and self._chain[-1].signed == signed

    def can_continue(self, after: Version) -> bool:
        """Return whether the chain leads from a position to the head."""
        return after >= (self._chain[0].after if self._chain else self.state.head)

    def after(self, position: Version) -> Iterator[KeptDelta]:
        """Iterate over the deltas that end after a position."""
        return dropwhile(lambda kept: kept.upto <= position, self._chain)

    # --- adding and storing

    def add(self, delta: Delta, signed: bytes, known: Known, *, has_all_revocations: bool) -> None:
        """Keep a delta that has moved the head. Store it, unless it may wait."""
        self._append(KeptDelta(delta.after, delta.upto, signed))
        may_wait = self._changes_no_row(delta) and len(self._waiting) < EDGE_WAITING_DELTAS_MAX
        if not has_all_revocations:
            # A revocation may be in a part that is still missing [E2]. The later parts bring
            # the other rows, because they are not older than the head.
            system = tuple(write for write in delta.writes if write[0] == SYSTEM_NAMESPACE)
            delta = structs.replace(delta, writes=system)
        if may_wait:  # its time must not be stored later: the clock may be set back meanwhile [E5]
            delta = structs.replace(delta, lag_ms=delta.clock_ms)
        while self._waiting and self._waiting[-1].delta.after >= delta.after:
            self._waiting.pop()
        self._waiting.append(DeltaBatch(delta, signed, self._chain[0].after, known))
        if not may_wait:
            self.store_waiting()

    def _changes_no_row(self, delta: Delta) -> bool:
        state, purge = self.state, delta.purge
        store = state.store
        # A batch on its way may begin a snapshot, whose parts need the head in the store.
        if delta.writes or state.storing or not store.progress.is_complete:
            return False
        if store.is_catching_up:  # watchers wait for the position
            return False
        oldest = store.first_garbage
        return purge is None or (
            purge.horizon < oldest.horizon and purge.expired_upto < oldest.expired_upto
        )

    def store_waiting(self) -> None:
        """Store the deltas that wait. The host applies them in one transaction."""
        waiting, self._waiting = self._waiting, []
        for batch in waiting:
            self.state.persist(batch, None, decoded_bytes(batch.signed) + _OVERHEAD_BYTES)

    def _append(self, new: KeptDelta) -> None:
        chain = self._chain
        if chain and chain[-1].upto < new.after:  # after damage, or a full disk
            self.forget()
        while chain and chain[-1].after >= new.after:
            self._chain_bytes -= _size_of(chain.pop())
        chain.append(new)
        self._chain_bytes += _size_of(new)
        # A neighbour that has been away for longer has no valid certificate.
        oldest_ms = version_ms(new.upto) - EDGE_CERTIFICATE_MS
        while self._chain_bytes > EDGE_KEPT_BYTES_MAX or version_ms(chain[0].upto) < oldest_ms:
            self._chain_bytes -= _size_of(chain.popleft())

    # --- dropping

    def forget(self) -> None:
        """Drop the chain, because it is of another key, stream, epoch or position."""
        self._chain.clear()
        self._chain_bytes = 0

    def restart_at(self, head: Version) -> None:
        """Drop the deltas that wait, and those beyond a new head."""
        chain = self._chain
        self._waiting = []
        while chain and chain[-1].upto > head:  # the disk was too full for them
            self._chain_bytes -= _size_of(chain.pop())


def _size_of(kept: KeptDelta) -> int:
    return len(kept.signed) + _OVERHEAD_BYTES
