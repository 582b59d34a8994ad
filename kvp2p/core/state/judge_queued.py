"""Judges a batch of queued writes from the outbox of an edge, at the leader.

An edge resends a batch until it gets a receipt, but each write must be applied at most once. So the
leader deduplicates, as with the client sessions of Raft. Each write has a session and a sequence
number, and a system row has the progress of each session (`data/outbox_sessions.py`). Only writes
beyond that progress are judged, in their order, by `judge.py`. The new progress is in the same log
entry as the writes, so both are committed or neither [O2].

A final refusal is recorded in that row, and the batch goes on. A temporary one, such as a full
disk, ends the batch, and the edge sends the rest again later.

Keeps true
* The edge stores no token, because that could be stolen, or expire during an outage. So the leader
  checks the key of the edge and the rights of its site instead [E6].
* A write that is sent again, because a new epoch has lost it, keeps the expiries of its first
  commit [O5].
* The sessions of a removed edge are kept for a time, so that its outbox can still be imported.

In and out: a write that begins with an `OutboxHead` in, one outcome out.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import groupby
from typing import Final, NamedTuple, cast

from msgspec import structs

from kvp2p.core.data.edges import (
    EDGE_PREFIX,
    EdgeRow,
    decode_row_value,
    edge_key,
    removed_sessions_key,
    sessions_key,
)
from kvp2p.core.data.operations import (
    Delete,
    Ending,
    IdempotencyKey,
    Operation,
    OutboxHead,
    OutboxHeadV3,
    Outcome,
    Put,
    first_commits_ms,
    idempotency_keys,
    not_applied,
    queued_writes,
    reads_its_key,
)
from kvp2p.core.data.outbox_sessions import OpenSession, SessionsRow, sessions_in
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.sites import (
    NO_RIGHTS,
    WOULD_REVEAL,
    Rights,
    SiteRow,
    outside_prefixes,
    site_key,
)
from kvp2p.core.data.system_rows import (
    StoredNamespace,
    decode_value,
    encode_value,
    hides_namespace,
    namespace_key,
)
from kvp2p.core.data.unknown_fields import needs_upgrade
from kvp2p.core.flags import checked_bytes
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, EpochId, NamespaceId
from kvp2p.core.limits import ACCESS_CACHED_MAX, GROUP_FLAG_BYTES_MAX, OUTBOX_REMOVED_S
from kvp2p.core.state.judge_idempotent import AtomicWrite, RecordJudge, RecordMaker, Ruling

_NO_EDGE: Final = not_applied("edge_not_found", "the edge was removed or replaced")
# It does not say whether the namespace exists.
_NOT_GRANTED: Final = not_applied(
    "member_required",
    "the site of this edge may not queue writes for this namespace, or the namespace was renamed "
    "or deleted; see `kvp2p site grant --queue`",
)
_WOULD_REVEAL: Final = not_applied("member_required", WOULD_REVEAL)
_MAY_BE_UNDELETED: Final = not_applied(
    "namespace_not_found",
    "the namespace is deleted, and can still be undeleted. `kvp2p namespace undelete` lets the "
    "queued writes pass, and `kvp2p namespace delete --forever` rejects them",
)
OTHER_EPOCH: Final = not_applied("unavailable", "the cluster has begun another epoch")
_TEMPORARY: Final = frozenset({"unavailable", "too_many_writes", "disk_full"})
# The options of a queued put without expiry, condition and increment.
_SIMPLE_REST: Final = structs.astuple(Put(SYSTEM_NAMESPACE, b"", b"", is_atomic=True))[4:-1]


class JudgedState(NamedTuple):
    """The state after the earlier writes of a group. `write` judges a write, and changes it.

    `accept_puts` is faster for simple puts with one namespace and title. It accepts each as a write
    of its own, with its record if they have records. Or it changes nothing, and returns False.
    `write_again` is `write` for a write that an earlier epoch has committed at a time.
    `could_fit` is that of `QuotaJudge`.
    """

    first_account: AccountId
    epoch: EpochId
    clock_ms: int
    system_row: Callable[[bytes], bytes | None]
    write: Callable[[AtomicWrite, RecordMaker | None], Outcome]
    write_again: Callable[[int, AtomicWrite, RecordMaker | None], Outcome]
    accept_puts: Callable[[tuple[Put, ...], Sequence[Put]], bool]
    could_fit: Callable[[AtomicWrite], bool]
    records: RecordJudge


class _QueuedWrite(NamedTuple):
    write: AtomicWrite
    key: IdempotencyKey
    first_commit_ms: int


def judge_queued(state: JudgedState, head: OutboxHead, batch: tuple[Operation, ...]) -> Outcome:
    """Judge the new writes of a batch in order, until one has to wait.

    The `sums` of the outcome are the progress of the session before and after them.
    """
    if isinstance(head, OutboxHeadV3) and head.epoch != state.epoch:
        return OTHER_EPOCH
    edge = decode_row_value(state.system_row(edge_key(head.edge)), EdgeRow)
    if edge is not None and edge.public_key == head.public_key:
        site_name, row = (
            edge.site,
            sessions_in(state.system_row(sessions_key(head.edge)), head.public_key),
        )
    elif (removed := _removed_sessions(state, head)) is not None:
        edge, site_name, row = None, removed.site, removed
    else:
        return _NO_EDGE
    site = decode_row_value(state.system_row(site_key(site_name)), SiteRow)
    for record in filter(None, (edge, site)):
        if record.critical_fields:
            return not_applied("upgrade_required", needs_upgrade("this edge or its site", record))
    before = after = 0
    if (progress := row.progress_of(head.session)) is not None:
        session = OpenSession(row, progress, head.first)
        before = session.upto
        if edge is not None and before >= head.first + len(head.lengths) - 1:
            # The row stays as it is, so that its version still dates these writes [O5].
            version = row_version(state.system_row(sessions_key(head.edge)) or b"")
            return Outcome(Ending.ACKED, version=version, sums=(before, before))
        parts = queued_writes(head, batch), idempotency_keys(head), first_commits_ms(head)
        writes = [*map(_QueuedWrite, *parts, strict=True)]
        rights = NO_RIGHTS if site is None else site.rights
        obstacle = _SiteJudge(state, site_name, rights).judge_in_order(
            session, writes[before + 1 - head.first :]
        )
        if obstacle is not None and session.upto < head.first:
            return obstacle
        row, after = session.row(), session.upto
    outcome = state.write((_sessions_put(head.edge, row),), None)
    assert outcome.ending is Ending.ACKED, "no rule refuses this row"
    return structs.replace(outcome, sums=(before, after))


def _sessions_put(name: str, row: SessionsRow) -> Put:
    if not row.site:
        return Put(SYSTEM_NAMESPACE, sessions_key(name), encode_value(row))
    key = removed_sessions_key(name, row.public_key)
    # A removed edge may hear its neighbours for a little longer, and count that as a contact.
    return Put(SYSTEM_NAMESPACE, key, encode_value(row), expires_in=OUTBOX_REMOVED_S + 86_400)


def _removed_sessions(state: JudgedState, head: OutboxHead) -> SessionsRow | None:
    """Return the sessions for the import from an edge that the cluster lacks, if it knows them."""
    imported = head.imported if isinstance(head, OutboxHeadV3) else None
    if imported is None:
        return None
    stored = state.system_row(removed_sessions_key(head.edge, head.public_key))
    if (row := decode_row_value(stored, SessionsRow)) is not None:
        return row
    # A removal since the last contact would have left a row. So this log never had the edge.
    is_recent = state.clock_ms < imported.contact_ms + 1_000 * OUTBOX_REMOVED_S
    return SessionsRow(head.public_key, site=imported.site) if imported.site and is_recent else None


def kept_sessions(
    system_row: Callable[[bytes], bytes | None], operations: Iterable[Operation]
) -> Iterator[Put]:
    """Yield the rows that keep the sessions of the edges that a write removes or replaces."""
    for operation in operations:
        if not isinstance(operation, Put | Delete) or operation.namespace != SYSTEM_NAMESPACE:
            continue
        is_edge = operation.key.startswith(EDGE_PREFIX)
        edge = decode_row_value(system_row(operation.key), EdgeRow) if is_edge else None
        new = decode_value(operation.value, EdgeRow) if isinstance(operation, Put) else None
        if edge is None or (new is not None and new.public_key == edge.public_key):
            continue
        name = operation.key.removeprefix(EDGE_PREFIX).decode(errors="replace")
        row = sessions_in(system_row(sessions_key(name)), edge.public_key)
        site = decode_row_value(system_row(site_key(edge.site)), SiteRow)
        if row.sessions or (site is not None and site.rights.queue):
            yield _sessions_put(name, structs.replace(row, site=edge.site))


class _SiteJudge(NamedTuple):
    state: JudgedState
    site: str
    rights: Rights

    def judge_in_order(self, session: OpenSession, writes: list[_QueuedWrite]) -> Outcome | None:
        """Return the refusal of the first write that has to wait, if any."""
        state = self.state
        namespaces = {write[0].namespace for write, _, _ in writes}
        rows = {namespace: state.system_row(namespace_key(namespace)) for namespace in namespaces}
        for target, (*run,) in groupby(writes, _target_of_simple_put):
            if target and self._accept_run(run, rows[target[0]]):
                session.add_applied(len(run))
                continue
            for write, key, first_commit_ms in run:
                row = rows[write[0].namespace]
                refusal = self._refusal(write, row)
                attempt = partial(self._attempt, write, first_commit_ms, row, refusal)
                if key.text:
                    outcome, has_to_wait = state.records.judge(
                        write, self._own(key), attempt, is_permitted=refusal is None
                    )
                else:
                    outcome, has_to_wait = attempt(None)
                if outcome.ending is Ending.ACKED:
                    session.add_applied()
                elif has_to_wait or not session.add_refusal(outcome):
                    return outcome
        return None

    def _own(self, key: IdempotencyKey) -> IdempotencyKey:
        return structs.replace(key, is_queued=True, site=self.site, may_be_queued=False)

    def _accept_run(self, run: list[_QueuedWrite], namespace_row: bytes | None) -> bool:
        """Accept simple puts together, or change nothing. All have idempotency keys, or none."""
        state = self.state
        puts = cast("tuple[Put, ...]", tuple([put for (put,), _, _ in run]))
        if self._refusal(puts, namespace_row) is not None:
            return False
        keys = [self._own(key) for _, key, _ in run if key.text]
        if keys:
            return state.records.accept_puts(puts, keys, state.accept_puts)
        return state.accept_puts(puts, ())

    def _refusal(self, write: AtomicWrite, namespace_row: bytes | None) -> Outcome | None:
        refusal = site_refusal(write, namespace_row, self.rights, self.state.first_account)
        return refusal and structs.replace(refusal, code="forbidden")

    def _attempt(
        self,
        write: AtomicWrite,
        first_commit_ms: int,
        namespace_row: bytes | None,
        refusal: Outcome | None,
        record: RecordMaker | None,
    ) -> Ruling:
        if refusal is not None:
            return Ruling(refusal)
        if hides_namespace(namespace_row):
            return Ruling(_MAY_BE_UNDELETED, has_to_wait=True)
        state = self.state
        if first_commit_ms:
            state = state._replace(write=partial(state.write_again, first_commit_ms))
        return attempt_write(state, write, record)


def attempt_write(state: JudgedState, write: AtomicWrite, record: RecordMaker | None) -> Ruling:
    """Judge a queued write. It has to wait if its refusal ends by itself, or with free space."""
    outcome = state.write(write, record)
    if outcome.code == "overloaded":  # unless the flags of this write alone are too many
        size = sum(checked_bytes(put.value) for put in write if isinstance(put, Put))
        return Ruling(outcome, size <= GROUP_FLAG_BYTES_MAX)
    if outcome.code == "quota_exceeded":
        return Ruling(outcome, state.could_fit(write))
    return Ruling(outcome, outcome.code in _TEMPORARY)


def is_simple_put(write: AtomicWrite) -> bool:
    """Return whether an atomic write is one put without expiry, condition and increment."""
    return len(write) == 1 and structs.astuple(write[0])[4:-1] == _SIMPLE_REST


def _target_of_simple_put(queued: _QueuedWrite) -> tuple[NamespaceId, str, bool] | None:
    """Return the namespace and the title of a simple put, and whether it has an idempotency key."""
    write, key, _ = queued
    return (write[0].namespace, write[0].by_title, bool(key.text)) if is_simple_put(write) else None


def site_refusal(
    write: tuple[Put | Delete, ...], namespace_row: bytes | None, rights: Rights, first: AccountId
) -> Outcome | None:
    """Return why a site may not queue a write, or None. `first` is the first account.

    A hidden namespace has the rights that it would have after an undelete.
    """
    may_queue, holds, prefixes = _rights_to(write[0].namespace, namespace_row, rights, first)
    if not may_queue:
        return _NOT_GRANTED
    if reason := outside_prefixes((operation.key for operation in write), prefixes):
        return not_applied("forbidden", reason)
    return _WOULD_REVEAL if not holds and any(map(reads_its_key, write)) else None


@lru_cache(ACCESS_CACHED_MAX)
def _rights_to(
    namespace: NamespaceId, row: bytes | None, rights: Rights, first: AccountId
) -> tuple[bool, bool, tuple[bytes, ...]]:
    """Return whether a site may queue writes for a namespace, whether it holds it, and prefixes."""
    value = row_body(row) if row is not None and is_value(row) else b""
    stored = decode_value(value, StoredNamespace, namespace)
    if stored is None or stored.critical_fields:
        return False, False, ()
    prefixes = rights.prefixes_in(stored, first)
    return rights.may_queue(stored, first), rights.holds(stored, first), prefixes
