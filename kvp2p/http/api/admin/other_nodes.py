"""Asks other members on behalf of an admin, who may reach only this node.

Decides: which requests may be sent on to another member, and by which way.
Keeps true:
* The status and the traffic of a member come over the links. If they bring no answer, this node
  tries the data port, because the member's links may be cut off, or refused because of its release.
* Members that do not answer delay the status of the cluster by 4 s in total.
* At its data port, a member gets the token of the request and checks it. This node lends no rights.
* The token goes only to the advertised address of a member.
* A change is sent once, and only after the node at that address has reported the member's id. If no
  answer comes, the response says that the outcome is unknown [I10].
In and out: requests of an admin of the cluster in; questions and HTTP requests to members out.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import trio
from msgspec import structs
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from kvp2p.client import OutcomeUnknown, RequestFailed
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import ConfigError, KvError, RequestError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.http.api.admin.cluster import listed_members
from kvp2p.http.api.admin.edges import EdgeSurvey
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.json_responses import (
    begin_write,
    error_response,
    json_response,
    parse_object,
    read_body,
)
from kvp2p.runtime.ipc.member_documents import MemberDocuments, travels_over_links
from kvp2p.schema.admin_documents import ListedMember, MemberReport, NodeStatus
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.schema.routes.admin_json import ClusterJson, ClusterMemberJson, RemarkJson
from kvp2p.schema.routes.table import ADMIN_PREFIX, ADMIN_ROUTES
from kvp2p.schema.status.leadership import epochs_of, may_elect, possible_losses
from kvp2p.schema.status.members import (
    ANOTHER,
    ANSWER_TIMEOUT_S,
    NOT_OVER_LINKS,
    Answer,
    answers_in,
    needed_links,
    with_status,
)
from kvp2p.schema.status.report import COLUMNS, remarks_about, row_of, state_of

if TYPE_CHECKING:
    from kvp2p.client.client import AsyncClient

# The requests below /admin/v1 that only one particular node can answer.
_PROXIED_LINES: Final = [
    row.line.replace(ADMIN_PREFIX, "") for row in ADMIN_ROUTES if row.is_proxied
]
PROXIED: Final = re.compile(re.sub(r"\{\w+\}", r"\\w+", "|".join(_PROXIED_LINES)), re.ASCII)
# If the links have brought no status after this time, the data port is tried, too. Guess.
_LINKS_ALONE_S: Final = ANSWER_TIMEOUT_S / 4
_CHANGE_TIMEOUT_S: Final = WRITE_DEADLINE_MS / 1_000 + ANSWER_TIMEOUT_S
_EXPORT_TIMEOUT_S: Final = 110.0  # it may carry a value of 25 MiB; the command line waits 120 s


class OwnNodeMiddleware:
    """Middleware that lets this node answer a request which names it, instead of sending it on.

    Behind a load balancer, a client must name the node, because it cannot choose the one it asks.
    """

    def __init__(self, app: ASGIApp, node_id: str) -> None:
        self._app = app
        self._prefix = f"/admin/v1/nodes/{node_id}/"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path", "").startswith(self._prefix):
            route = scope["path"].removeprefix(self._prefix)
            if PROXIED.fullmatch(f"{scope['method']} {route}"):
                scope["path"] = f"/admin/v1/{route}"
                scope["raw_path"] = scope["path"].encode()
        await self._app(scope, receive, send)


class AdminNodes:
    """The routes /admin/v1/cluster and /admin/v1/nodes."""

    def __init__(
        self,
        permissions: ClusterPermissions,
        own_status: Callable[[], Awaitable[NodeStatus]],
        documents: MemberDocuments,
        edges: EdgeSurvey,
        ca_file: str,
    ) -> None:
        self._permissions = permissions
        self._own_status = own_status
        self._documents = documents
        self._edges = edges
        self._ca_file = ca_file

    async def reports(self, request: Request) -> list[MemberReport]:
        """Return each member with its status, ordered by name."""
        return await self._reports(*self._members(request), _token_of(request))

    async def _reports(
        self, me: list[ListedMember], others: list[ListedMember], token: str
    ) -> list[MemberReport]:
        results: list[MemberReport] = []

        async def add(member: ListedMember) -> None:
            if member in me:
                results.append(await self._own_report(member))
            else:
                results.append(await self._report(member, token))

        async with trio.open_nursery() as nursery:
            for member in (*me, *others):
                nursery.start_soon(add, member)
        return sorted(results, key=lambda report: (report.name, report.node_id))

    async def cluster(self, request: Request) -> ClusterJson:
        """Return what `kvp2p status` prints: each member with its status, and the remarks."""
        me, others = self._members(request)
        results: list[MemberReport] = []

        async def ask_members() -> None:
            results.extend(await self._reports(me, others, _token_of(request)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_members)
            _, edges = await self._edges.survey()
        answered = answers_in(results)
        # With a majority, the voters elect a leader by themselves, and nothing is lost.
        has_majority = any(
            epoch.has_leader or (epoch.answered and may_elect(epoch.answered))
            for epoch in epochs_of(answered)
        )
        needed = needed_links(answered)
        members = [
            ClusterMemberJson(
                **structs.asdict(report),
                cells=dict(zip(COLUMNS, row_of(report), strict=True)),
                lacks_needed_link=any(report.node_id in pair for pair in needed),
                losses_if_forced=None
                if has_majority or not isinstance(report, Answer)
                else list(possible_losses(results, report)),
            )
            for report in results
        ]
        remarks = [RemarkJson(*remark) for remark in remarks_about(results, edges)]
        return ClusterJson(state_of(results), remarks, members, edges)

    async def _own_report(self, me: ListedMember) -> MemberReport:
        with trio.move_on_after(ANSWER_TIMEOUT_S):
            try:
                return with_status(me, await self._own_status())
            except KvError as error:
                return with_status(me, str(error))
        return with_status(me, f"no answer from its node process in {ANSWER_TIMEOUT_S:g} s")

    async def _report(self, member: ListedMember, token: str) -> MemberReport:
        """Return the first status that the links or the data port of a member bring."""
        report = with_status(member, f"{NOT_OVER_LINKS}, nor from {member.data_url}")
        links_have_failed = trio.Event()

        async def ask_over_links() -> None:
            nonlocal report
            status = await self._documents.fetch(_id_of(member), "status", NodeStatus)
            if status is not None and status.node_id == member.node_id:
                report = with_status(member, status)
                nursery.cancel_scope.cancel()
            links_have_failed.set()

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = ANSWER_TIMEOUT_S
            nursery.start_soon(ask_over_links)
            with trio.move_on_after(_LINKS_ALONE_S):
                await links_have_failed.wait()
            direct = await self._ask_data_port(member, token)
            report = report if report.status else direct
            if report.status:
                nursery.cancel_scope.cancel()
        return report

    async def _ask_data_port(self, member: ListedMember, token: str) -> MemberReport:
        try:
            async with self._client(member, token) as client:
                return with_status(member, await client.status())
        except (RequestFailed, RequestError) as error:
            return with_status(member, f"{NOT_OVER_LINKS}; {error.message}")

    def _client(self, member: ListedMember, token: str) -> AsyncClient:
        """Return a client for the data port of a member. Raises RequestError."""
        from kvp2p.client.client import AsyncClient

        try:
            return AsyncClient(
                member.data_url,
                token,
                ca_file=self._ca_file,
                timeout_s=_EXPORT_TIMEOUT_S,
                retry_s=0,
            )
        except ConfigError as error:
            raise RequestError("unavailable", str(error)) from error

    async def proxy(self, request: Request) -> Response:
        """Send a request on to the member whose id is in the path, and return its response."""
        _, others = self._members(request)
        node_id = request.path_params["node_id"]
        route = request.path_params["route"]
        if not PROXIED.fullmatch(f"{request.method} {route}"):
            message = f"only these requests are sent on to a node: {', '.join(_PROXIED_LINES)}"
            raise RequestError("route_not_found", message)
        member = next((member for member in others if member.node_id == node_id), None)
        if member is None:
            raise RequestError("member_not_found", f"no member has the id {node_id[:80]!r}")
        if travels_over_links(path := _path_of(request)):
            found = await self._documents.fetch(_id_of(member), path, dict[str, Any])
            if found is not None:
                return json_response(found)
        body = await read_body(request)
        document = parse_object(body) if body else None
        async with self._client(member, _token_of(request)) as client:
            await _require_identity(client, member)
            return await _send(client, member, request, document)

    def _members(self, request: Request) -> tuple[list[ListedMember], list[ListedMember]]:
        """Return this node, if it is a member, and the other members."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            transaction = view.transaction
            own_id = transaction.identity.node.hex()
            members = listed_members(transaction)
        return (
            [member for member in members if member.node_id == own_id],
            [member for member in members if member.node_id != own_id],
        )


