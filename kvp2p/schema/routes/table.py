"""The table of routes: one row for each request of the native API and of administration.

Three things follow from it, so they cannot differ:
* The router of the api process (`http/api/endpoints.py`) binds a handler to each of `API_ROUTES`.
  It checks the row's permission and query parameters before it calls the handler.
* /openapi.json describes `described_routes()`.
* `scripts/docs_tables` writes `ADMIN_ROUTES` into docs/reference/http-api.md.

The gateways match `GATEWAY_ROUTES` on bytes, for speed. Tests compare them with these rows.
Cloudflare's protocols and OFREP have specifications of their own, and no rows here.
"""

from collections.abc import Iterator
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

from kvp2p.schema import admin_documents as admin
from kvp2p.schema import admin_requests as bodies
from kvp2p.schema.documents import Arrival, NamespaceSites
from kvp2p.schema.outbox_documents import OutboxImportResult, OutboxPage, Queued, QueuedWrite
from kvp2p.schema.routes import admin_json
from kvp2p.schema.routes import native_json as native

ADMIN_PREFIX: Final = "/admin/v1/"
BYTES: Final = "application/octet-stream"
ANY_BYTES: Final = f"{BYTES} */*"  # a value keeps its type
FORM: Final = "application/x-www-form-urlencoded"


class Access(Enum):
    """The permission that a request needs, in the words of the reference."""

    PUBLIC = "no token"
    ANY_TOKEN = "any token"
    KEYS = "a permission on its keys"
    KEYS_OR_URL = "a permission on its keys, or a URL token"
    METRICS = "`metrics` or `read`"
    STATUS = "`admin`; at an edge, `read`"
    NAMESPACE_ADMIN = "`admin` on the namespace"
    ACCOUNT_ADMIN = "`admin` on the account"
    CLUSTER_ADMIN = "`admin`"
    ADMIN_OR_ITSELF = "`admin`, or a signed-in token for itself"


class ApiRoute(NamedTuple):
    """One row. `returns` and `takes` are msgspec types of JSON, or else media types.

    `line` has the method and the path. If a query parameter selects another *form* of the request,
    it follows, as in `GET /v1/{namespace}?watch`. `parameters` belong to the request, and `headers`
    to the response. Both are names in `parameters.py`, with spaces between them.
    """

    line: str
    summary: str  # it gives the operation id, so a change breaks generated clients
    returns: Any = None
    takes: Any = None
    parameters: str = ""
    headers: str = ""
    statuses: tuple[int, ...] = ()  # by default 200, or 204 if it returns nothing
    access: Access = Access.KEYS
    needs_member: bool = False  # an edge refuses it
    is_administration: bool = False  # the setting `admin_addresses` limits it
    is_proxied: bool = False  # it concerns one node, so it also works below /admin/v1/nodes/ID
    ignores_query: bool = False  # otherwise, unknown parameters are rejected

    @property
    def operation_id(self) -> str:
        """The name of the request, in /openapi.json and in generated clients."""
        return self.summary.lower().replace(" ", "_")

    @property
    def query_names(self) -> list[str]:
        """The query parameters, as a request names them."""
        return [name.partition(".")[0] for name in self.parameters.split() if name[0].islower()]

    @property
    def successes(self) -> tuple[int, ...]:
        """The statuses of the responses that are no errors."""
        return self.statuses or (200 if self.returns else 204,)


def _admin(line: str, *row: Any, **fields: Any) -> ApiRoute:
    """Return a row below /admin/v1/. By default, it needs a member and an admin of the cluster."""
    route = ApiRoute(line.replace(" ", f" {ADMIN_PREFIX}"), *row)._replace(
        access=Access.CLUSTER_ADMIN, needs_member=True, is_administration=True
    )
    return route._replace(**fields)


_public: Final = partial(ApiRoute, access=Access.PUBLIC)
_sign_in: Final = partial(_public, needs_member=True)
_file: Final = partial(_public, ignores_query=True)
_console: Final = partial(_file, is_administration=True)
_keys: Final = partial(ApiRoute, returns=native.KeyPageJson)
_post: Final = partial(ApiRoute, returns=native.WrittenOrUrlTokenJson, takes=native.OperationsJson)

