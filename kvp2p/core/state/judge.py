"""Judges a group of writes at the leader, and turns the accepted ones into log entries.

A write may depend on the state: on a condition, a counter, a quota, or the existence of its
namespace. The leader decides all that once, before the write enters the log. So the log has only
finished rows, and replicas apply them without any check. For example, an increment becomes a put of
its sum. Writes that wait at the same time are judged as one *group*, as in a group commit.

A write is judged against the store, the tail, and the earlier writes of its group. All of these
come before it in the log, so the judgement is right whenever its entry is committed [I5].

Keeps true
* A write is accepted completely or not at all. All its rows are in one entry, so a change of the
  leader cannot commit a part of it.
* The rows of an atomic write all have the version of its last position.
* A row that has expired by the leader's clock counts as absent, as it does for readers [I7].
* A row may name an object in the bucket only if that is of this epoch, and was uploaded after the
  cutoff of the last sweep. An older object may be about to be deleted [B2].
* A namespace of flags gets only valid flags, whichever way a write has taken.
* A write that names a title changes only the namespace that has this title at its position.
* A hidden namespace counts as deleted, except for an undelete and for a delete that is final.
* A row that was lost to damage must not count as absent. So a write that depends on it is refused,
  but one that only replaces it is accepted [I12].

In and out: a read transaction and a `WriteGroup` in; outcomes and entries out. Nothing is stored.
"""

