"""The edges: list, change, remove, rewind and adopt them, and forget those that stay silent.

Decides: when a list waits for new reports. `edge_claims.py` judges each report.
Keeps true:
* An edge without a recent report has no lag and no upstream: they are unknown.
* No edge is current unless the leader confirms that this node has all writes that have ended.
  Otherwise both could lack the same writes [E11].
* Members are asked only for a request, or by the leader when an edge may be due to be forgotten.
  Requests that arrive together share the answers. Without edges, no member is asked.
* An edge is not forgotten while its site may queue, or its last report has queued writes.
* A change of an edge fails if its row has changed since it was read.
In and out: the rows of the store, and the contacts of each member's publisher, in; documents and
writes out. `core/edges/contacts.py` joins the contacts, and decides which edges to forget.
"""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

import msgspec
import structlog
import trio
from msgspec import UNSET, structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.edges import (
    SIGNING_KEY,
    EdgeRow,
    SigningRow,
    decode_row_value,
    edge_adoption,
    edge_change,
    edge_put,
    edge_rewind,
    sessions_key,
    sessions_removal,
)
from kvp2p.core.data.operations import Acknowledge, Condition, Delete, Ending, Outcome, Put
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.edges.arrival import ArrivalJudge
from kvp2p.core.edges.connection import SILENT_MS
from kvp2p.core.edges.contacts import ROUND_MS, Forgetting, LastReport, MemberContacts
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.publisher.directory import Directory, KnownEdge
from kvp2p.core.edges.publisher.reports import PROTOCOL_MISMATCH
from kvp2p.core.edges.shown import ALL_NAMESPACES
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId, Version, version_epoch
from kvp2p.core.limits import ATOMIC_OPERATIONS_MAX, EDGE_FORGET_SECONDS_MIN, WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.api.admin.bodies import parse_request, read_request
from kvp2p.http.api.admin.cluster import empty_response, last_leader
from kvp2p.http.api.admin.edge_claims import ClusterFacts, add_claims, known_keys
from kvp2p.http.api.admin.edge_outboxes import (
    add_outbox,
    add_outbox_totals,
    outbox_samples,
    site_samples,
)
from kvp2p.http.api.admin.join_tokens import site_not_found
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.contacts import LEADER_MS, ContactCollector
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import read_object, require_acked
from kvp2p.runtime.audit.audit_log import FORGET_EDGE, OUTCOMES, AuditLog
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_documents import EdgeInfo, EdgeList, EdgeSettings, EdgeTotals, SiteInfo
from kvp2p.schema.admin_requests import EdgeChangeRequest, EpochRequest
from kvp2p.schema.status.wording import format_duration

_LOG: Final = structlog.get_logger("kvp2p.api")
STATES: Final = ("current", "unconfirmed", "behind", "silent", "unknown")
_SHARED_S: Final = 2.0  # how long the answers of the members are reused; guess
_CONFIRMING_S: Final = 1.0  # how long a list waits for reports; guess
_PAUSE_S_PER_EDGE: Final = 20e-6  # about twice the time that it takes to describe one
_FORGOTTEN_AT_ONCE: Final = ATOMIC_OPERATIONS_MAX // 3  # each edge takes three operations
_NAMES_MAX: Final = 20  # in each list of a summary