_CREATED: Final = (201,)
_KEY: Final = "/v1/{namespace}/{key}"
_READ: Final = "KV-Consistency KV-Min-Version"
_PAGE: Final = "prefix limit cursor"
_WRITE: Final = "KV-Acknowledge Prefer KV-Idempotency-Key"
_WRITTEN: Final = "KV-Version KV-Visible"
_KEY_WRITTEN: Final = f"{_WRITTEN} KV-Namespace KV-Repeated"
_VALUE: Final = ApiRoute(
    f"GET {_KEY}",
    "Get value",
    f"{ANY_BYTES} application/json",
    parameters=f"raw {_READ} Range If-Range If-None-Match KV-Wait",
    headers="ETag KV-Version KV-Metadata KV-Expires-At KV-Lag KV-Headers Content-Encoding "
    "Cache-Control Accept-Ranges Content-Range",
    statuses=(200, 206, 304),
    access=Access.KEYS_OR_URL,
)

# The formatter would give each cell of a long row its own line.
# fmt: off
GATEWAY_ROUTES: Final = (
    _public("GET /healthz", "Get health", admin.Health),
    _public("GET /readyz", "Get readiness", native.ReadinessJson, parameters="for",
            statuses=(200, 503)),
    _VALUE,
    _VALUE._replace(line=f"GET {_KEY}?version", summary="Get an earlier value",
                    parameters=f"raw {_READ} Range If-Range If-None-Match"),
    ApiRoute(f"GET {_KEY}?history", "List the versions", native.HistoryPageJson,
             parameters=f"authors limit cursor {_READ}"),
    _VALUE._replace(line=f"HEAD {_KEY}", summary="Check value", returns=None),
    ApiRoute(f"PUT {_KEY}", "Put value", native.WrittenJson, ANY_BYTES, headers=_KEY_WRITTEN,
             parameters="KV-Metadata KV-Expires-In KV-Expires-At If-Match If-None-Match.put "
             "KV-Acknowledge Content-Encoding Cache-Control Prefer KV-Idempotency-Key"),
    ApiRoute(f"DELETE {_KEY}", "Delete key", parameters=f"If-Match {_WRITE}", headers=_KEY_WRITTEN),
    _keys("GET /v1/{namespace}", "List keys", headers="KV-Lag", access=Access.KEYS_OR_URL,
          parameters=f"{_PAGE} delimiter values preview {_READ}"),
    _keys("GET /v1/{namespace}?at", "List the keys at a time",
          parameters=f"changed values {_PAGE} {_READ}"),
    _keys("GET /v1/{namespace}?key", "Get many values", parameters=_READ),
    _keys("GET /v1/{namespace}?deleted", "List deleted keys", parameters=f"{_PAGE} KV-Min-Version"),
    _keys("GET /v1/{namespace}?changes", "List the latest writes, the newest first",
          parameters=f"authors {_PAGE} KV-Min-Version"),
    ApiRoute("GET /v1/{namespace}?watch",
             "Send the keys, and then each change, as the events of docs/reference/watch.md",
             native.WatchEventJson, headers="KV-Cluster",
             parameters="prefix values skip_existing after lastEventId Last-Event-ID Prefer.watch"),
    _post("POST /v1/{namespace}", "Write keys", parameters=_WRITE, headers=_KEY_WRITTEN,
          statuses=(200, 207)),
    _post("POST /v1/{namespace}?batch",
          "Put and delete keys, each with its own outcome. 207 means that some have an error",
          parameters="KV-Acknowledge", headers=f"{_WRITTEN} KV-Namespace Retry-After"),
    _post("POST /v1/{namespace}?url_token", "Create a URL token. Send an empty list as the body",
          takes=None, parameters="prefix.token key.token expires_in"),
    ApiRoute("PUT /v1/{namespace}", "Create namespace", native.NamespaceJson,
             parameters="KV-Acknowledge", headers=_WRITTEN, statuses=(200, 201)),
    ApiRoute("DELETE /v1/{namespace}", "Delete namespace", parameters="recursive KV-Acknowledge",
             headers=_WRITTEN),
    ApiRoute("GET /v1", "List namespaces", native.NamespaceListJson,
             parameters=f"name cursor {_READ}"),
    ApiRoute("POST /flags/{namespace}/try/{key}", "Try flag", native.FlagResultJson,
             native.FlagTrialJson),
)