from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache, partial
from itertools import starmap
from typing import Final, NamedTuple, assert_never, cast

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import ADMITTED_PREFIX, admitted_node
from kvp2p.core.data.archive_row import ARCHIVE_KEY
from kvp2p.core.data.bucket_row import BUCKET_KEY, decode_bucket_row
from kvp2p.core.data.edges import EDGE_PREFIX, matches
from kvp2p.core.data.log_entry import ROW_OVERHEAD_BYTES, KeyedRow, LogEntry, RowKey, Tail
from kvp2p.core.data.operations import (
    MAY_BE_BY_TITLE,
    RECORDED_SUM_BYTES,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    IdempotencyKey,
    Operation,
    OutboxHead,
    Outcome,
    Put,
    RenameNamespace,
    RowOperation,
    Tokens,
    UndeleteNamespace,
    decode_counter,
    encode_amount,
    is_atomic,
    is_large,
    not_applied,
    reads_its_key,
    refused,
    title_changed,
    write_bytes,
)
from kvp2p.core.data.row import (
    Kind,
    decode_chunk_list,
    decode_object,
    encode_plain_row,
    encode_row,
    is_tombstone,
    is_value,
    object_uploaded_ms,
    row_body,
    row_expires_at,
    row_version,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.flags import checked_bytes, why_not_a_flag
from kvp2p.core.ids import (
    IDEMPOTENCY_NAMESPACE,
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    next_stamp,
    version_ms,
    version_nonce,
    with_stamps,
)
from kvp2p.core.limits import (
    ACCESS_CACHED_MAX,
    ATOMIC_OPERATIONS_MAX,
    COUNTER_MAX,
    EDGES_MAX,
    ENTRY_BYTES_MAX,
    GROUP_FLAG_BYTES_MAX,
    LEADER_SKEW_MS_MAX,
    MEMBERS_MAX,
    SMALL_FLAG_WRITE_BYTES,
)
from kvp2p.core.state.apply_purge import plan_purge
from kvp2p.core.state.batches import PurgeLimits
from kvp2p.core.state.judge_idempotent import AtomicWrite, RecordJudge, RecordMaker
from kvp2p.core.state.judge_queued import (
    JudgedState,
    attempt_write,
    is_simple_put,
    judge_queued,
    kept_sessions,
)
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.namespace_table import NamespaceCache
from kvp2p.core.state.quotas import QuotaJudge, is_system_put
from kvp2p.core.state.store_port import NO_TOTALS, ReadTransaction, system_rows_under

# The refusals for the first and the second of the `Tokens` of a write.
_REVOKED: Final = (
    not_applied("unauthorized", "the token is revoked"),
    not_applied(
        "last_admin_token", "another admin token was just revoked, so this may be the last one"
    ),
)
_DISPLACED_MAX: Final = 1_000  # hidden namespaces that one delete removes; they fit into an entry
_TOO_MANY_MEMBERS: Final = refused(
    "member_limit",
    f"the cluster has {MEMBERS_MAX} members, which is the limit. Join as an edge, with a token "
    "from `kvp2p join-token create --site SITE`, or first remove a member",
)
_TOO_MANY_EDGES: Final = refused(
    "edge_limit",
    f"the cluster has {EDGES_MAX} edges, which is the limit. First remove one with "
    "`kvp2p edge remove`",
)
NOT_IN_BUCKET: Final = not_applied("storage_changed", "the namespace keeps its values locally")
_OLD_UPLOAD: Final = not_applied(
    "deadline_passed", "the value was uploaded to the bucket too long ago, or in another epoch"
)
_ROW_LOST: Final = not_applied(
    "unavailable", "the leader's row of this key was damaged, and is not repaired yet; try again"
)
_NOT_EMPTY: Final = not_applied(
    "namespace_not_empty",
    "the request names no key, and the namespace has keys. To delete it with all of them, add "
    "?recursive",
)
# The options of a Put without expiry, condition and chunks. No other operation has as many.
_SIMPLE_REST: Final = structs.astuple(Put(SYSTEM_NAMESPACE, b"", b""))[4:-1]
_NEEDS_NO_ROOM: Final = (Delete, DeleteNamespace, UndeleteNamespace)


class WriteGroup(NamedTuple):
    """Writes that the leader of `term` judges together. They follow the entries of `tail`.

    A write without operations is a linearizable read. `wall_ms` is the leader's clock, by which
    values expire. A write to a key that was written less than `key_interval_ms` ago is
    refused. With `no_room`, so is every write that frees no space, except for changes of tokens,
    accounts and the archive by the cluster's admin. With `purge`, a Purge follows the writes
    if there is old garbage. `tokens` has the `Tokens` of each write, or is empty. The leader's
    clock will soon jump ahead by `coming_jump_ms`, unless its wall clock is set back. It has
    lately jumped by `unsettled_ms`, and nothing is removed by that jump yet.
    """

    term: int
    tail: Tail
    writes: tuple[tuple[Operation, ...], ...]
    wall_ms: int
    key_interval_ms: int = 0
    no_room: Outcome | None = None
    purge: PurgeLimits | None = None
    tokens: tuple[Tokens, ...] = ()
    coming_jump_ms: int = 0
    unsettled_ms: int = 0

    @property
    def lifetime_start_ms(self) -> int:
        """The time from which each new lifetime counts, so that the jump does not shorten it."""
        return self.wall_ms + self.coming_jump_ms


class Judgement(NamedTuple):
    """An outcome for each write of a group, and the entries of the accepted ones.

    No outcome may be passed on before all these entries are committed: it may depend on a
    write that a later leader drops [I10].
    """

    outcomes: tuple[Outcome, ...]
    entries: tuple[LogEntry, ...]


def judge(
    txn: ReadTransaction, group: WriteGroup, cache: NamespaceCache | None = None
) -> Judgement:
    """Judge a group. The store may have applied a part of the group's tail meanwhile.

    Without a `cache` that the caller keeps, each change of a namespace reads all of them.
    """
    return _Judge(txn, group, cache or NamespaceCache()).judge()


class _Judge:
    def __init__(self, txn: ReadTransaction, group: WriteGroup, cache: NamespaceCache) -> None:
        self._cache = cache
        self._txn = txn.ignoring_losses()  # `_refusal` checks them
        self._group = group
        # The leader has begun its term with an entry, which has the nonce.
        self._epoch, self._nonce = txn.epoch.id, version_nonce(group.tail.last)
        # the rows of the tail and of this group, which replace those of the store
        self._rows: dict[RowKey, bytes] = {
            (namespace, key): row
            for entry in group.tail.entries
            for namespace, key, row in entry.rows
        }
        self._system_rows_read: dict[bytes, bytes | None] = {}  # from the store
        self._quotas = QuotaJudge(self._txn, group.tail, self._rows)
        self._last = self._after = group.tail.last
        self._stamp = next_stamp(self._last, group.term, group.wall_ms)
        self._entries: list[LogEntry] = []
        self._entry_rows: list[KeyedRow] = []  # the next entry, which follows `_after`
        self._entry_bytes = 0
        self._flag_bytes = 0  # that this group has checked
        self._records: RecordJudge | None = None  # most groups need none

    def judge(self) -> Judgement:
        group = self._group
        tokens = group.tokens or ((),) * len(group.writes)
        for lost in self._txn.lost_ranges:  # no operator can write these keys, and end their loss
            is_record = lost.namespace == IDEMPOTENCY_NAMESPACE and lost.is_one_key
            if is_record and len(self._txn.members) == 1:
                self._state.records.give_up(lost.start)
        outcomes = tuple(map(self._submitted, group.writes, tokens, strict=True))
        for share in () if self._records is None else self._records.share_puts():
            self._accept(share)
        self._end_entry()
        purge = None if group.purge is None else plan_purge(self._txn, group.purge)
        if purge is not None:
            self._entries.append(LogEntry(self._last, self._version(0), purge=purge))
        return Judgement(outcomes, tuple(self._entries))

    def _submitted(self, operations: tuple[Operation, ...], tokens: Tokens) -> Outcome:
        """Judge a write, or a batch from an outbox.

        All rows of a batch are in one entry, so its writes are committed with its progress [O2].
        """
        if not operations:
            return Outcome(Ending.ACKED, version=self._last)
        first, last = operations[0], operations[-1]
        if isinstance(first, OutboxHead):
            size = write_bytes(operations) + RECORDED_SUM_BYTES * len(operations)
            if self._entry_bytes + size > ENTRY_BYTES_MAX:
                self._end_entry()
            return self._group.no_room or judge_queued(self._state, first, operations)
        for token_hash, revoked in zip(tokens, _REVOKED, strict=False):
            row = self._row(SYSTEM_NAMESPACE, system_rows.token_key(token_hash))
            if row is None or not is_value(row):
                return revoked
        if type(last) is IdempotencyKey:
            return self._idempotent(cast("AtomicWrite", operations[:-1]), last)
        return self._write(cast("tuple[RowOperation, ...]", operations), None, tokens)

    def _idempotent(self, write: AtomicWrite, key: IdempotencyKey) -> Outcome:
        """Judge a direct write with an idempotency key."""
        state = self._state
        has_room, is_at_member = self._group.no_room is None, not (key.is_queued or key.site)
        if has_room and is_at_member and self._may_be_queued(write[0].namespace):
            key = structs.replace(key, may_be_queued=True)
        is_simple = is_simple_put(write) and has_room and not key.may_be_queued
        puts = cast("tuple[Put, ...]", write)
        if is_simple and state.records.accept_puts(puts, (key,), self._accept_puts):
            return Outcome(Ending.ACKED, version=self._last)
        # The caller's node looks up a changed title again, so that refusal needs no record.
        refusal = self._title_refusal(write) or (self._group.no_room if key.is_queued else None)
        return refusal or state.records.judge(write, key, partial(attempt_write, state, write))[0]

    def _may_be_queued(self, namespace: NamespaceId) -> bool:
        """Return whether the edges of any site may queue writes to a namespace."""
        key = system_rows.namespace_key(namespace)
        row = self._row(SYSTEM_NAMESPACE, key) or b""
        return _is_matched(self._queue_patterns, key, row, self._state.first_account)

    @cached_property
    def _queue_patterns(self) -> frozenset[str]:
        return self._cache.table(self._txn).queue_patterns

    @cached_property
    def _state(self) -> JudgedState:
        wall_ms = self._group.wall_ms
        has_losses = bool(self._txn.lost_ranges)

        def has_lost(key: bytes) -> bool:
            return has_losses and is_lost(self._txn, IDEMPOTENCY_NAMESPACE, key)

        # A record counts until its Purge. So a jump that has not settled makes no write unknown.
        purged_ms = 1_000 * max(self._txn.purged.expired_s, self._group.tail.purged_upto_s)
        settled_ms = max(wall_ms - self._group.unsettled_ms, min(purged_ms, wall_ms))
        self._records = RecordJudge(self._row, self._accept, has_lost, settled_ms)
        return JudgedState(
            first_account=self._txn.identity.account,
            epoch=self._epoch,
            clock_ms=wall_ms,
            system_row=partial(self._row, SYSTEM_NAMESPACE),
            write=self._write,
            write_again=self._write_again,
            accept_puts=self._accept_puts,
            could_fit=self._quotas.could_fit,
            records=self._records,
        )

    def _accept(self, put: Put) -> None:
        """Add a row of the leader's own, which needs no check."""
        keyed_row = self._row_of(put, self._version(0), self._group.wall_ms)
        self._rows[keyed_row[:2]] = keyed_row[2]
        self._add([keyed_row])

    def _accept_puts(self, puts: tuple[Put, ...], records: Sequence[Put]) -> bool:
        """Accept simple puts together, unless a rule could refuse only some of them."""
        namespace = puts[0].namespace
        key = system_rows.namespace_key(namespace)
        row = self._row(SYSTEM_NAMESPACE, key)
        if (
            not system_rows.shows_namespace(row)
            or _has_flags(key, row)
            or self._group.key_interval_ms
            or self._title_refusal(puts[:1])
            or not self._quotas.has_room_for(puts)
            or self._quotas.admit(puts, (namespace,), ())
        ):
            return False
        if records:
            self._add_atomic(zip(records, puts, strict=True))
        else:
            self._add_simple_puts(puts)
        return True

    def _add_atomic(self, writes: Iterable[Sequence[Put | Delete]]) -> None:
        """Add atomic writes that are accepted, and change no system row."""
        wall_ms = self._group.wall_ms
        rows: list[KeyedRow] = []
        for write in writes:
            version = self._version(len(rows) + len(write) - 1)
            for operation in write:
                namespace, key, row = keyed_row = self._row_of(operation, version, wall_ms)
                self._rows[namespace, key] = row
                rows.append(keyed_row)
        self._add(rows)

    def _write_again(
        self, first_commit_ms: int, write: AtomicWrite, record: RecordMaker | None
    ) -> Outcome:
        """Judge a write that an earlier epoch has lost. Its values expire when they did there.

        A value that has expired since still replaces its key, and the rest of the write counts.
        """
        group = self._group
        start_ms = min(first_commit_ms, group.lifetime_start_ms)
        # With an earlier expiry, the next Purge would reset all nodes and watchers that lag.
        earliest_s = max(1, (group.wall_ms - LEADER_SKEW_MS_MAX) // 1_000)
        dated = tuple(_dated(operation, start_ms, earliest_s) for operation in write)
        return self._write(dated, record, may_have_expired=True)

    def _write(
        self,
        operations: tuple[RowOperation, ...],
        record: RecordMaker | None,
        tokens: Tokens = (),
        *,
        may_have_expired: bool = False,
    ) -> Outcome:
        """Accept all operations of one write and its `record`, or none of them."""
        group = self._group
        if (refusal := self._title_refusal(operations)) is not None:
            return refusal
        if group.no_room is not None and not self._may_use_reserve(operations, tokens):
            return group.no_room
        if not group.key_interval_ms and all(
            fields[4:-1] == _SIMPLE_REST for fields in map(structs.astuple, operations)
        ):
            return self._write_simple_puts(cast("tuple[Put, ...]", operations), tokens)
        refusal = _shape_refusal(operations)
        for operation in operations:
            refusal = refusal or self._refusal(operation, may_have_expired=may_have_expired)
        sums: list[int] = []
        for index, operation in enumerate(() if refusal else operations):
            if type(operation) is Put and operation.is_increment:
                put = self._put_of_sum(operation)
                if isinstance(put, Outcome):
                    return put
                operations = (*operations[:index], put, *operations[index + 1 :])
                sums.append(int(put.value))
        namespaces = dict.fromkeys([operation.namespace for operation in operations])
        refusal = refusal or self._limit_refusal(operations, namespaces, tokens)
        if refusal is not None:
            return refusal
        if SYSTEM_NAMESPACE in namespaces:
            self._keep_sessions(operations)
        if record is not None:  # first, because an edge looks only at the last 256 positions
            self._add_atomic([(record(tuple(sums)), *cast("AtomicWrite", operations))])
            return Outcome(Ending.ACKED, version=self._last, sums=tuple(sums))
        rows: list[KeyedRow] = []
        greatest = VERSION_ZERO
        namespace, created = None, False  # the result of the last CreateNamespace
        for operation in operations:
            if isinstance(operation, CreateNamespace):
                current = self._holder_of(operation.account, operation.title)
                created = current is None
                namespace = operation.namespace if current is None else current[0]
                if current is not None:
                    greatest = max(greatest, current[1])
                    continue
            for step in (*self._displaced_by(operation), operation):
                greatest = self._version(len(operations) - 1 if is_atomic(step) else len(rows))
                rows.append(self._row_of(step, greatest, group.wall_ms))
                self._rows[rows[-1][:2]] = rows[-1][2]
                self._quotas.on_row(*rows[-1][:2])
        if rows:
            self._add(rows)
        return Outcome(
            Ending.ACKED, version=greatest, namespace=namespace, created=created, sums=tuple(sums)
        )

    def _keep_sessions(self, operations: tuple[Operation, ...]) -> None:
        for put in kept_sessions(self._state.system_row, operations):
            self._accept(put)

    def _title_refusal(self, operations: tuple[Operation, ...]) -> Outcome | None:
        """Check the titles again, which a node has looked up in a store that may be behind."""
        for operation in operations:
            if isinstance(operation, MAY_BE_BY_TITLE) and operation.by_title:
                key = system_rows.namespace_key(operation.namespace)
                if _format_title(key, self._row(SYSTEM_NAMESPACE, key)) != operation.by_title:
                    return title_changed(operation.by_title)
        return None

    def _put_of_sum(self, increment: Put) -> Put | Outcome:
        """Return the put that an increment amounts to, or a refusal. An absent key counts as 0."""
        amount = decode_counter(increment.value)
        if amount is None or increment.value != encode_amount(amount):
            return not_applied("bad_request", "the amount of an increment is invalid")
        row = self._row(increment.namespace, increment.key)
        put = increment
        key = increment.key.decode(errors="replace")
        count: int | None = 0
        if row is not None and _is_visible(row, self._group.wall_ms):
            count = decode_counter(row_body(row)) if is_value(row) else None
            put = structs.replace(put, expires_at=row_expires_at(row), expires_in=0)
        elif put.expires_in:
            expires_at = _expiry_of(put, self._group.lifetime_start_ms)
            put = structs.replace(put, expires_at=expires_at, expires_in=0)
        if count is None or abs(count + amount) > COUNTER_MAX:
            what = "value" if count is None else "new value"
            limits = f"a whole number from -{COUNTER_MAX} to {COUNTER_MAX}"
            return not_applied("not_a_counter", f"the {what} of {key!r} is not {limits}")
        return structs.replace(put, value=b"%d" % (count + amount), is_increment=False)

    def _limit_refusal(
        self, operations: tuple[Operation, ...], namespaces: dict[NamespaceId, None], tokens: Tokens
    ) -> Outcome | None:
        """Refuse a write that exceeds the number of members or of edges, or a quota.

        Also refuse one with an invalid flag.
        """
        for namespace in namespaces:
            key = system_rows.namespace_key(namespace)
            if _has_flags(key, self._row(SYSTEM_NAMESPACE, key) or b"") and (
                refusal := self._flag_refusal(operations, namespace)
            ):
                return refusal
        if SYSTEM_NAMESPACE in namespaces and self._admits_too_many(operations):
            return _TOO_MANY_MEMBERS
        if SYSTEM_NAMESPACE in namespaces and self._adds_too_many_edges(operations):
            return _TOO_MANY_EDGES
        return self._quotas.admit(operations, namespaces, tokens)

    def _flag_refusal(
        self, operations: tuple[Operation, ...], namespace: NamespaceId
    ) -> Outcome | None:
        puts = [
            operation
            for operation in operations
            if isinstance(operation, Put) and operation.namespace == namespace
        ]
        if (size := sum([checked_bytes(put.value) for put in puts])) > SMALL_FLAG_WRITE_BYTES:
            if self._flag_bytes + size > GROUP_FLAG_BYTES_MAX:
                advice = "retry, or write fewer at a time"
                return not_applied(
                    "overloaded", f"the leader has too many flags to check; {advice}"
                )
            self._flag_bytes += size
        for put in puts:
            is_elsewhere = put.is_chunked or put.is_object
            if why := why_not_a_flag(put.key, None if is_elsewhere else put.value):
                return refused("bad_flag", why)
        return None

    def _admits_too_many(self, operations: tuple[Operation, ...]) -> bool:
        """Return whether a write adds members, and there would be more than MEMBERS_MAX."""
        added = {
            admitted_node(operation.key)
            for operation in operations
            if is_system_put(operation, ADMITTED_PREFIX)
        }
        if not added:
            return False
        members = self._nodes_under(ADMITTED_PREFIX)
        removed = self._nodes_under(system_rows.REMOVED_PREFIX)
        return not added <= members and len((members | added) - removed) > MEMBERS_MAX

    def _adds_too_many_edges(self, operations: tuple[Operation, ...]) -> bool:
        """Return whether a write adds edges, and there would be more than EDGES_MAX."""
        keys = {operation.key for operation in operations if is_system_put(operation, EDGE_PREFIX)}
        rows = [self._row(SYSTEM_NAMESPACE, key) for key in keys]
        added = sum(row is None or not is_value(row) for row in rows)
        totals = self._txn.totals(SYSTEM_NAMESPACE) if added else None
        if totals is None or totals.live + len(self._rows) + added <= EDGES_MAX:
            return False  # counting takes long, so do it only near the limit
        return sum(map(is_value, self._system_rows(EDGE_PREFIX).values())) + added > EDGES_MAX

    def _nodes_under(self, prefix: bytes) -> set[NodeId | None]:
        rows = self._system_rows(prefix).items()
        return {system_rows.node_in_key(key, prefix) for key, row in rows if is_value(row)} - {None}

    def _system_rows(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the system rows under a prefix, with those of the tail and of this group."""
        rows = dict(system_rows_under(self._txn, prefix))
        for (owner, key), row in self._rows.items():
            if owner == SYSTEM_NAMESPACE and key.startswith(prefix):
                rows[key] = row
        return rows

    def _may_use_reserve(self, operations: tuple[Operation, ...], tokens: Tokens) -> bool:
        """Return whether a write is accepted although the disks are full.

        A delete of a missing key only adds a tombstone. A client could use up the reserve with such
        deletes, and then no token could be revoked. So at least half of the keys must exist.
        """
        prefixes = (system_rows.TOKEN_PREFIX, system_rows.ACCOUNT_PREFIX, ARCHIVE_KEY, BUCKET_KEY)
        puts = sum(is_system_put(operation, *prefixes) for operation in operations)
        deletes = sum(
            isinstance(operation, Delete) and operation.namespace == SYSTEM_NAMESPACE
            for operation in operations
        )
        if puts and puts + deletes == len(operations):
            return self._quotas.is_of_cluster(tokens)
        if not all(isinstance(operation, _NEEDS_NO_ROOM) for operation in operations):
            return False
        keys = [
            (operation.namespace, operation.key)
            for operation in operations
            if isinstance(operation, Delete) and operation.namespace != SYSTEM_NAMESPACE
        ]
        rows = filter(None, starmap(self._row, set(keys)))
        return 2 * sum(not is_tombstone(row) for row in rows) >= len(keys)

    def _write_simple_puts(self, puts: tuple[Put, ...], tokens: Tokens) -> Outcome:
        """Judge a write whose puts are refused only for a missing namespace, a quota or a flag.

        Gateways merge the puts of many clients into such writes, so this is the usual case.
        """
        namespaces = dict.fromkeys([put.namespace for put in puts])
        for namespace in namespaces:
            if not self._is_live(namespace):
                return _no_namespace(namespace)
        if (refusal := self._limit_refusal(puts, namespaces, tokens)) is not None:
            return refusal
        self._add_simple_puts(puts)
        for put in puts if SYSTEM_NAMESPACE in namespaces else ():
            self._quotas.on_row(put.namespace, put.key)
        return Outcome(Ending.ACKED, version=self._last)

    def _add_simple_puts(self, puts: tuple[Put, ...]) -> None:
        versions = with_stamps(self._version(0), range(self._stamp, self._stamp + len(puts)))
        rows = [
            (
                put.namespace,
                put.key,
                encode_plain_row(put.value, version)
                if put.metadata is None
                else encode_row(Kind.VALUE, put.value, put.metadata, 0, version),
            )
            for put, version in zip(puts, versions, strict=True)
        ]
        self._rows.update({(namespace, key): row for namespace, key, row in rows})
        self._add(rows)

    def _version(self, ahead: int) -> Version:
        """Return the next free position, or the one that is `ahead` stamps later."""
        stamp = Stamp(self._stamp + ahead)
        return make_version(self._group.term, stamp, self._epoch, self._nonce)

    def _add(self, rows: list[KeyedRow]) -> None:
        """Give the rows of one write the next positions, all in one entry."""
        size = sum([len(key) + len(row) + ROW_OVERHEAD_BYTES for _, key, row in rows])
        if self._entry_bytes + size > ENTRY_BYTES_MAX:
            self._end_entry()
        self._entry_rows += rows
        self._entry_bytes += size
        self._last = self._version(len(rows) - 1)
        self._stamp = Stamp(self._stamp + len(rows))

    def _end_entry(self) -> None:
        if rows := tuple(self._entry_rows):
            stamps = cast("Iterable[Stamp]", range(self._stamp - len(rows), self._stamp))
            positions = tuple(zip(stamps, range(len(rows)), strict=True))
            self._entries.append(LogEntry(self._after, self._last, positions, rows))
            self._after = self._last
            self._entry_rows = []
            self._entry_bytes = 0

    def _row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        row = self._rows.get((namespace, key))
        if row is not None or namespace != SYSTEM_NAMESPACE:
            return row or self._txn.row(namespace, key)
        read = self._system_rows_read  # most writes of a group need the same few
        if key not in read:
            read[key] = self._txn.row(namespace, key)
        return read[key]

    def _is_live(self, namespace: NamespaceId) -> bool:
        return namespace == SYSTEM_NAMESPACE or system_rows.shows_namespace(
            self._row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
        )

    def _is_hidden(self, namespace: NamespaceId) -> bool:
        row = self._row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
        # A Purge in the tail may remove the row, and with it all keys, before this write applies.
        purged_s = self._group.tail.purged_upto_s
        return system_rows.hides_namespace(row) and row_expires_at(row) > purged_s

    def _refusal(self, operation: RowOperation, *, may_have_expired: bool) -> Outcome | None:
        group = self._group
        match operation:
            case Put() | Delete():
                if not self._is_live(operation.namespace):
                    return _no_namespace(operation.namespace)
                if isinstance(operation, Put):
                    refusal = (
                        (None if may_have_expired else _expiry_refusal(operation, group))
                        or self._chunks_refusal(operation)
                        or self._object_refusal(operation)
                    )
                    if refusal is not None:
                        return refusal
                if reads_its_key(operation) and is_lost(
                    self._txn, operation.namespace, operation.key
                ):
                    return _ROW_LOST
                refusal = self._condition_refusal(operation, group.wall_ms)
                if refusal is None and group.key_interval_ms:
                    refusal = self._rate_refusal(operation, group)
                return refusal
            case DeleteNamespace(namespace=namespace):
                is_found = self._is_live(namespace) or (
                    not operation.is_undoable and self._is_hidden(namespace)
                )
                if namespace == SYSTEM_NAMESPACE or not is_found:
                    return _no_namespace(namespace)
                return _NOT_EMPTY if operation.if_empty and self._has_keys(namespace) else None
            case CreateNamespace(namespace=namespace, account=account, title=title):
                if self._holder_of(account, title) is not None:
                    return None
                if (refusal := self._quotas.namespace_refusal(account)) is not None:
                    return refusal
                row = self._row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
                if row is not None or namespace in RESERVED_NAMESPACES:
                    return refused(
                        "bad_request", f"the namespace id {namespace.hex()} was used before"
                    )
                return None
            case RenameNamespace():
                return self._rename_refusal(operation)
            case UndeleteNamespace():
                return self._undelete_refusal(operation)
            case _:
                assert_never(operation)

    def _has_keys(self, namespace: NamespaceId) -> bool:
        """Return whether a namespace has keys. Lost keys count, and expired ones until a Purge."""
        count = (self._txn.totals(namespace) or NO_TOTALS).live
        for (owner, key), row in self._rows.items():
            if owner == namespace:
                stored = self._txn.row(owner, key)
                count += (stored is None or is_tombstone(stored)) - is_tombstone(row)
        return count > 0 or any(lost.namespace == namespace for lost in self._txn.lost_ranges)

    def _rename_refusal(self, operation: RenameNamespace) -> Outcome | None:
        current = self._namespace(operation.namespace)
        if current is None or not self._is_live(operation.namespace):
            return _no_namespace(operation.namespace)
        holder = self._holder_of(current.account, operation.title)
        if holder is None or holder[0] == operation.namespace:
            return None
        return _title_taken(holder[0])

    def _undelete_refusal(self, operation: UndeleteNamespace) -> Outcome | None:
        namespace = operation.namespace
        current = self._namespace(operation.namespace)
        if current is None or not self._is_hidden(namespace):
            message = f"there is no deleted namespace {namespace.hex()}"
            return refused("namespace_not_found", message)
        if (holder := self._holder_of(current.account, operation.title)) is not None:
            return _title_taken(holder[0])
        refusal = self._quotas.namespace_refusal(current.account)
        return refusal or self._quotas.undelete_refusal(current.account, namespace)

    def _hidden_until_s(self, operation: DeleteNamespace) -> int:
        """Return until when a delete hides its namespace, or 0 if it removes it at once."""
        if not operation.is_undoable or self._namespace(operation.namespace) is None:
            return 0
        row = self._row(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY) or b""
        keep_s = system_rows.decode_settings(row_body(row)).keep_deleted_s
        return keep_s and _seconds_after(self._group.lifetime_start_ms, keep_s)

    def _displaced_by(self, operation: Operation) -> list[DeleteNamespace]:
        """Return the deletes of the oldest hidden namespaces that make room for a new one."""
        if not isinstance(operation, DeleteNamespace) or not self._hidden_until_s(operation):
            return []
        current = self._namespace(operation.namespace)
        assert current is not None, "only a valid namespace is hidden"
        stored = self._cache.table(self._txn).hidden.values()
        ahead = self._namespaces_ahead()
        owned = [
            record.namespace
            for record in stored
            if record.account == current.account and record.namespace not in ahead
        ]
        owned += [
            namespace
            for namespace, (record, row) in ahead.items()
            if record and record.account == current.account and system_rows.hides_namespace(row)
        ]
        if self._quotas.keeps_all(current.account, 1 + len(owned)):
            return []
        hidden = [operation.namespace, *sorted(owned, key=self._version_of, reverse=True)]
        kept = max(1, self._quotas.count_kept(current.account, hidden))
        return [DeleteNamespace(namespace) for namespace in hidden[kept:][:_DISPLACED_MAX]]

    def _chunks_refusal(self, operation: Put) -> Outcome | None:
        if not operation.is_chunked:
            return None
        if operation.namespace == SYSTEM_NAMESPACE:
            return not_applied("bad_request", "a value of the system namespace cannot be in chunks")
        states = map(self._txn.chunk_state, decode_chunk_list(operation.value).ids)
        missing = sum(state is None or not state.is_stored for state in states)
        if missing:
            return not_applied("bad_request", f"the leader lacks {missing} chunks of the write")
        return None

    def _object_refusal(self, operation: Put) -> Outcome | None:
        if not operation.is_object:
            return None
        namespace = self._namespace(operation.namespace)
        bucket = decode_bucket_row(self._row(SYSTEM_NAMESPACE, BUCKET_KEY))
        if namespace is None or bucket is None or not namespace.bucket_threshold:
            return NOT_IN_BUCKET
        stored = decode_object(operation.value)
        # A sweep may have found no row for an older object, and will remove it [B2].
        is_old = stored.epoch != self._epoch or object_uploaded_ms(stored.id) < bucket.cutoff_ms
        return _OLD_UPLOAD if is_old else None

    def _condition_refusal(self, operation: Put | Delete, wall_ms: int) -> Outcome | None:
        if operation.condition == Condition.ALWAYS:
            return None
        row = self._row(operation.namespace, operation.key)
        current = row_version(row) if row is not None and _is_visible(row, wall_ms) else None
        match operation.condition:
            case Condition.VERSION_IS:
                is_met = current is not None and current == operation.if_version
            case Condition.ABSENT:
                is_met = current is None
            case _:
                is_met = current is not None
        if is_met:
            return None
        key = "the key"
        if operation.is_atomic:
            key += f" {operation.key.decode(errors='replace')!r}"
        what = f"has version {current.hex()}" if current else "does not exist"
        return refused("precondition_failed", f"the condition is not met: {key} {what}", current)

    def _rate_refusal(self, operation: Put | Delete, group: WriteGroup) -> Outcome | None:
        """Refuse a write to a key that was written too recently.

        If the stamp of the stored row is ahead of the clock, the time of the last write is unknown,
        and the new write is accepted.
        """
        is_system = operation.namespace == SYSTEM_NAMESPACE
        row = None if is_system else self._row(operation.namespace, operation.key)
        if row is None:
            return None
        age_ms = group.wall_ms - version_ms(row_version(row))
        if not 0 <= age_ms < group.key_interval_ms:
            return None
        limit = f"the limit is one write in {group.key_interval_ms} ms"
        # The text has no age, because the caller may lack the right to read.
        return not_applied("too_many_writes", f"the key was written too recently; {limit}")

    def _row_of(self, operation: RowOperation, version: Version, wall_ms: int) -> KeyedRow:
        namespace = SYSTEM_NAMESPACE
        match operation:
            case Put():
                namespace, key = operation.namespace, operation.key
                kind = Kind.CHUNKED if operation.is_chunked else Kind.VALUE
                kind = Kind.OBJECT if operation.is_object else kind
                in_s = _seconds_after(self._group.lifetime_start_ms, operation.expires_in)
                expires_at = in_s if operation.expires_in else operation.expires_at
                row = encode_row(kind, operation.value, operation.metadata, expires_at, version)
            case Delete():
                namespace, key = operation.namespace, operation.key
                row = encode_row(Kind.TOMBSTONE, b"", None, 0, version)
            case DeleteNamespace():
                key = system_rows.namespace_key(operation.namespace)
                if until_s := self._hidden_until_s(operation):
                    text = row_body(self._row(namespace, key) or b"")
                    row = encode_row(Kind.VALUE, text, None, until_s, version)
                else:
                    row = encode_row(Kind.TOMBSTONE, b"", None, 0, version)
            case CreateNamespace():
                made = system_rows.StoredNamespace(
                    operation.namespace,
                    operation.account,
                    operation.title,
                    wall_ms,
                    operation.jurisdiction,
                    operation.mode,
                )
                key, text = system_rows.encode_namespace(made)
                row = encode_row(Kind.VALUE, text, None, 0, version)
            case RenameNamespace() | UndeleteNamespace():
                current = self._namespace(operation.namespace)
                assert current is not None, "it was checked, and no other operation ran since"
                key, text = system_rows.encode_namespace(
                    structs.replace(current, title=operation.title)
                )
                row = encode_row(Kind.VALUE, text, None, 0, version)
            case _:
                assert_never(operation)
        return namespace, key, row

    def _namespace(self, namespace: NamespaceId) -> system_rows.StoredNamespace | None:
        """Return a namespace, also a hidden one, if it exists and its system row is valid."""
        key = system_rows.namespace_key(namespace)
        return _decode_if_valid(key, self._row(SYSTEM_NAMESPACE, key) or b"")

    def _namespaces_ahead(
        self,
    ) -> dict[NamespaceId, tuple[system_rows.StoredNamespace | None, bytes]]:
        """Return the namespaces that the tail or this group has changed, with their rows."""
        return {
            namespace: (_decode_if_valid(key, row), row)
            for (owner, key), row in self._rows.items()
            if owner == SYSTEM_NAMESPACE and (namespace := system_rows.namespace_of_key(key))
        }

    def _version_of(self, namespace: NamespaceId) -> Version:
        return row_version(self._row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace)) or b"")

    def _holder_of(self, account: AccountId, title: str) -> tuple[NamespaceId, Version] | None:
        """Return the namespace that has a title, and the version of its row."""
        ahead = self._namespaces_ahead()
        for namespace, (record, row) in ahead.items():
            is_named = record is not None and (record.account, record.title) == (account, title)
            if is_named and system_rows.shows_namespace(row):
                return namespace, row_version(row)
        stored = self._cache.table(self._txn).titles.get((account, title))
        return None if stored is None or stored in ahead else (stored, self._version_of(stored))


def _must_be_alone(operation: Operation) -> bool:
    """Return whether an operation must be the only one of its write.

    All operations are checked before the first one takes effect. So the check would not notice
    that another operation of the same write takes the title, or deletes the namespace.
    """
    if isinstance(operation, DeleteNamespace):
        return operation.is_undoable
    return isinstance(operation, RenameNamespace | UndeleteNamespace)


def _shape_refusal(operations: tuple[Operation, ...]) -> Outcome | None:
    """Return a refusal if the operations may not be in one write, or else None."""
    if len(operations) > 1 and any(map(_must_be_alone, operations)):
        return not_applied(
            "bad_request",
            "a rename, an undoable delete or an undelete must be the only operation of its write",
        )
    keys = {
        operation.row_key
        for operation in operations
        if isinstance(operation, Put | Delete) and operation.is_atomic
    }
    if keys and (not len(keys) == len(operations) <= ATOMIC_OPERATIONS_MAX or is_large(operations)):
        return not_applied(
            "bad_request",
            f"an atomic write must have up to {ATOMIC_OPERATIONS_MAX} puts and deletes of "
            "different keys, and no value in chunks",
        )
    return None


def _no_namespace(namespace: NamespaceId) -> Outcome:
    return refused("namespace_not_found", f"there is no namespace {namespace.hex()}")


def _title_taken(holder: NamespaceId) -> Outcome:
    return refused("title_taken", f"the namespace {holder.hex()} of this account has this title")


def _seconds_after(wall_ms: int, seconds: int) -> int:
    """Return a later time in unix seconds. It is rounded up, so that no row expires early."""
    return -(-wall_ms // 1000) + seconds


def _expiry_of(put: Put, start_ms: int) -> int:
    """Return when a value expires whose lifetime starts at a time, or 0."""
    if not put.expires_in:
        return put.expires_at
    if put.is_increment:  # rounded up, each window of a busy counter would be a second too long
        return start_ms // 1000 + put.expires_in
    return _seconds_after(start_ms, put.expires_in)


def _dated(operation: Put | Delete, start_ms: int, earliest_s: int) -> Put | Delete:
    """Return an operation with the expiry for a start of its lifetime, if it has one."""
    if isinstance(operation, Put) and (expires_at := _expiry_of(operation, start_ms)):
        return structs.replace(operation, expires_at=max(expires_at, earliest_s), expires_in=0)
    return operation


@lru_cache(ACCESS_CACHED_MAX)
def _decode_if_valid(key: bytes, row: bytes) -> system_rows.StoredNamespace | None:
    """Return the namespace that a system row describes; None for a tombstone or an invalid row.

    Operators can write system rows directly, so a row may be invalid.
    """
    try:
        return system_rows.decode_namespace(key, row_body(row))
    except RemoteProtocolError:
        return None


@lru_cache(ACCESS_CACHED_MAX)
def _has_flags(key: bytes, row: bytes) -> bool:
    namespace = _decode_if_valid(key, row)
    return namespace is not None and namespace.has_flags


@lru_cache(ACCESS_CACHED_MAX)
def _is_matched(patterns: frozenset[str], key: bytes, row: bytes, first: AccountId) -> bool:
    namespace = _decode_if_valid(key, row)
    return namespace is not None and matches(patterns, namespace, first)


@lru_cache(ACCESS_CACHED_MAX)
def _format_title(key: bytes, row: bytes | None) -> str:
    """Return the title in the system row of a namespace, or "" if clients find it deleted."""
    namespace = _decode_if_valid(key, row) if system_rows.shows_namespace(row) else None
    return "" if namespace is None else namespace.title


def _expiry_refusal(operation: Put, group: WriteGroup) -> Outcome | None:
    """Return a refusal if the value would expire before its lifetime starts, or else None."""
    start_s = group.lifetime_start_ms // 1000
    if operation.expires_in or not 0 < operation.expires_at <= start_s:
        return None
    times = f"{operation.expires_at}, but the time is {start_s} already"
    if group.coming_jump_ms:
        times += f": the leader's clock has jumped ahead by {round(group.coming_jump_ms / 1000)} s"
    return not_applied("bad_expiry", f"the value would expire at {times}")


def _is_visible(row: bytes, wall_ms: int) -> bool:
    """Return whether a reader would see the row at this time."""
    expires_at = row_expires_at(row)
    return not is_tombstone(row) and (expires_at == 0 or expires_at * 1000 > wall_ms)
