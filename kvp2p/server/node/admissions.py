"""Admits new members and edges that have the secret of a join token.

Decides: whether a join token may be used now, and what the new machine learns.
Keeps true:
* A token admits no more machines than it has uses. The write that admits a machine also counts the
  use, on the condition that the token's row has not changed. So a refused machine uses nothing.
* Only a token for members yields the cluster's key. An edge learns nothing that is secret.
* An edge may repeat its request, for example because the answer was lost. That is no further use.
  A member may not: the token is the only secret in its request, and may have leaked since.
* A new edge replaces an old one only if it asks for that, with a join token of the same site. The
  same write revokes the old key. So a token gives no name in another site, and an edge's key none.
* If the old edge may have queued writes, a new one that `asks_first` gets a warning instead.
In and out: requests from the mesh port in; writes to the leader, and the fields of a welcome out.
"""

import random
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
import trio
from msgspec import structs

from kvp2p.core.data.admission import (
    AUTHORITY_KEY,
    JoinTerms,
    admission,
    admitted_key,
    decode_authority,
    join_token_id,
    join_token_key,
    join_token_use,
)
from kvp2p.core.data.edges import (
    SIGNING_KEY,
    Address,
    EdgeRow,
    Enrolment,
    SigningRow,
    decode_row_value,
    edge_change,
    edge_key,
    edge_put,
)
from kvp2p.core.data.operations import Delete, Ending, Operation, Outcome, Put, Tokens, refused
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.sites import SiteRow, site_key
from kvp2p.core.data.system_rows import decode_token, encode_value, token_key
from kvp2p.core.data.unknown_fields import require_supported
from kvp2p.core.edges.connection import SILENT_MS
from kvp2p.core.edges.contacts import ContactPage, ContactQuery, LastReport, newest_reports
from kvp2p.core.edges.publisher.reports import signer_of
from kvp2p.core.errors import JoinUnconfirmed, RemoteProtocolError, RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.limits import UNAUTHENTICATED_LINKS_MAX
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import removed_members_of
from kvp2p.net.addresses import plain_address
from kvp2p.net.clocks import WallClock
from kvp2p.net.joining import fingerprint_of
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.runtime.audit.audit_log import JOIN_EDGE, JOIN_MEMBER, OUTCOMES, AuditLog
from kvp2p.runtime.config import SOCKET_FILE
from kvp2p.runtime.ipc.member_documents import fetch_document
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.token_limits import is_allowed
from kvp2p.schema.admin_documents import EdgeInfo
from kvp2p.schema.outbox_documents import OutboxSummary
from kvp2p.schema.status.edges import outbox_warning
from kvp2p.store.lmdb_store import LmdbStore

# A member begins no write later than this after a request. With the write's deadline, its answer
# arrives within JOIN_SECONDS.
_WAIT_SECONDS: Final = 8.0
# Each waiting join holds a place for handshakes. So further joins are refused, and retry later.
_WAITING_MAX: Final = UNAUTHENTICATED_LINKS_MAX // 2
# The pause after a conflict with another member's write: about the time of one write.
_JITTER_SECONDS: Final = 0.05
_REPORTS_SECONDS: Final = 2.0  # of _WAIT_SECONDS, to find the report of a replaced edge; guess
_CREATE: Final = "Create a new join token with `kvp2p join-token create`"
_EXPIRED: Final = refused("unauthorized", f"the join token has expired. {_CREATE}")
_PARENT_ENDED: Final = (
    f"the token that created the join token is revoked, or has expired. {_CREATE}"
)
_BUSY: Final = refused("overloaded", "too many machines join at once")
_FINAL_CODES: Final = frozenset(
    {
        "unauthorized",
        "address_not_allowed",
        "bad_request",
        "member_limit",
        "edge_limit",
        "upgrade_required",
    }
)

