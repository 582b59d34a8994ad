"""`GET /wait`: answers when all nodes show a version of a namespace, or names those that do not.

Decides: who may ask, what the answer reveals, and how often a request is judged.
Keeps true
* The token must read or write in the namespace, also when the answer is sent.
* A caller learns only the missing members and holders of this namespace. It gets a code as the
  reason, and none of the texts that a node has written.
* The number of waits is limited, also for each token [I9]. Together they take at most half of the
  time of this process.
In and out: a request in, an `Arrival` out. `core/edges/arrival.py` is the judge.
"""

import re
import time
from contextlib import nullcontext
from typing import Final, NamedTuple
from urllib.parse import quote

import trio
from starlette.requests import Request

from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.edges.arrival import ArrivalJudge, Reason, Verdict, require_committed
from kvp2p.core.edges.contacts import MemberContacts
from kvp2p.core.edges.events import Awaited
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import Version, parse_version
from kvp2p.core.limits import EDGE_NAME_CHARS_MAX, WAIT_LISTED_MAX, WAIT_SECONDS_MAX, WAITS_MAX
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.api.admin.edge_claims import transfer_of
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.contacts import LEADER_MS, ContactCollector
from kvp2p.http.api.guard import guarded
from kvp2p.http.consistency import not_linearizable
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.fair_shares import Shares
from kvp2p.schema.documents import Arrival, MissingNode
from kvp2p.schema.status.arrival import describe_reason

_SITE_PATTERN: Final = re.compile(rf"[A-Za-z0-9._*-]{{1,{EDGE_NAME_CHARS_MAX}}}")
_WITHOUT_CONTACT: Final = (Reason.SILENT, Reason.NO_REPORT)


class _WaitQuery(NamedTuple):
    namespace: str
    version: Version | None
    site: str | None
    timeout_s: int


