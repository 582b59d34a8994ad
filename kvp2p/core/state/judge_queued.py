"""Judges a batch of queued writes at the leader.

Decides: which writes of a batch are new, whether the site may write them, and which refusals are
final.
Keeps true
* O2: a write is judged only if its number follows the progress of its session. The new progress is
  in the same log entry as the writes.
* E6: the leader checks the key of the edge and the rights of its site, and no token.
In and out: a write that begins with an `OutboxHead` in, one outcome out. `state/judge.py` judges
each queued write like any other.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from itertools import groupby
from typing import Final, NamedTuple, cast

from msgspec import structs

from kvp2p.core.data.edges import EdgeRow, decode_row_value, edge_key, sessions_key
from kvp2p.core.data.flags import checked_bytes
from kvp2p.core.data.operations import (
    Delete,
    Ending,
    Operation,
    OutboxHead,
    Outcome,
    Put,
    not_applied,
    queued_writes,
    reads_its_key,
)
from kvp2p.core.data.outbox_sessions import OpenSession, sessions_in
from kvp2p.core.data.row import row_body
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
    namespace_key,
    shows_namespace,
)
from kvp2p.core.data.unknown_fields import needs_upgrade
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.limits import ACCESS_CACHED_MAX, GROUP_FLAG_BYTES_MAX

_NO_EDGE: Final = not_applied("edge_not_found", "the edge was removed or replaced")
# It does not say whether the namespace exists.
_NOT_GRANTED: Final = not_applied(
    "member_required",
    "the site of this edge may not queue writes for this namespace, or the namespace was renamed "
    "or deleted; see `kvp2p site grant --queue`",
)
_WOULD_REVEAL: Final = not_applied("member_required", WOULD_REVEAL)
# The options of a queued put without expiry, condition and increment.
_SIMPLE_REST: Final = structs.astuple(Put(SYSTEM_NAMESPACE, b"", b"", is_atomic=True))[4:-1]


class JudgedState(NamedTuple):
    """The state after the earlier writes of a group. `write` judges a write, and changes it.

    `accept_puts` is faster for simple puts with one namespace and title. It accepts each as a write
    of its own, or changes nothing and returns False.
    """

    first_account: AccountId
    system_row: Callable[[bytes], bytes | None]
    write: Callable[[tuple[Put | Delete, ...]], Outcome]
    accept_puts: Callable[[tuple[Put, ...]], bool]


def judge_queued(state: JudgedState, head: OutboxHead, batch: tuple[Operation, ...]) -> Outcome:
    """Judge the new writes of a batch in order, until one has to wait.

    The `sums` of the outcome are the progress of the session before and after them.
    """
    edge = decode_row_value(state.system_row(edge_key(head.edge)), EdgeRow)
    if edge is None or edge.public_key != head.public_key:
        return _NO_EDGE
    site = decode_row_value(state.system_row(site_key(edge.site)), SiteRow)
    for record in filter(None, (edge, site)):
        if record.critical_fields:
            return not_applied("upgrade_required", needs_upgrade("this edge or its site", record))
    rights = NO_RIGHTS if site is None else site.rights
    row = sessions_in(state.system_row(sessions_key(head.edge)), head.public_key)
    before = after = 0
    if (progress := row.progress_of(head.session)) is not None:
        session = OpenSession(row, progress, head.first)
        before = session.upto
        new_writes = queued_writes(head, batch)[before + 1 - head.first :]
        obstacle = _judge_in_order(state, rights, session, new_writes)
        if obstacle is not None and session.upto < head.first:
            return obstacle
        row, after = session.row(), session.upto
    # Write the row even if it is unchanged. The answer then waits as it does for any write.
    outcome = state.write((Put(SYSTEM_NAMESPACE, sessions_key(head.edge), encode_value(row)),))
    assert outcome.ending is Ending.ACKED, "no rule refuses this row"
    return structs.replace(outcome, sums=(before, after))


def _judge_in_order(
    state: JudgedState, rights: Rights, session: OpenSession, writes: list[tuple[Put | Delete, ...]]
) -> Outcome | None:
    """Return the refusal of the first write that has to wait, if any."""
    namespaces = {write[0].namespace for write in writes}
    rows = {namespace: state.system_row(namespace_key(namespace)) for namespace in namespaces}

    def refusal_of(write: tuple[Put | Delete, ...]) -> Outcome | None:
        refusal = site_refusal(write, rows[write[0].namespace], rights, state.first_account)
        return refusal and structs.replace(refusal, code="forbidden")

    for target, (*run,) in groupby(writes, _target_of_simple_put):
        if target:
            puts = cast("tuple[Put, ...]", tuple(put for (put,) in run))
            if refusal_of(puts) is None and state.accept_puts(puts):
                session.add_applied(len(puts))
                continue
        for write in run:
            outcome = refusal_of(write) or state.write(write)
            if outcome.ending is Ending.ACKED:
                session.add_applied()
            elif _is_temporary(outcome, write) or not session.add_refusal(outcome):
                return outcome
    return None


def _target_of_simple_put(write: tuple[Put | Delete, ...]) -> tuple[NamespaceId, str] | None:
    """Return the namespace and the title of a write that is one simple put, or else None."""
    first = write[0]
    is_simple = len(write) == 1 and structs.astuple(first)[4:-1] == _SIMPLE_REST
    return (first.namespace, first.by_title) if is_simple else None


def _is_temporary(refusal: Outcome, write: tuple[Put | Delete, ...]) -> bool:
    """Return whether the reason for a refusal ends by itself."""
    if refusal.code == "overloaded":  # unless the flags of this write alone are too many
        size = sum(checked_bytes(put.value) for put in write if isinstance(put, Put))
        return size <= GROUP_FLAG_BYTES_MAX
    return refusal.code in {"unavailable", "too_many_writes"}


def site_refusal(
    write: tuple[Put | Delete, ...], namespace_row: bytes | None, rights: Rights, first: AccountId
) -> Outcome | None:
    """Return the edge's refusal to queue a write, or None. `first` is the first account."""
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
    value = row_body(row) if shows_namespace(row) else b""
    stored = decode_value(value, StoredNamespace, namespace)
    if stored is None or stored.critical_fields:
        return False, False, ()
    prefixes = rights.prefixes_in(stored, first)
    return rights.may_queue(stored, first), rights.holds(stored, first), prefixes
