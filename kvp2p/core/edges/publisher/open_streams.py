"""Fans the log out to the streams that have a link at this member, and schedules their deltas.

A publisher may feed thousands of streams, and most writes concern only a few of them.

1. The log is read once for all streams. Each write is kept under its *topics* (`holdings.py`), and
   the streams that subscribe to these enter a queue. No other stream does any work.
2. The streams take short turns, between which the host sends and receives. There are two queues, so
   a write for a few streams passes one for many, such as a common price.
3. Heartbeats have a share of each turn, so no burst of writes delays them for long.

Keeps true
* A stream that is in no queue has no write between its last delta and the end of the read log.
* A turn does a limited amount of work, and the kept writes have a limited size. A stream whose
  writes are no longer kept reads the log for itself [I9].

In and out: a read transaction in; the content of deltas out, still without clock and signature.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from typing import Final, NamedTuple

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import REVOKED_PREFIX, StreamId
from kvp2p.core.data.log_entry import PURGE_MARK
from kvp2p.core.data.sites import Rights, decode_revocation
from kvp2p.core.data.system_rows import TOKEN_PREFIX, namespace_of_key
from kvp2p.core.edges.connection import HEARTBEAT_NS, MS, NEVER
from kvp2p.core.edges.events import LinkId
from kvp2p.core.edges.publisher.directory import Directory, DirectoryChanges
from kvp2p.core.edges.publisher.holdings import EVERYBODY, Holdings, Topic, system_topic
from kvp2p.core.edges.publisher.streams import (
    Holding,
    Logged,
    StreamChanges,
    cut_delta,
    read_changes,
    read_log,
    state_digest,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.limits import DELTA_POSITIONS_MAX
from kvp2p.core.state.store_port import ReadTransaction

PUBLISHER_KEPT_BYTES_MAX: Final = 32 * 1024 * 1024  # writes that wait for their streams; guess
_DIGEST_NS: Final = 10_000 * MS  # between two deltas with the state hash; guess
# Each of the two queues gets this much of a turn, which takes a few milliseconds. The host sends
# and receives between two turns. Guess.
TURN_DELTAS: Final = 16
TURN_HEARTBEATS: Final = 64  # an edge waits only 500 ms for a late one
_ROWS_PER_DELTA: Final = 32  # so many rows cost as much as signing and sending a delta; guess
_STEP_BYTES: Final = PUBLISHER_KEPT_BYTES_MAX // 8  # of the log, in one turn
_KEPT_OVERHEAD_BYTES: Final = 400  # what a kept write takes in memory besides its row
_POSITION: Final = itemgetter(0)


@dataclass(slots=True, eq=False)
class Stream:
    """An open stream. It has had no writes after `published`, up to `OpenStreams.scanned`.

    `unsent` has the topics whose writes after `scanned` wait for a turn. With `is_due`, the stream
    sends a delta in its turn even if it has no writes. A delta to a new position begins at
    `quiet_since`, after the last write. So it covers the heartbeats before it, and edges need not
    keep those. `writers` has the links that have lately sent a large write, with the ids of its
    pieces. They get its echo, also if they are no subscribers.
    """

    id: StreamId
    holding: Holding
    scanned: Version
    published: Version
    quiet_since: Version
    digest_at_ns: int = 0
    is_due: bool = False
    links: int = 0
    unsent: dict[Topic, None] = field(default_factory=dict)
    subscribers: dict[LinkId, None] = field(default_factory=dict)
    writers: dict[LinkId, frozenset[bytes]] = field(default_factory=dict)


class DueDelta(NamedTuple):
    """What a stream sends to its subscribers now."""

    stream: Stream
    after: Version
    changes: StreamChanges
    digest: int | None


class OpenStreams:
    """The open streams of one publisher, by their ids."""

    def __init__(self, directory: Directory) -> None:
        self.by_id: dict[StreamId, Stream] = {}
        self.holdings = Holdings(directory)
        self._kept: dict[Topic, list[Logged]] = {}  # the log in (`_kept_after`, `_read_upto`]
        self._kept_after = self._read_upto = VERSION_ZERO
        self._kept_bytes = 0
        self._few: OrderedDict[Stream, None] = OrderedDict()  # the two queues of waiting streams
        self._many: OrderedDict[Stream, None] = OrderedDict()
        self._heartbeats_ns: OrderedDict[Stream, int] = OrderedDict()  # the earliest first

    def __len__(self) -> int:
        return len(self.by_id)

    @property
    def read_upto(self) -> Version:
        """The position that the next delta of a stream reaches, unless it has too many writes."""
        return self._read_upto

    def attach(
        self, stream_id: StreamId, rights: Rights, txn: ReadTransaction, now_ns: int
    ) -> Stream:
        """Count a link of a stream, and open the stream if it is the first."""
        if not self.by_id:
            self._read_upto = txn.position
            self._drop_kept()
        stream = self.by_id.get(stream_id)
        if stream is None:
            holding = self.holdings.open(stream_id, rights, txn.identity.account)
            start = txn.position
            stream = self.by_id[stream_id] = Stream(stream_id, holding, start, start, start)
            self._heartbeats_ns[stream] = now_ns + HEARTBEAT_NS
        stream.links += 1
        return stream

    def detach(self, stream: Stream, link: LinkId) -> None:
        """Remove a link from its stream, and close the stream if it was the last."""
        stream.subscribers.pop(link, None)
        stream.writers.pop(link, None)
        stream.links -= 1
        if not stream.links:
            self.holdings.close(stream.id)
            self._few.pop(stream, None)
            self._many.pop(stream, None)
            del self.by_id[stream.id], self._heartbeats_ns[stream]

    def scanned(self, stream: Stream) -> Version:
        """Return the position up to which a stream has published all its writes."""
        return stream.scanned if stream.unsent else max(stream.scanned, self._read_upto)

    def on_system_rows(self, txn: ReadTransaction, changes: DirectoryChanges) -> None:
        """Follow an update of the directory. A new holding makes the edges take a snapshot."""
        holdings = self.holdings.update(txn, changes)
        for stream_id, holding in holdings.items():
            stream = self.by_id[stream_id]
            stream.holding = holding
            stream.unsent = {}  # it may have lost these topics [E3]
            stream.scanned = stream.published = stream.quiet_since = txn.position
        self.hurry(holdings)

    def hurry(self, stream_ids: Collection[StreamId]) -> None:
        """Make some streams send a delta in their next turn, even without writes."""
        self._enqueue(stream_ids, EVERYBODY)
        for stream_id in stream_ids:
            self.by_id[stream_id].is_due = True

    def hurry_topic(self, topic: Topic) -> int:
        """Hurry the streams of a topic, and return how many links they feed."""
        stream_ids = self.holdings.subscribers.get(topic, {})
        self.hurry(stream_ids)
        return sum(len(self.by_id[stream_id].subscribers) for stream_id in stream_ids)

    def wake_at_ns(self, txn: ReadTransaction) -> int:
        """Return when the next turn is due."""
        has_work = self._few or self._many or (self.by_id and self._read_upto != txn.position)
        if has_work and txn.uncovered == VERSION_ZERO:
            return 0
        return next(iter(self._heartbeats_ns.values()), NEVER)

    def take_turn(self, txn: ReadTransaction, now_ns: int) -> Iterator[DueDelta]:
        """Read on in the log, and yield the next deltas.

        With uncovered rows, the store is not the state at any position. It then sends only
        heartbeats.
        """
        if self.by_id and txn.uncovered == VERSION_ZERO:
            if self._read_upto != txn.position:
                self._read_log(txn)
            yield from self._serve(self._few, txn, now_ns)
            yield from self._serve(self._many, txn, now_ns)
            if self._kept and not (self._few or self._many):
                self._drop_kept()
        for stream, at_ns in list(islice(self._heartbeats_ns.items(), TURN_HEARTBEATS)):
            if at_ns > now_ns:
                break
            yield from self._publish(stream, StreamChanges(self.scanned(stream)), txn, now_ns)

    def _drop_kept(self) -> None:
        self._kept = {}
        self._kept_bytes = 0
        self._kept_after = self._read_upto

    def _read_log(self, txn: ReadTransaction) -> None:
        if self._kept_bytes > PUBLISHER_KEPT_BYTES_MAX:
            self._drop_kept()
        subscribers = self.holdings.subscribers
        touched: dict[Topic, None] = {}
        upto = self._read_upto
        bytes_max = self._kept_bytes + _STEP_BYTES
        count = DELTA_POSITIONS_MAX if upto >= txn.log_start else 0
        for logged in islice(read_log(txn, upto, subscribers), count):
            upto = logged.position
            for topic in self._topics_of(logged):
                if topic in subscribers:
                    touched[topic] = None
                    self._kept.setdefault(topic, []).append(logged)
                    self._kept_bytes += len(logged.row or b"") + _KEPT_OVERHEAD_BYTES
            if self._kept_bytes > bytes_max:
                break
        if upto == self._read_upto:  # the log has a gap. Each stream finds out whether it matters
            self._enqueue(self.by_id, EVERYBODY)
            self._read_upto = txn.position
            self._drop_kept()
            return
        for topic in touched:
            self._enqueue(subscribers[topic], topic)
        self._read_upto = upto

    def _topics_of(self, logged: Logged) -> Collection[Topic]:
        namespace, key = logged.row_key
        if namespace != SYSTEM_NAMESPACE:
            return (namespace,)
        if logged.row is None or key.startswith(PURGE_MARK) or key == CLUSTER_VERSION_KEY:
            return (EVERYBODY,)
        if key.startswith(REVOKED_PREFIX):
            stream, _ = decode_revocation(key)
            return (stream or EVERYBODY,)
        if key.startswith(TOKEN_PREFIX):
            return self.holdings.topics_of_token(key, logged.row)
        named = namespace_of_key(key)
        return () if named is None else (system_topic(named),)

    def _enqueue(self, stream_ids: Collection[StreamId], topic: Topic) -> None:
        is_for_few = len(stream_ids) <= TURN_DELTAS
        for stream_id in stream_ids:
            stream = self.by_id[stream_id]
            stream.scanned = self.scanned(stream)
            stream.unsent[topic] = None
            if is_for_few:
                self._many.pop(stream, None)
                self._few[stream] = None
            elif stream not in self._few:
                self._many[stream] = None

    def _serve(
        self, queue: OrderedDict[Stream, None], txn: ReadTransaction, now_ns: int
    ) -> Iterator[DueDelta]:
        work = 0
        while queue and work < TURN_DELTAS:
            stream, _ = queue.popitem(last=False)
            changes = self._kept_changes(stream)
            if changes is None:
                work = TURN_DELTAS
                changes = read_changes(txn, stream.holding, stream.scanned)
            if changes is None:
                # The log cannot continue this stream. Skip ahead: the edges then fetch a snapshot.
                changes = StreamChanges(txn.position)
                stream.published = stream.quiet_since = txn.position
                stream.is_due = True
            work += 1 + len(changes.writes) // _ROWS_PER_DELTA
            stream.scanned = changes.upto
            if stream.scanned < self._read_upto:
                self._many[stream] = None
            else:
                stream.unsent = {}
            if stream.is_due or changes.writes or changes.purge:
                stream.is_due = False
                yield from self._publish(stream, changes, txn, now_ns)

    def _kept_changes(self, stream: Stream) -> StreamChanges | None:
        """Return the next writes of a stream, or None if the kept ones do not suffice."""
        after = stream.scanned
        if after >= self._read_upto:
            return StreamChanges(after)
        if after < self._kept_after:
            return None
        lists = [self._kept[topic] for topic in stream.unsent if topic in self._kept]
        unsent = [
            map(kept.__getitem__, range(bisect_right(kept, after, key=_POSITION), len(kept)))
            for kept in lists
        ]
        # A token may be under several topics of the stream.
        unique = (logged for logged, _ in groupby(merge(*unsent)))
        changes = cut_delta(unique, stream.holding, after, self._read_upto)
        return changes if changes.upto > after else None

    def _publish(
        self, stream: Stream, changes: StreamChanges, txn: ReadTransaction, now_ns: int
    ) -> Iterator[DueDelta]:
        if stream.subscribers or stream.writers:
            digest = None
            is_at_end = changes.upto == txn.position and txn.uncovered == VERSION_ZERO
            if is_at_end and now_ns >= stream.digest_at_ns and not txn.lost_ranges:
                stream.digest_at_ns = now_ns + _DIGEST_NS
                digest = state_digest(txn, stream.holding.namespaces)
            after = stream.quiet_since if changes.upto > stream.published else stream.published
            yield DueDelta(stream, after, changes, digest)
        stream.published = changes.upto
        if changes.writes or changes.purge:
            stream.quiet_since = changes.upto
        self._heartbeats_ns[stream] = now_ns + HEARTBEAT_NS
        self._heartbeats_ns.move_to_end(stream)