def _id_of(member: ListedMember) -> NodeId:
    return NodeId(bytes.fromhex(member.node_id))


def _path_of(request: Request) -> str:
    """Return the path of a request that is sent on, below /admin/v1/ and with its query."""
    return f"{request.path_params['route']}?{request.query_params}".removesuffix("?")


def _token_of(request: Request) -> str:
    return request.headers["authorization"].split()[-1]


async def _require_identity(client: AsyncClient, member: ListedMember) -> None:
    """Raise RequestError unless the member answers at its address."""
    reason = f"no answer from {member.data_url} in {ANSWER_TIMEOUT_S:g} s"
    with trio.move_on_after(ANSWER_TIMEOUT_S):
        try:
            health = await client.health()
            if health.node_id == member.node_id:
                return
            reason = ANOTHER
        except RequestFailed as error:
            reason = error.message
    raise RequestError("unavailable", f"{member.name} does not answer: {reason}")


async def _send(
    client: AsyncClient, member: ListedMember, request: Request, document: object
) -> Response:
    only_reads = request.method == "GET"
    if not only_reads:
        begin_write(request)
    path = f"/{_path_of(request)}"
    code = "unavailable" if only_reads else "outcome_unknown"
    reason = "the time is over"
    read_s = _EXPORT_TIMEOUT_S if path.startswith("/leader/journal/export") else ANSWER_TIMEOUT_S
    with trio.move_on_after(read_s if only_reads else _CHANGE_TIMEOUT_S):
        try:
            answer = await client.admin(request.method, path, document)
            return json_response(answer) if answer else Response(status_code=204)
        except OutcomeUnknown as error:
            reason = error.reason
        except RequestFailed as error:
            if error.code in ERROR_STATUSES:
                return error_response(error.code, error.message)
            code = "unavailable"
            reason = error.message
    return error_response(code, f"{member.name} gave no answer: {reason}")
