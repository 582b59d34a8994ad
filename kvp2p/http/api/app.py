"""Builds the application of the api process, and names the handler of each route.

The routes are the rows of `schema/routes/table.py`, and `cloudflare_rest/route_table.py` has those
of Cloudflare. Handlers read the store through `Replica`, and reach the node process through
`NodeClient`. So while the node process is down, this process still serves all documents that it
can read from the store. Requests for other documents get 503.
"""

import time
from collections.abc import Sequence
from typing import Any

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.edges.arrival import ArrivalJudge
from kvp2p.core.edges.shown import Shown, shown_by_member
from kvp2p.core.errors import NodeUnavailable, RemoteProtocolError, RequestError
from kvp2p.core.limits import TOKEN_EXPIRY_WARNING_DAYS
from kvp2p.http.api import console_files
from kvp2p.http.api.admin.access import AdminAccess
from kvp2p.http.api.admin.accounts import AdminAccounts, account_info, all_accounts
from kvp2p.http.api.admin.archive import AdminArchive, archive_samples, archive_status
from kvp2p.http.api.admin.authority import AdminAuthority
from kvp2p.http.api.admin.bucket import AdminBucket, bucket_samples, bucket_status
from kvp2p.http.api.admin.cluster import AdminCluster
from kvp2p.http.api.admin.edges import AdminEdges, EdgeSurvey
from kvp2p.http.api.admin.finalize import AdminFinalize
from kvp2p.http.api.admin.join_tokens import AdminJoinTokens
from kvp2p.http.api.admin.journal import JournalRoutes
from kvp2p.http.api.admin.namespaces import AdminNamespaces, fullest_namespaces, namespace_statuses
from kvp2p.http.api.admin.other_nodes import AdminNodes, OwnNodeMiddleware
from kvp2p.http.api.admin.outbox_import import AdminOutboxImport
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.admin.sign_out import AdminSignOut
from kvp2p.http.api.admin.sites import AdminSites
from kvp2p.http.api.admin.tokens import AdminTokens, describe_token
from kvp2p.http.api.admin.trust import AdminTrust
from kvp2p.http.api.cloudflare_rest.envelope import internal_error_response
from kvp2p.http.api.cloudflare_rest.path_matching import is_cloudflare
from kvp2p.http.api.cloudflare_rest.route_table import cloudflare_routes
from kvp2p.http.api.contacts import ContactCollector
from kvp2p.http.api.endpoints import Binding, Endpoints
from kvp2p.http.api.guard import ApiGuard
from kvp2p.http.api.history_metrics import history_samples
from kvp2p.http.api.metrics import CERTIFICATE_EXPIRY, METRIC_HELP, TOKEN_EXPIRY, exposition
from kvp2p.http.api.namespace_sites import SitesRoute
from kvp2p.http.api.outbox import OutboxRoutes
from kvp2p.http.api.request_arrival import ArrivalMiddleware, IdleClock
from kvp2p.http.api.sign_in.exchange import SignIn
from kvp2p.http.api.sign_in.rule_state import RuleStates
from kvp2p.http.api.traffic_history import TrafficHistory
from kvp2p.http.api.wait import Waits
from kvp2p.http.pause_detector import PauseDetector
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.audit_log import SHOW_CLUSTER, AuditLog
from kvp2p.runtime.audit.author_questions import AuthorAnswers
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.config import CA_FILE, NodeConfig
from kvp2p.runtime.ipc.member_documents import MemberDocuments
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.last_use import DAY_S, counted_since_ms, expiring_tokens
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.schema.admin_documents import NodeStatus
from kvp2p.schema.routes.admin_json import RightsJson
from kvp2p.schema.status.tokens import NAMED_MAX
from kvp2p.store.reads.replica import Replica

# These metrics are 0 until the bucket process has started.
_BUCKET_ZEROS = {
    name: 0 for name in METRIC_HELP if name.startswith(("kvp2p_cache_", "kvp2p_bucket_"))
}