class Waits:
    """The route /wait."""

    def __init__(
        self,
        permissions: ClusterPermissions,
        node: NodeClient,
        contacts: ContactCollector,
        judge: ArrivalJudge,
    ) -> None:
        self._permissions = permissions
        self._replica = permissions.replica
        self._node = node
        self._contacts = contacts
        self._judge = judge
        self._places = Shares()

    async def wait(self, request: Request) -> Arrival:
        """Return the `Arrival` when it is complete, or when the time is over."""
        with self._permissions.view_for_any_token(request) as (view, _):
            if view.is_edge:
                raise RequestError(
                    "member_required",
                    f"{view.transaction.identity.name} is an edge, and only members know which "
                    "nodes have a write; wait at a member",
                )
        query = _parse(request)
        holder = guarded(request).holder
        self._places.require(holder, WAITS_MAX, "waits")
        self._places.add(holder)
        try:
            return await self._wait(request, query)
        finally:
            self._places.release(holder)

    async def _wait(self, request: Request, query: _WaitQuery) -> Arrival:
        deadline = trio.current_time() + query.timeout_s
        awaited, has_all_writes = await self._resolve(request, query)
        needed = awaited.version
        while True:
            with self._replica.view() as view:
                # A version that may not exist would hide the calls of other waits.
                call = Awaited(awaited.namespace, min(needed, view.position))
            with self._contacts.calling(call) if query.timeout_s else nullcontext():
                answers = await self._contacts.answers(since=trio.current_time())
            self._namespace(request, awaited.namespace.hex())  # the token may have ended meanwhile
            began_s = time.process_time()
            with self._replica.view() as view:
                verdict = self._verdict(view.transaction, query, awaited, answers, has_all_writes)
                if verdict.is_complete or trio.current_time() >= deadline:
                    return self._describe(view.transaction, awaited, verdict, answers)
            needed = verdict.needed
            await trio.sleep(2 * self._places.used * (time.process_time() - began_s))
            if not has_all_writes:
                awaited, has_all_writes = await self._resolve(request, query)

    async def _resolve(self, request: Request, query: _WaitQuery) -> tuple[Awaited, bool]:
        """Return what a request waits for, and whether this node has all writes that have ended."""
        outcome = await self._node.read_index(LEADER_MS)
        has_all_writes = outcome.ending is Ending.ACKED
        if query.version is None and not has_all_writes:
            raise not_linearizable(outcome.code, outcome.message)
        namespace = self._namespace(request, query.namespace).namespace
        guarded(request).subject = namespace.hex()
        with self._replica.view() as view:
            version = query.version or view.position
            if has_all_writes:
                require_committed(view.transaction, version)
        return Awaited(namespace, version), has_all_writes

    def _namespace(self, request: Request, name: str) -> StoredNamespace:
        with self._permissions.view_for_any_token(request) as (view, token):
            return self._permissions.used_namespace(view, token, quote(name, safe="").encode())

    def _verdict(
        self,
        txn: ReadTransaction,
        query: _WaitQuery,
        awaited: Awaited,
        answers: list[MemberContacts],
        has_all_writes: bool,
    ) -> Verdict:
        self._judge.update(txn)
        verdict = self._judge.verdict(
            txn,
            awaited,
            answers,
            int(self._replica.now() * 1_000),
            has_all_writes=has_all_writes,
            site=query.site or "*",
        )
        if query.site is not None and not verdict.edges:
            raise RequestError(
                "site_not_found",
                f"no site that matches {query.site!r} has an edge that holds this namespace",
            )
        return verdict

    def _describe(
        self,
        txn: ReadTransaction,
        awaited: Awaited,
        verdict: Verdict,
        answers: list[MemberContacts],
    ) -> Arrival:
        missing = [
            MissingNode(
                name=member.name,
                role="member",
                reason=reason.value,
                message=describe_reason(reason),
                silent_ms=member.silent_ms,
            )
            for member, reason in sorted(verdict.missing_members, key=lambda pair: pair[0].name)
        ]
        reports = self._judge.reports_in(answers)
        clock_ms = int(self._replica.now() * 1_000)
        edges = sorted(verdict.missing_edges, key=lambda pair: (pair[1] in _WITHOUT_CONTACT, pair))
        for name, reason in edges[: WAIT_LISTED_MAX - len(missing)]:
            report = reports.get(name)
            percent = None
            if report is not None and reason in (Reason.LOADING, Reason.LARGE_VALUES):
                transfer = transfer_of(txn, report, self._judge.holding(txn, name))
                percent = None if transfer is None else transfer.percent
            missing.append(
                MissingNode(
                    name=name,
                    role="edge",
                    site=self._judge.directory.edges[name].row.site,
                    reason=reason.value,
                    message=describe_reason(reason, percent),
                    silent_ms=None if report is None else report.silent_ms(clock_ms),
                    percent=percent,
                    is_shut_down=report is not None and report.is_shut_down,
                )
            )
        return Arrival(
            namespace=awaited.namespace.hex(),
            version=awaited.version.hex(),
            complete=verdict.is_complete,
            members=verdict.members,
            edges=verdict.edges,
            missing_members=len(verdict.missing_members),
            missing_edges=len(verdict.missing_edges),
            missing=missing,
        )


def _parse(request: Request) -> _WaitQuery:
    given = request.query_params
    namespace, version, site = given.get("namespace"), given.get("version"), given.get("site")
    timeout = given.get("timeout", "0")
    if not namespace:
        raise RequestError("bad_query", "the query parameter namespace is missing")
    parsed = None if version is None else parse_version(version.encode())
    if version is not None and parsed is None:
        raise RequestError("bad_version", "version must be 40 hex digits, as a write returns them")
    if site is not None and not _SITE_PATTERN.fullmatch(site):
        raise RequestError(
            "bad_query",
            f"site must be a name of up to {EDGE_NAME_CHARS_MAX} characters, in which * matches "
            "any text",
        )
    if not (re.fullmatch("[0-9]{1,2}", timeout) and int(timeout) <= WAIT_SECONDS_MAX):
        raise RequestError(
            "bad_query",
            f"timeout must be 0 to {WAIT_SECONDS_MAX} seconds; to wait longer, repeat the request",
        )
    return _WaitQuery(namespace, parsed, site, int(timeout))