_Writes = tuple[Put | Delete, ...]
Submit = Callable[[tuple[Operation, ...], Tokens], Awaitable[Outcome]]
# Returns the writes that admit the new machine: none if it is admitted. Raises RequestError.
_Admission = Callable[[ReadTransaction, JoinTerms, Provenance], _Writes]
# Runs before the write, and only for a request with a valid token.
_Preparation = Callable[[], Awaitable[None]] | None

log = structlog.get_logger("kvp2p.admissions")


class Admissions:
    """Uses join tokens. Its methods raise RequestError if the machine is not admitted."""

    def __init__(self, store: LmdbStore, clock: WallClock, audit: AuditLog, submit: Submit) -> None:
        self._store = store
        self._clock = clock
        self._audit = audit
        self._submit = submit
        self._warnings = RateLimitedLog()  # any machine can send join requests
        self._one_at_a_time = trio.Lock()  # of several uses of a token at once, only one succeeds

    async def admit_member(
        self, secret: bytes, node: NodeId, public_key: bytes, remote: str
    ) -> None:
        """Admit a new member."""

        def row(txn: ReadTransaction, terms: JoinTerms, provenance: Provenance) -> _Writes:
            if terms.edge is not None:
                raise RequestError("unauthorized", "the join token admits only edges")
            if txn.row(SYSTEM_NAMESPACE, admitted_key(node)) is not None:
                raise RequestError("bad_request", "the cluster has a node with this id already")
            return (admission(node, public_key, no_vote=terms.no_vote, provenance=provenance),)

        await self._admit(secret, row, remote, node.hex(), is_edge=False)
        log.info("node_admitted", node_id=node.hex(), remote=remote)

    async def admit_edge(
        self, secret: bytes, edge: EdgeRequest, remote: str
    ) -> tuple[bytes, OutboxReport]:
        """Admit a new edge. Return its `Enrolment` in JSON, and the outbox of a replaced edge."""
        left = OutboxReport()

        async def find_outbox() -> None:  # the members drop the report at the write
            nonlocal left
            report = await self._last_report(edge.name)
            left = left if report is None else report.outbox
            if edge.asks_first and (warning := self._outbox_warning(edge.name, report)):
                raise JoinUnconfirmed(warning)

        def row(txn: ReadTransaction, terms: JoinTerms, provenance: Provenance) -> _Writes:
            if terms.edge is None:
                raise RequestError("unauthorized", "the join token admits only members")
            generation = _enrolment(txn).key.generation  # it must not fail after the write
            return _edge_admission(
                txn, edge, terms.edge.row(edge.public_key, generation, provenance)
            )

        await self._admit(secret, row, remote, edge.name, is_edge=True, prepare=find_outbox)
        log.info("edge_admitted", edge=edge.name, remote=remote)
        if left.waiting or left.failed:
            log.warning("outbox_left", edge=edge.name, waiting=left.waiting, failed=left.failed)
        with self._store.read() as txn:
            return encode_value(_enrolment(txn)), left

    def _outbox_warning(self, name: str, report: LastReport | None) -> str:
        """Return what the replacement of an edge may leave behind, or ""."""
        with self._store.read() as txn:
            known = decode_row_value(txn.row(SYSTEM_NAMESPACE, edge_key(name)), EdgeRow)
            if known is None:
                return ""
            site = decode_row_value(txn.row(SYSTEM_NAMESPACE, site_key(known.site)), SiteRow)
        edge = EdgeInfo(name=name, site=known.site, forget_after_s=0, state="")
        edge.may_queue = edge.is_outbox_unknown = bool(site and site.rights.queue)
        if report is not None:
            edge.silent_ms = report.silent_ms(self._clock.now_ms())
            edge.is_outbox_unknown &= edge.silent_ms > SILENT_MS
            edge.outbox = OutboxSummary(**structs.asdict(report.outbox))
        return outbox_warning(edge)

    async def _last_report(self, name: str) -> LastReport | None:
        """Return the last report of an edge. Any member may have it."""
        with self._store.read() as txn:
            known = decode_row_value(txn.row(SYSTEM_NAMESPACE, edge_key(name)), EdgeRow)
            members = txn.members
        if known is None:
            return None
        node, signer = NodeClient(SOCKET_FILE, "admissions"), signer_of(known.public_key)
        reports: list[LastReport] = []

        async def ask(member: NodeId) -> None:
            query = ContactQuery()
            while page := await fetch_document(node, member, query.name(), ContactPage):
                reports.extend(report for report in page.reports if report.signer == signer)
                if not page.has_more:
                    return
                query = ContactQuery(page.started_ns, page.upto)

        async with trio.open_nursery() as connected:
            await connected.start(node.run)
            async with trio.open_nursery() as asking:
                asking.cancel_scope.relative_deadline = _REPORTS_SECONDS
                for member in members:
                    asking.start_soon(ask, member.node)
            connected.cancel_scope.cancel()
        return newest_reports(reports).get(name)

    async def _admit(
        self,
        secret: bytes,
        row: _Admission,
        remote: str,
        subject: str,
        *,
        is_edge: bool,
        prepare: _Preparation = None,
    ) -> None:
        self._audit.require_room()
        address = plain_address((remote.rpartition(":")[0].strip("[]"),))
        operation = JOIN_EDGE if is_edge else JOIN_MEMBER

        def record(ending: Ending) -> None:
            self._audit.record(operation, OUTCOMES[ending], address=address, subject=subject)

        try:
            outcome = await self._use_token(join_token_key(secret), row, address, record, prepare)
        except RequestError as error:
            outcome = refused(error.code, error.message)
        if outcome is _BUSY:
            raise RequestError("unavailable", outcome.message)
        record(outcome.ending)
        if outcome.ending is Ending.ACKED:
            return
        self._warnings.warn("join_refused", outcome.code, node=subject, remote=remote)
        if outcome.code in _FINAL_CODES:
            raise RequestError(outcome.code, outcome.message)
        is_unknown = outcome.ending is Ending.UNKNOWN  # then a member must not ask again
        raise RequestError("outcome_unknown" if is_unknown else "unavailable", outcome.message)

    async def _use_token(
        self,
        key: bytes,
        row: _Admission,
        address: str,
        record: Callable[[Ending], None],
        prepare: _Preparation,
    ) -> Outcome:
        deadline = trio.current_time() + _WAIT_SECONDS
        outcome = await self._submit((), ())  # this node may lack the token, or its parent
        if outcome.ending is not Ending.ACKED or self._write(key, row, address) is None:
            return outcome
        if prepare is not None:
            await prepare()
        if self._one_at_a_time.statistics().tasks_waiting >= _WAITING_MAX:
            return _BUSY
        with trio.move_on_at(deadline) as waiting:  # only valid requests wait here
            await self._one_at_a_time.acquire()
        if waiting.cancelled_caught:
            return _BUSY
        try:
            outcome = await self._write_until_no_conflict(key, row, address, deadline)
        except trio.Cancelled:  # the connection has lost its place, but the write may go on
            record(Ending.UNKNOWN)
            raise
        finally:
            self._one_at_a_time.release()
        return _EXPIRED if outcome.code == "bad_expiry" else outcome

    async def _write_until_no_conflict(
        self, key: bytes, row: _Admission, address: str, deadline: float
    ) -> Outcome:
        while trio.current_time() < deadline:
            write = self._write(key, row, address)
            outcome = await self._submit(*write or ((), ()))
            if outcome.code != "precondition_failed":
                return outcome
            await trio.sleep(random.uniform(0, _JITTER_SECONDS))
        return _BUSY

    def _write(
        self, key: bytes, row: _Admission, address: str
    ) -> tuple[tuple[Operation, ...], Tokens] | None:
        """Return the write that admits a machine, or None if it is admitted already."""
        with self._store.read() as txn:
            stored = txn.row(SYSTEM_NAMESPACE, key)
            terms = decode_row_value(stored, JoinTerms)
            if stored is None or terms is None:
                why = "unknown: it has expired, was revoked, or is damaged"
                why = why if stored is None or is_value(stored) else "revoked"
                raise RequestError("unauthorized", f"the join token is {why}. {_CREATE}")
            require_supported(terms, "the join token")
            lineage = self._parent_lineage(txn, bytes.fromhex(terms.parent), address)
            if not terms.is_for(_fingerprint(txn)):
                message = "the join token is from before `kvp2p cluster rotate-ca`"
                raise RequestError("unauthorized", f"{message}. {_CREATE}")
            admitted = row(txn, terms, Provenance((join_token_id(key), *lineage)))
        if not admitted:
            return None
        if terms.used >= terms.uses:
            times = "once" if terms.uses == 1 else f"{terms.uses} times"
            message = f"the join token was used already: it works {times}. {_CREATE}"
            raise RequestError("unauthorized", message)
        tokens = (bytes.fromhex(terms.parent),) if terms.parent else ()
        return join_token_use(key, stored, terms, *admitted), tokens

    def _parent_lineage(
        self, txn: ReadTransaction, token_hash: bytes, address: str
    ) -> tuple[str, ...]:
        """Return the lineage of a join token's parent, which must be valid at this address."""
        if not token_hash:
            return ()
        row = txn.row(SYSTEM_NAMESPACE, token_key(token_hash))
        try:
            parent = decode_token(token_key(token_hash), row_body(row or b""))
        except RemoteProtocolError as error:
            raise RequestError("unauthorized", _PARENT_ENDED) from error
        if 0 < parent.expires_at <= self._clock.now_ms() / 1_000:
            raise RequestError("unauthorized", _PARENT_ENDED)
        require_supported(parent, "the token that created the join token")
        if parent.addresses and not is_allowed(parent.addresses, address):
            raise RequestError(
                "address_not_allowed",
                f"the token that created the join token must not be used from {address}. "
                "Create the join token with a token that this machine may use",
            )
        return parent.lineage