class Api:
    """The handlers of the api process. The gateways of the node use the same `rates`."""

    def __init__(
        self,
        replica: Replica,
        node: NodeClient,
        config: NodeConfig,
        certificate: PortCertificate,
        audit: AuditLog,
        rates: SharedRates,
    ) -> None:
        self._replica = replica
        self._certificate = certificate
        self._node = node
        self._config = config
        self._permissions = ClusterPermissions(replica, node)
        self._rules = RuleStates(replica)
        guard = ApiGuard(replica, node, audit, rates, config.http.admin_addresses)
        self.endpoints = Endpoints(guard, node, self._permissions)
        self.cache = CacheReads(lambda: replica.cache_layout)
        self.pauses = PauseDetector(IdleClock())
        self.traffic = TrafficHistory(lambda: self._query_node("metrics", dict[str, Any]))
        authors = AuthorAnswers(config.audit, config.directory)
        self.documents = MemberDocuments(
            node, self._status, self.traffic.document, self._shown, authors
        )
        self.contacts = ContactCollector(replica, self.documents.fetch)
        judge = ArrivalJudge()
        self.edges = EdgeSurvey(self._permissions, node, self.contacts, judge)
        self._waits = Waits(self._permissions, node, self.contacts, judge)

    def application(self) -> Starlette:
        """Return the ASGI application."""
        routes = [
            *self.endpoints.routes(self._bindings()),
            cloudflare_routes(self._replica, self._node, self.endpoints, self.cache),
        ]
        handlers: dict[Any, Any] = {
            HTTPException: self.endpoints.handle_exception,
            500: self._handle_internal_error,
        }
        noting = Middleware(ArrivalMiddleware, pauses=self.pauses)
        with self._replica.view() as view:
            own = Middleware(OwnNodeMiddleware, node_id=view.transaction.identity.node.hex())
        application = Starlette(
            routes=routes, exception_handlers=handlers, middleware=[noting, own]
        )
        application.router.redirect_slashes = False
        return application

    def _bindings(self) -> dict[str, Binding]:
        """Return the handler of each row of the table, by its operation id."""
        permissions = self._permissions
        node = self._node
        edges = AdminEdges(permissions, node, self.edges)
        sites = AdminSites(permissions, node, self.edges)
        namespace_sites = SitesRoute(permissions, self.edges)
        accounts = AdminAccounts(permissions, node)
        tokens = AdminTokens(permissions, node)
        trust = AdminTrust(permissions, node)
        sign_out = AdminSignOut(permissions, node).sign_out
        sign_in = SignIn(self._replica, node, self._rules)
        cluster = AdminCluster(permissions, node)
        journal = JournalRoutes(permissions, node)
        authority = AdminAuthority(permissions, node)
        archive = AdminArchive(permissions, node)
        namespaces = AdminNamespaces(permissions, node)
        bucket = AdminBucket(permissions, node)
        join_tokens = AdminJoinTokens(permissions, node)
        outbox = OutboxRoutes(permissions, node)
        imports = AdminOutboxImport(permissions, node, self.endpoints.guard)
        access = AdminAccess(permissions, node)
        nodes = AdminNodes(
            permissions,
            self._status,
            self.documents,
            self.edges,
            str(self._config.directory / CA_FILE),
        )
        finalize = AdminFinalize(permissions, node, nodes, self.edges).finalize
        return {
            "open_root": (console_files.redirect, SHOW_CLUSTER),
            "open_console": (console_files.redirect, SHOW_CLUSTER),
            "get_file_of_console": (console_files.console, SHOW_CLUSTER),
            "get_client_for_browsers": (console_files.client, None),
            "get_openapi_document": (console_files.openapi, None),
            "wait_for_arrival": (self._waits.wait, audit_log.AWAIT_ARRIVAL),
            "list_sites_of_namespace": (namespace_sites.list, audit_log.LIST_NAMESPACES),
            "list_outbox": (outbox.list, audit_log.LIST_OUTBOX),
            "get_queued_write": (outbox.show, audit_log.LIST_OUTBOX),
            "drop_queued_write": (outbox.drop, audit_log.DROP_QUEUED),
            "retry_queued_write": (outbox.retry, audit_log.RETRY_QUEUED),
            "list_rules_for_browsers": (sign_in.list, audit_log.LIST_TRUST),
            "get_terms_of_rule": (sign_in.terms, audit_log.LIST_TRUST),
            "sign_in": (sign_in.exchange, audit_log.SIGN_IN),
            "get_metrics": (self.metrics, SHOW_CLUSTER),
            "get_status": (self.status, SHOW_CLUSTER),
            "get_cluster": (nodes.cluster, SHOW_CLUSTER),
            "finalize_upgrade": (finalize, audit_log.FINALIZE),
            "get_traffic": (self.traffic.show, SHOW_CLUSTER),
            "get_own_rights": (self.own_token, SHOW_CLUSTER),
            "ask_node": (nodes.proxy, SHOW_CLUSTER),
            "command_node": (nodes.proxy, audit_log.PROXY_COMMAND),
            "delete_at_node": (nodes.proxy, audit_log.REMOVE_MEMBER),
            "list_members": (cluster.members, SHOW_CLUSTER),
            "remove_member": (cluster.remove_member, audit_log.REMOVE_MEMBER),
            "list_sites": (sites.list, SHOW_CLUSTER),
            "set_sites": (sites.set_many, audit_log.SET_SITE),
            "set_site": (sites.set_one, audit_log.SET_SITE),
            "remove_site": (sites.remove, audit_log.REMOVE_SITE),
            "grant_to_site": (sites.grant, audit_log.SET_SITE),
            "list_edges": (edges.list, SHOW_CLUSTER),
            "set_edge": (edges.change, audit_log.SET_EDGE),
            "remove_edge": (edges.remove, audit_log.REMOVE_EDGE),
            "import_queued_writes": (imports.send, audit_log.IMPORT_OUTBOX),
            "rewind_edges": (edges.rewind, audit_log.REWIND_EDGES),
            "adopt_edges": (edges.adopt, audit_log.ADOPT_EDGES),
            "get_leader": (cluster.leader, SHOW_CLUSTER),
            "move_leader": (cluster.move_leader, audit_log.MOVE_LEADER),
            "force_leader": (cluster.force_leader, audit_log.FORCE_LEADER),
            "rejoin_epoch": (cluster.rejoin, audit_log.REJOIN),
            "list_journal": (journal.show, SHOW_CLUSTER),
            "export_journal": (journal.export, audit_log.EXPORT_JOURNAL),
            "discard_journal": (journal.discard, audit_log.DISCARD_JOURNAL),
            "get_settings": (cluster.settings, SHOW_CLUSTER),
            "change_settings": (cluster.change_settings, audit_log.CHANGE_SETTINGS),
            "list_accounts": (accounts.list, audit_log.LIST_ACCOUNTS),
            "create_account": (accounts.create, audit_log.CREATE_ACCOUNT),
            "change_quota": (accounts.change_quota, audit_log.CHANGE_QUOTA),
            "list_deleted_namespaces": (namespaces.list_deleted, audit_log.LIST_NAMESPACES),
            "delete_namespace_forever": (
                namespaces.delete_forever,
                audit_log.DELETE_NAMESPACE_FOREVER,
            ),
            "undelete_namespace": (namespaces.undelete, audit_log.UNDELETE_NAMESPACE),
            "rename_namespace": (namespaces.rename, audit_log.RENAME_NAMESPACE),
            "change_storage": (bucket.change_storage, audit_log.CHANGE_STORAGE),
            "mark_flags": (namespaces.change_flags, audit_log.CHANGE_FLAGS),
            "get_namespace_quota": (namespaces.show_quota, audit_log.LIST_NAMESPACES),
            "change_namespace_quota": (namespaces.change_quota, audit_log.CHANGE_NAMESPACE_QUOTA),
            "get_bucket": (bucket.show, SHOW_CLUSTER),
            "set_bucket": (bucket.change, audit_log.CHANGE_BUCKET),
            "list_tokens": (tokens.list, audit_log.LIST_TOKENS),
            "create_token": (tokens.create, audit_log.CREATE_TOKEN),
            "revoke_token": (tokens.revoke, audit_log.REVOKE_TOKEN),
            "grant_to_token": (tokens.grant, audit_log.GRANT_TO_TOKEN),
            "sign_out": (sign_out, audit_log.SIGN_OUT),
            "list_trust_rules": (trust.list, audit_log.LIST_TRUST),
            "add_trust_rule": (trust.add, audit_log.ADD_TRUST),
            "remove_trust_rule": (trust.remove, audit_log.REMOVE_TRUST),
            "set_keys_of_trust_rule": (trust.set_keys, audit_log.SET_TRUST_KEYS),
            "list_join_tokens": (join_tokens.list, audit_log.LIST_JOIN_TOKENS),
            "create_join_token": (join_tokens.create, audit_log.CREATE_JOIN_TOKEN),
            "revoke_join_token": (join_tokens.revoke, audit_log.REVOKE_JOIN_TOKEN),
            "list_access": (access.list, audit_log.LIST_TOKENS),
            "get_authority": (authority.show, SHOW_CLUSTER),
            "rotate_authority": (authority.rotate, audit_log.ROTATE_AUTHORITY),
            "start_archive": (archive.start, audit_log.START_ARCHIVE),
            "stop_archive": (archive.stop, audit_log.STOP_ARCHIVE),
        }

    async def _handle_internal_error(self, request: Request, error: Exception) -> Response:
        if is_cloudflare(request.scope):
            self.endpoints.count("/client/v4/other", 500)
            return internal_error_response(request)
        return await self.endpoints.handle_exception(request, error)

    async def metrics(self, request: Request) -> Response:
        """Return the metrics of this node. Each value is the sum over all processes of the node."""
        # Import prometheus_client only here, because many nodes never get a request for metrics.
        from prometheus_client import CONTENT_TYPE_LATEST

        samples = await self._query_node("metrics", dict[str, Any])
        samples |= await self.edges.samples()
        namespaces = self._replica.namespaces()
        with self._replica.view() as view:
            if not view.is_edge:
                samples |= archive_samples(view.transaction)
                samples |= history_samples(view.transaction, namespaces)
            if not view.is_edge and counted_since_ms(view.transaction) is not None:
                expiring = expiring_tokens(view.transaction, time.time())
                samples[TOKEN_EXPIRY] = expiring[0].expires_at if expiring else 0
        if not self._replica.is_edge:
            samples = _BUCKET_ZEROS | samples | bucket_samples(self._replica)
        samples[CERTIFICATE_EXPIRY] = self._earliest_expiry(samples.get(CERTIFICATE_EXPIRY)) or 0
        headers = {"Cache-Control": "no-store"}
        try:
            return Response(exposition(samples), headers=headers, media_type=CONTENT_TYPE_LATEST)
        except RemoteProtocolError as error:
            raise NodeUnavailable(f"the node sent invalid metrics: {error}") from error

    async def own_token(self, request: Request) -> RightsJson:  # async is required by Endpoints
        """Return the token of the request, and what it may see and do."""
        return describe_token(self._permissions, request)

    async def status(self, request: Request) -> NodeStatus:
        """Return the node's status, and the totals of each namespace."""
        seen = None
        if self._replica.is_edge:
            with self._permissions.view_for_any_token(request) as (view, token):
                seen = self._permissions.namespaces(view, token)
        return await self._status(seen)

    async def _status(self, seen: Sequence[StoredNamespace] | None = None) -> NodeStatus:
        status = await self._query_node("status", NodeStatus)
        known = self._replica.namespaces() if seen is None else seen
        status.bucket = bucket_status(self._replica)
        with self._replica.view() as view:
            status.archive = archive_status(view.transaction)
            status.accounts = [account_info(view, account) for account in all_accounts(view)]
            status.namespaces = namespace_statuses(view.transaction, known)
            if not view.is_edge:
                status.namespace_quotas = fullest_namespaces(view.transaction, known)
                soon = time.time() + TOKEN_EXPIRY_WARNING_DAYS * DAY_S
                first = expiring_tokens(view.transaction, time.time())[: NAMED_MAX + 1]
                status.expiring_tokens = [token for token in first if token.expires_at < soon]
        status.refusing_rules = await self._rules.refusing()
        status.certificate_expires_at = self._earliest_expiry(status.certificate_expires_at)
        status.certificate_problem = self._certificate.problem
        for port in self._config.namespace_ports:
            try:
                self._replica.resolve(port.namespace)
            except RequestError:
                what = "this edge lacks" if self._replica.is_edge else "does not exist"
                status.problems.append(
                    f"bind_namespaces has the namespace {port.namespace!r}, which {what}"
                )
        return status

    def _shown(self) -> Shown:
        with self._replica.view() as view:
            return shown_by_member(view.transaction)

    def _earliest_expiry(self, own: int | None) -> int | None:
        """Return when the first certificate of this node expires: its own, or the operator's."""
        return min(filter(None, (own, self._certificate.expires_at())), default=None)

    async def _query_node[T](self, what: str, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(await self._node.query(what), type=kind)
        except msgspec.DecodeError as error:
            raise NodeUnavailable(f"the node sent invalid JSON for its {what}: {error}") from error