_PROGRAM_ROUTES: Final = (
    _file("GET /openapi.json", "Get OpenAPI document", dict[str, Any]),
    _sign_in("GET /sign-in", "List rules for browsers", admin.SignInRules),
    _sign_in("GET /sign-in/{rule}", "Get terms of rule", admin.SignInTerms),
    _sign_in("POST /sign-in/{rule}", "Sign in", admin.SignedIn, FORM),
    ApiRoute("GET /wait", "Wait for arrival", Arrival,
             parameters="namespace.wait version.wait site.wait timeout"),
    ApiRoute("GET /sites", "List sites of namespace", NamespaceSites,
             parameters="namespace.wait KV-Consistency", needs_member=True),
    ApiRoute("GET /outbox", "List outbox", OutboxPage,
             parameters="state namespace.outbox prefix.outbox cursor"),
    ApiRoute("GET /outbox/{write_id}", "Get queued write", QueuedWrite),
    ApiRoute("POST /outbox/{write_id}/retry", "Retry queued write", Queued, headers="Location",
             statuses=(202,)),
    ApiRoute("DELETE /outbox/{write_id}", "Drop queued write"),
)

ADMIN_ROUTES: Final = (
    ApiRoute("GET /metrics", "Get metrics", "text/plain", access=Access.METRICS,
             is_administration=True, ignores_query=True),
    _admin("GET self", "Get own rights", admin_json.RightsJson, parameters="title",
           access=Access.ANY_TOKEN, needs_member=False),
    _admin("GET status", "Get status", admin.NodeStatus, access=Access.STATUS, needs_member=False,
           is_proxied=True),
    _admin("GET cluster", "Get cluster", admin_json.ClusterJson),
    _admin("GET traffic", "Get traffic", admin_json.TrafficJson, parameters="after.time",
           is_proxied=True),
    _admin("GET members", "List members", admin_json.MemberListJson, is_proxied=True),
    _admin("DELETE members/{node_id}", "Remove member", is_proxied=True),
    _admin("GET sites", "List sites", admin.SiteList, parameters="KV-Consistency"),
    _admin("POST sites", "Set sites", admin.SiteList, bodies.SitesRequest),
    _admin("PUT sites/{site}", "Set site", admin.SiteSettings, bodies.SiteRequest),
    _admin("POST sites/{site}/grant", "Grant to site", admin.SiteSettings, bodies.SiteRequest),
    _admin("DELETE sites/{site}", "Remove site"),
    _admin("GET edges", "List edges", admin.EdgeList, parameters="site search limit.edges"),
    _admin("PUT edges/{edge}", "Set edge", admin.EdgeSettings, bodies.EdgeChangeRequest),
    _admin("DELETE edges/{edge}", "Remove edge"),
    _admin("POST edges/{edge}/import", "Import queued writes", OutboxImportResult,
           bodies.OutboxImportRequest),
    _admin("POST rewind-edges", "Rewind edges", None, bodies.EpochRequest),
    _admin("POST adopt-edges", "Adopt edges", None, bodies.EpochRequest),
    _admin("GET leader", "Get leader", admin.LeaderInfo),
    _admin("POST leader/move", "Move leader", None, bodies.NodeRequest, is_proxied=True),
    _admin("POST leader/force", "Force leader", is_proxied=True),
    _admin("POST leader/rejoin", "Rejoin epoch", None, bodies.NodeRequest, is_proxied=True),
    _admin("GET leader/journal", "List journal", admin.JournalStep, parameters="after.version",
           is_proxied=True),
    _admin("GET leader/journal/export", "Export journal", admin.JournalStep,
           parameters="after.version", is_proxied=True),
    _admin("POST leader/journal/discard", "Discard journal", None, bodies.DiscardRequest,
           is_proxied=True),
    _admin("GET settings", "Get settings", admin.SettingsInfo, parameters="KV-Consistency"),
    _admin("PUT settings", "Change settings", admin.SettingsInfo, bodies.SettingsRequest),
    _admin("GET accounts", "List accounts", admin.AccountList, parameters="KV-Consistency"),
    _admin("POST accounts", "Create account", admin.AccountInfo, bodies.AccountRequest,
           statuses=_CREATED),
    _admin("PUT accounts/{account_id}/quota", "Change quota", admin.AccountInfo,
           bodies.QuotaRequest),
    _admin("GET deleted-namespaces", "List deleted namespaces", admin.DeletedNamespaceList,
           access=Access.NAMESPACE_ADMIN),
    _admin("DELETE namespaces/{namespace_id}", "Delete namespace forever", native.NamespaceJson,
           access=Access.NAMESPACE_ADMIN),
    _admin("POST namespaces/{namespace_id}/undelete", "Undelete namespace", native.NamespaceJson,
           bodies.TitleRequest, access=Access.NAMESPACE_ADMIN),
    _admin("PUT namespaces/{namespace_id}/title", "Rename namespace", native.NamespaceJson,
           bodies.RenameRequest, access=Access.NAMESPACE_ADMIN),
    _admin("PUT namespaces/{namespace_id}/storage", "Change storage", admin.NamespaceStorage,
           bodies.StorageRequest),
    _admin("PUT namespaces/{namespace_id}/flags", "Mark flags", admin.NamespaceFlags,
           bodies.FlagsRequest, access=Access.NAMESPACE_ADMIN),
    _admin("GET namespaces/{namespace_id}/quota", "Get namespace quota", admin.NamespaceQuota,
           access=Access.NAMESPACE_ADMIN),
    _admin("PUT namespaces/{namespace_id}/quota", "Change namespace quota", admin.NamespaceQuota,
           bodies.NamespaceQuotaRequest, access=Access.ACCOUNT_ADMIN),
    _admin("GET bucket", "Get bucket", admin_json.BucketJson),
    _admin("PUT bucket", "Set bucket", admin_json.BucketJson, bodies.BucketRequest),
    _admin("GET tokens", "List tokens", admin.TokenList,
           parameters="cursor signed_in related_to KV-Consistency"),
    _admin("POST tokens", "Create token", admin.TokenInfo, bodies.TokenRequest, statuses=_CREATED),
    _admin("DELETE tokens/{token_id}", "Revoke token", parameters="with_children",
           access=Access.ADMIN_OR_ITSELF),
    _admin("POST tokens/{token_id}/grant", "Grant to token", admin.TokenInfo, bodies.RightsRequest,
           access=Access.ACCOUNT_ADMIN),
    _admin("POST sign-out", "Sign out", admin.SignedOut, bodies.SignOutRequest),
    _admin("GET trust", "List trust rules", admin.TrustList, parameters="KV-Consistency"),
    _admin("POST trust", "Add trust rule", admin.TrustInfo, bodies.TrustRequest, statuses=_CREATED),
    _admin("DELETE trust/{rule}", "Remove trust rule"),
    _admin("PUT trust/{rule}/keys", "Set keys of trust rule", None, bodies.TrustKeysRequest),
    _admin("GET join-tokens", "List join tokens", admin.JoinTokenList),
    _admin("POST join-tokens", "Create join token", admin.NewJoinToken, bodies.JoinTokenRequest,
           statuses=_CREATED),
    _admin("DELETE join-tokens/{token_id}", "Revoke join token", admin_json.RevokedJson),
    _admin("GET access", "List access", admin.AccessList, parameters="granted_by"),
    _admin("POST cluster/finalize", "Finalize upgrade", admin.Finalization, bodies.FinalizeRequest),
    _admin("GET authority", "Get authority", admin.AuthorityInfo),
    _admin("POST authority/rotate", "Rotate authority", admin.AuthorityInfo,
           bodies.RotationRequest),
    _admin("PUT archive", "Start archive", admin_json.ArchiveJson, bodies.ArchiveRequest),
    _admin("DELETE archive", "Stop archive"),
)
# fmt: on

_AT_NODE: Final = "nodes/{node_id}/{route:path}"
# Files for browsers, and the routes that serve all rows with `is_proxied`.
_UNDESCRIBED_ROUTES: Final = (
    _console("GET /", "Open root"),
    _console("GET /console", "Open console"),
    _console("GET /console/{name:path}", "Get file of console"),
    _file("GET /kvp2p.js", "Get client for browsers"),
    _admin(f"GET {_AT_NODE}", "Ask node", parameters="after"),
    _admin(f"POST {_AT_NODE}", "Command node", parameters="after"),
    _admin(f"DELETE {_AT_NODE}", "Delete at node", parameters="after"),
)

API_ROUTES: Final = _PROGRAM_ROUTES + ADMIN_ROUTES + _UNDESCRIBED_ROUTES


def described_routes() -> Iterator[ApiRoute]:
    """Yield the rows of /openapi.json. A proxied row comes again, with its path below a node."""
    for route in GATEWAY_ROUTES + _PROGRAM_ROUTES + ADMIN_ROUTES:
        yield route
        if route.is_proxied:
            line = route.line.replace(ADMIN_PREFIX, ADMIN_PREFIX + "nodes/{at_node}/")
            yield route._replace(line=line, summary=f"{route.summary} at node")