def _edge_admission(txn: ReadTransaction, request: EdgeRequest, edge: EdgeRow) -> _Writes:
    """Return the writes that store the row of a new edge. Raises RequestError."""
    name = request.name
    if decode_row_value(txn.row(SYSTEM_NAMESPACE, site_key(edge.site)), SiteRow) is None:
        raise RequestError("unauthorized", f"the site {edge.site} was removed. {_CREATE}")
    row = txn.row(SYSTEM_NAMESPACE, edge_key(name))
    known = decode_row_value(row, EdgeRow)
    if row is None or known is None:
        if all(member.name != name for member in _members(txn)):
            return (edge_put(name, edge, None),)
        holder, hint = "a member", ""
    elif known.public_key == edge.public_key:
        return ()
    elif known.site != edge.site:
        holder, hint = "an edge of another site", f", or run `kvp2p edge remove {name}`"
    elif request.replaces:
        return edge_change(name, edge, row_version(row))
    else:
        holder, hint = "an edge", ", or replace that edge with --replace"
    raise RequestError(
        "bad_request",
        f"the cluster has {holder} with the name {name} already. Choose another name with "
        f"--name{hint}",
    )


def _fingerprint(txn: ReadTransaction) -> bytes:
    """Return the fingerprint of the cluster's authority, or b"" if this node lacks its row."""
    row = txn.row(SYSTEM_NAMESPACE, AUTHORITY_KEY) or b""
    authority = decode_authority(row_body(row))
    return b"" if authority is None else fingerprint_of(authority.certificate)


def _members(txn: ReadTransaction) -> tuple[Address, ...]:
    removed = removed_members_of(txn)
    return tuple(
        Address(member.name, member.mesh_url)
        for member in txn.members
        if member.node not in removed
    )


def _enrolment(txn: ReadTransaction) -> Enrolment:
    signing = decode_row_value(txn.row(SYSTEM_NAMESPACE, SIGNING_KEY), SigningRow)
    if signing is None:
        raise RequestError("not_ready", "this member has not received the signing key yet")
    return Enrolment(signing.keys[-1], _members(txn))