class EdgeSurvey:
    """Collects the states of the edges, and forgets the edges that stay silent."""

    def __init__(
        self,
        permissions: ClusterPermissions,
        node: NodeClient,
        contacts: ContactCollector,
        judge: ArrivalJudge,
    ) -> None:
        self._replica = permissions.replica
        self._node = node
        self._contacts = contacts
        self._judge = judge
        self._directory = judge.directory
        self._forgetting = Forgetting()
        self._forgotten = 0

    def rows(self) -> dict[str, KnownEdge]:
        """Return the edges of the store. The next call changes this mapping."""
        return self.directory().edges

    def directory(self) -> Directory:
        """Return the sites and edges of the store. The next call changes them."""
        with self._replica.view() as view:
            self._judge.update(view.transaction)
        return self._directory

    async def survey(self, *, waits: bool = True) -> tuple[list[EdgeInfo], EdgeTotals]:
        """Return all edges, ordered by name, and their summary.

        With `waits`, call for reports if some edges may be current, and wait for them briefly.
        """
        if not self.rows():
            return [], _summary([], [])
        has_all_writes = (await self._node.read_index(LEADER_MS)).ending is Ending.ACKED
        began_at = trio.current_time()
        answers = await self._contacts.answers(began_at - _SHARED_S)
        if not has_all_writes:
            return self._describe_all(answers, None)
        with self._replica.view() as view:
            by_members = [answer.page.shown for answer in answers if answer.page is not None]
            epoch = view.transaction.epoch.id
            position = max(
                [view.position, *(shown.upto for shown in by_members if shown.epoch == epoch)]
            )
        edges, summary = self._describe_all(answers, position)
        with trio.move_on_at(began_at + _CONFIRMING_S):
            while waits and (summary.states["unconfirmed"] or summary.states["unknown"]):
                with self._contacts.calling(Awaited(ALL_NAMESPACES, position)):
                    answers = await self._contacts.answers(trio.current_time())
                edges, summary = self._describe_all(answers, position)
                await trio.sleep(len(edges) * _PAUSE_S_PER_EDGE)
        return edges, summary

    def _describe_all(
        self, answers: Sequence[MemberContacts], position: Version | None
    ) -> tuple[list[EdgeInfo], EdgeTotals]:
        pages = [answer.page for answer in answers if answer.page is not None]
        unanswered = sorted(answer.name for answer in answers if answer.page is None)
        listened_ms = 0 if unanswered else min((page.listened_ms for page in pages), default=0)
        clock_ms = int(self._replica.now() * 1e3)
        with self._replica.view() as view:
            txn = view.transaction
            self._judge.update(txn)
            rows = self._directory.edges
            reports = self._judge.reports_in(answers)
            facts = ClusterFacts(
                clock_ms=clock_ms,
                epoch=txn.epoch,
                members=frozenset(answer.name for answer in answers),
                edges=rows,
                keys=known_keys(self._directory.signing, pages),
                txn=txn,
                judge=self._judge,
                position=position,
            )
            edges = [
                _describe(name, rows[name].row, reports.get(name), listened_ms, facts)
                for name in sorted(rows)
            ]
            unseen = _unseen_in_epoch(txn, self._directory, reports)
        for edge in edges:
            if self._directory.awaits_adoption(edge.name):
                edge.awaits_adoption = True
                edge.problems = ["it waits for `kvp2p edge adopt`"]
        obstacles = (pair for page in pages for pair in page.obstacles)
        refused = {name: why.message for name, why in obstacles if why.code == PROTOCOL_MISMATCH}
        for edge in edges:
            if edge.name in unseen:
                edge.problems.append("not seen in this epoch; see `kvp2p status`")
            # Another member may still remember an edge that has been upgraded since.
            if edge.name in refused and edge.state != "current":
                edge.problems.insert(0, refused[edge.name])
        summary = _summary(edges, unanswered)
        summary.unseen_in_epoch = len(unseen)
        summary.unseen_in_epoch_names = sorted(unseen)[:_NAMES_MAX]
        return edges, summary

    def _leads(self) -> bool:
        with self._replica.view() as view:
            return last_leader(view.transaction) == view.transaction.identity.node

    async def samples(self) -> dict[str, float]:
        """Return the metrics of the edges. Only the leader asks the members for them."""
        edges, summary = await self.survey(waits=False) if self._leads() else ([], _summary([], []))
        clock_ms = int(self._replica.now() * 1e3)
        by_site = {
            name: value
            for site, some in _by_site(edges)
            for name, value in site_samples(site, some, clock_ms).items()
        }
        return {
            **by_site,
            **outbox_samples(summary),
            **{
                f'kvp2p_cluster_edges{{state="{state}"}}': summary.states[state] for state in STATES
            },
            "kvp2p_cluster_sites": summary.sites,
            "kvp2p_cluster_edges_staying_behind": summary.staying_behind,
            "kvp2p_cluster_copied_edges": summary.copied,
            "kvp2p_cluster_edges_beyond_fork": summary.beyond_fork,
            "kvp2p_cluster_edges_with_wrong_key": summary.unknown_key + summary.old_key,
            "kvp2p_cluster_edge_lag_seconds": (_greatest_lag_ms(edges) or 0) / 1_000,
            "kvp2p_cluster_forgotten_edges_total": self._forgotten,
        }

    async def run(self, audit: AuditLog) -> None:
        """Forget silent edges while this node leads, until cancelled."""
        while True:
            await trio.sleep(ROUND_MS / 1_000)
            try:
                await self.forget_silent(audit, time.monotonic_ns() // 1_000_000)
            except StoreError as error:
                _LOG.error("store_unreadable", reason=str(error))

    async def forget_silent(self, audit: AuditLog, now_ms: int) -> None:
        """Run one round. Every member follows the rows, so a new leader can go on at once."""
        # An edge that waits for its adoption cannot report, so its silence means nothing.
        is_waiting = self._directory.awaits_adoption
        # One that may queue can have writes that are on no other disk.
        rows = {
            name: edge
            for name, edge in self.rows().items()
            if not (is_waiting(name) or edge.rights.queue)
        }
        self._forgetting.on_rows(rows, now_ms)
        if not (self._forgetting.is_due(rows, now_ms) and self._leads()):
            return
        # A node that has been replaced as the leader may not know all members.
        is_current = (await self._node.read_index()).ending is Ending.ACKED
        answers = await self._contacts.answers(trio.current_time()) if is_current else []
        overdue = self._forgetting.decide(rows, [answer.page for answer in answers], now_ms)
        reports = self._judge.reports_in(answers).values()
        kept = {report.name for report in reports if report.outbox.waiting or report.outbox.failed}
        names = [name for name in overdue if name not in kept]
        for start in range(0, len(names), _FORGOTTEN_AT_ONCE):
            some = names[start : start + _FORGOTTEN_AT_ONCE]
            writes = [
                operation
                for name in some
                for operation in edge_change(name, None, rows[name].version)
            ]
            writes += map(sessions_removal, some)
            outcome = await self._node.submit(writes, WRITE_DEADLINE_MS, Acknowledge.MAJORITY)
            if outcome.ending is Ending.REFUSED:
                return  # the next round decides again
            for name in some:
                audit.record(FORGET_EDGE, OUTCOMES[outcome.ending], subject=name)
            if outcome.ending is Ending.UNKNOWN:
                return
            self._forgotten += len(some)
            _LOG.info("edges_forgotten", names=" ".join(some))


def _unseen_in_epoch(
    txn: ReadTransaction, directory: Directory, reported: Container[str]
) -> set[str]:
    """Return the edges that may queue writes, and have given no sign of life in a new epoch.

    An edge with a later signing key ends each handshake before it names itself. Members lose the
    reports at a restart, so a row that was written in this epoch counts as a sign too.
    """
    epoch = txn.epoch

    def has_new_row(name: str, edge: KnownEdge) -> bool:
        sessions = txn.row(SYSTEM_NAMESPACE, sessions_key(name))
        versions = [edge.version, row_version(sessions)] if sessions else [edge.version]
        return epoch.id in map(version_epoch, versions)

    return {
        name
        for name, edge in directory.edges.items()
        if epoch.forks and edge.rights.queue and name not in reported
        if not (directory.awaits_adoption(name) or has_new_row(name, edge))
    }


def _describe(
    name: str, row: EdgeRow, report: LastReport | None, listened_ms: int, facts: ClusterFacts
) -> EdgeInfo:
    """Return an edge. All members have collected reports for `listened_ms`."""
    edge = EdgeInfo(
        name=name,
        site=row.site,
        forget_after_s=row.forget_after_s,
        url=row.url,
        state="silent" if listened_ms > SILENT_MS else "unknown",
    )
    if report is not None:
        add_claims(edge, report, facts)
    elif edge.state == "silent":
        since = format_duration(listened_ms)
        edge.problems.append(f"never seen, or not since a member started {since} ago")
    add_outbox(edge, report, facts)
    return edge


def _states(edges: Iterable[EdgeInfo]) -> dict[str, int]:
    counts = Counter(edge.state for edge in edges)
    return {state: counts[state] for state in STATES}


def _greatest_lag_ms(edges: Iterable[EdgeInfo]) -> int | None:
    return max((edge.lag_ms for edge in edges if edge.lag_ms is not None), default=None)


def _runs_with_old_key(edge: EdgeInfo) -> bool:
    """Return whether a running edge reports an old signing key.

    A silent edge does not count: it may have been off since the key was replaced.
    """
    return edge.signing_key == "old" and edge.state == "behind"


def _summary(edges: Sequence[EdgeInfo], unanswered: list[str]) -> EdgeTotals:
    copied = [edge.name for edge in edges if edge.copied]
    beyond_fork = [edge.name for edge in edges if edge.beyond_fork]
    unknown_key = [edge.name for edge in edges if edge.signing_key == "unknown"]
    old_key = [edge.name for edge in edges if _runs_with_old_key(edge)]
    staying_behind = [edge.name for edge in edges if edge.stays_behind]
    releases = Counter(edge.release for edge in edges if edge.release)
    totals = EdgeTotals(
        edges=len(edges),
        sites=len({edge.site for edge in edges}),
        states=_states(edges),
        releases=dict(releases.most_common(_NAMES_MAX)),
        copied=len(copied),
        copied_names=copied[:_NAMES_MAX],
        beyond_fork=len(beyond_fork),
        beyond_fork_names=beyond_fork[:_NAMES_MAX],
        unknown_key=len(unknown_key),
        unknown_key_names=unknown_key[:_NAMES_MAX],
        old_key=len(old_key),
        old_key_names=old_key[:_NAMES_MAX],
        awaiting_adoption=sum(edge.awaits_adoption for edge in edges),
        staying_behind=len(staying_behind),
        staying_behind_names=staying_behind[:_NAMES_MAX],
        unanswered=unanswered,
    )
    add_outbox_totals(totals, edges, _NAMES_MAX)
    return totals


def _by_site(edges: Sequence[EdgeInfo]) -> list[tuple[str, list[EdgeInfo]]]:
    """Return the sites that have edges, ordered by name."""
    by_site: defaultdict[str, list[EdgeInfo]] = defaultdict(list)
    for edge in edges:
        by_site[edge.site].append(edge)
    return sorted(by_site.items())


def _site(name: str, edges: Sequence[EdgeInfo], members: set[str]) -> SiteInfo:
    worst = max(edges, key=lambda edge: (edge.state == "behind", edge.lag_ms or 0))
    is_current = all(edge.state == "current" for edge in edges)
    return SiteInfo(
        name=name,
        edges=len(edges),
        states=_states(edges),
        problems=sum(bool(edge.problems) for edge in edges),
        lag_ms=0 if is_current else _greatest_lag_ms(edges) or None,
        upstreams=sorted(members.intersection(edge.upstream for edge in edges)),
        why_behind=worst.why_behind and f"{worst.name}: {worst.why_behind}",
        stays_behind=any(edge.stays_behind for edge in edges),
        transfer=worst.transfer,
        silent_ms=min(
            (edge.silent_ms for edge in edges if edge.silent_ms is not None), default=None
        ),
    )


def _chosen(edges: list[EdgeInfo], query: Mapping[str, str]) -> list[EdgeInfo]:
    if "site" in query:
        edges = [edge for edge in edges if edge.site == query["site"]]
    if text := query.get("search", "").lower():
        edges = [edge for edge in edges if text in f"{edge.name} {edge.site}".lower()]
    return edges


def _urgency(edge: EdgeInfo) -> tuple[bool, bool, bool, int]:
    has_wrong_key = edge.signing_key == "unknown" or _runs_with_old_key(edge)
    has_stuck_writes = bool(edge.wait_reason or (edge.outbox and edge.outbox.failed))
    is_stuck = edge.copied or edge.beyond_fork or has_wrong_key or has_stuck_writes
    return not is_stuck, edge.state != "behind", edge.state == "current", -(edge.lag_ms or 0)


class AdminEdges:
    """The routes under /admin/v1/edges, /admin/v1/rewind-edges and /admin/v1/adopt-edges."""

    def __init__(
        self, permissions: ClusterPermissions, node: NodeClient, survey: EdgeSurvey
    ) -> None:
        self._permissions = permissions
        self._node = node
        self._survey = survey

    async def list(self, request: Request) -> Response:
        """Return the edges that the query chooses, all sites, and the summary of all edges.

        With a `limit`, the edges that need attention come first.
        """
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            epoch = view.transaction.epoch.id.hex()
            members = sorted({member.name for member in view.transaction.members})
        limit = request.query_params.get("limit")
        if limit is not None and not (limit.isascii() and limit.isdigit() and len(limit) <= 6):
            raise RequestError("bad_query", "limit must be a whole number from 0 to 999999")
        edges, summary = await self._survey.survey()
        chosen = _chosen(edges, request.query_params)
        document = EdgeList(
            edges=chosen if limit is None else sorted(chosen, key=_urgency)[: int(limit)],
            matches=len(chosen),
            sites=[_site(name, some, set(members)) for name, some in _by_site(edges)],
            members=members,
            summary=summary,
            epoch=epoch,
        )
        headers = {"Cache-Control": "no-store"}
        # For 10 000 edges, `json_response` takes twenty times as long.
        return Response(msgspec.json.encode(document), 200, headers, "application/json")

    async def change(self, request: Request) -> EdgeSettings:
        """Change the fields of an edge that the request contains, and return all of them."""
        caller = self._permissions.require(request, Permission.ADMIN)
        fields = await read_object(request)
        name = request.path_params["edge"]
        guarded(request).subject = f"{name} {json.dumps(fields)}"
        asked = parse_request(fields, EdgeChangeRequest)
        _require_valid_change(asked)
        known = await self._find(request, name)
        row = structs.replace(known.row, **asked.changes())
        if row != known.row:
            row = structs.replace(row, provenance=row.provenance.changed(caller.lineage))
        if row.site != known.row.site:
            if row.site not in self._survey.directory().sites:
                raise site_not_found(row.site)
            require_acked(await self._write(request, edge_change(name, row, known.version)))
        elif row != known.row:  # its certificates stay valid
            require_acked(await self._write(request, [edge_put(name, row, known.version)]))
        return EdgeSettings(name=name, site=row.site, forget_after_s=row.forget_after_s)

    async def remove(self, request: Request) -> Response:
        """Remove the edge whose name is in the path, and revoke its certificates."""
        name = request.path_params["edge"]
        revocation, removal = edge_change(name, None, (await self._find(request, name)).version)
        # An edge can change the address in its row. It must not escape its removal in this way.
        writes = (
            revocation,
            structs.replace(removal, condition=Condition.PRESENT, if_version=None),
            sessions_removal(name),
        )
        return empty_response(await self._write(request, writes))

    async def rewind(self, request: Request) -> Response:
        """Let the edges that are beyond the fork of an epoch drop their data."""
        epoch, resends = await self._named_epoch(request)
        return empty_response(await self._write(request, edge_rewind(epoch, resends=resends)))

    async def adopt(self, request: Request) -> Response:
        """Let the edges of the original cluster follow this restored cluster."""
        epoch, resends = await self._named_epoch(request)
        await self._node.read_index()  # this node may lack the latest signing key
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            row = view.stored_row(SYSTEM_NAMESPACE, SIGNING_KEY)
        signing = decode_row_value(row, SigningRow)
        if row is None or signing is None or not signing.withheld:
            raise RequestError(
                "bad_request",
                "this cluster was not restored from an archive, or has adopted its edges already; "
                "nothing was changed. See `kvp2p edge list`",
            )
        writes = edge_adoption(signing, row_version(row), epoch, resends=resends)
        return empty_response(await self._write(request, writes))

    async def _named_epoch(self, request: Request) -> tuple[EpochId, bool]:
        """Return the present epoch, and `resends`. Raises RequestError for another epoch."""
        wanted = await read_request(request, EpochRequest)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            epoch = view.transaction.epoch.id
        if wanted.epoch != epoch.hex():
            raise RequestError(
                "bad_request",
                f"epoch must be the present epoch of this node, {epoch.hex()}; nothing was changed",
            )
        guarded(request).subject = epoch.hex() + ("" if wanted.resend else ", no resending")
        return epoch, wanted.resend

    async def _find(self, request: Request, name: str) -> KnownEdge:
        await self._node.read_index()  # this node may lack the edge, or its latest row
        self._permissions.require(request, Permission.ADMIN)  # the token may have ended meanwhile
        known = self._survey.rows().get(name)
        if known is None:
            raise RequestError("edge_not_found", f"no edge has the name {name[:80]!r}")
        return known

    async def _write(self, request: Request, operations: Sequence[Put | Delete]) -> Outcome:
        """Write system rows. A majority is enough, as for the removal of a member."""
        return await submit_write(request, self._node, operations, acknowledge=Acknowledge.MAJORITY)


def _require_valid_change(asked: EdgeChangeRequest) -> None:
    if asked.forget_after_s is not UNSET and 0 < asked.forget_after_s < EDGE_FORGET_SECONDS_MIN:
        raise RequestError(
            "bad_request",
            f"forget_after_s is too short; use 0 for never, or at least {EDGE_FORGET_SECONDS_MIN}",
        )
