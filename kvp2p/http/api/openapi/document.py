"""The document at /openapi.json: the native routes and those of administration.

Decides: the names of the operations, which generated clients use for their functions.
Keeps true: it is the same at every node, has no secret, and names no host. Tests compare it with
the tables of routes, and with the parameters that the handlers read.
Source: OpenAPI 3.1.0. It allows one operation for each path and method. So where a query parameter
selects another *form* of a request, as `?watch` does, the forms are merged.
"""

import re
from collections.abc import Iterator
from functools import cache
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec

from kvp2p.http.api.admin.other_nodes import PROXIED
from kvp2p.http.api.openapi import schemas
from kvp2p.http.api.openapi.schemas import PARAMETERS, Fields
from kvp2p.schema import admin_documents as admin
from kvp2p.schema import admin_requests as bodies
from kvp2p.schema.documents import Arrival, NamespaceSites
from kvp2p.schema.outbox_documents import OutboxImportResult, OutboxPage, Queued, QueuedWrite
from kvp2p.version import __version__


class RequestForm(NamedTuple):
    """A form of a request. `returns` and `takes` are types of JSON, or else media types.

    `parameters` belong to the request, and `headers` to the response. Both are names in PARAMETERS.
    """

    summary: str
    returns: Any = None
    takes: Any = None
    parameters: str = ""
    headers: str = ""
    statuses: tuple[int, ...] = ()  # by default 200, or 204 if it returns nothing


_BYTES: Final = "application/octet-stream"
_ANY_BYTES: Final = f"{_BYTES} */*"  # a value keeps its type
_FORM: Final = "application/x-www-form-urlencoded"
_MEDIA: Final[Fields] = {
    _BYTES: {"type": "string", "format": "binary"},
    "text/plain": {"type": "string"},
    _FORM: {
        "type": "object",
        "required": ["grant_type"],
        "properties": {
            name: {"type": "string"}
            for name in (
                *("grant_type", "subject_token", "subject_token_type"),
                *("code", "code_verifier", "redirect_uri", "iss"),
            )
        },
    },
}
_READ: Final = "KV-Consistency KV-Min-Version"
_WRITE: Final[Fields] = {"parameters": "KV-Acknowledge", "headers": "KV-Version KV-Visible"}
_KEY_WRITE: Final[Fields] = _WRITE | {"headers": "KV-Version KV-Visible KV-Namespace KV-Repeated"}
_VALUE: Final = RequestForm(
    "Get value",
    f"{_ANY_BYTES} application/json",
    parameters=f"raw {_READ} Range If-Range If-None-Match KV-Wait",
    headers="ETag KV-Version KV-Metadata KV-Expires-At KV-Lag KV-Headers Content-Encoding "
    "Cache-Control Accept-Ranges Content-Range",
    statuses=(200, 206, 304),
)
_KEY: Final = "/v1/{namespace}/{key}"
_FOR_URL_TOKENS: Final = {f"GET {_KEY}", f"HEAD {_KEY}", "GET /v1/{namespace}"}
_PUBLIC: Final = {
    "GET /openapi.json": RequestForm("Get OpenAPI document", dict[str, Any]),
    "GET /healthz": RequestForm("Get health", admin.Health),
    "GET /readyz": RequestForm(
        "Get readiness", schemas.READINESS, None, "for", statuses=(200, 503)
    ),
    "GET /sign-in": RequestForm("List rules for browsers", admin.SignInRules),
    "GET /sign-in/{rule}": RequestForm("Get terms of rule", admin.SignInTerms),
    "POST /sign-in/{rule}": RequestForm("Sign in", admin.SignedIn, _FORM),
}
_NATIVE: Final = {
    f"GET {_KEY}": _VALUE,
    f"GET {_KEY}?version": _VALUE._replace(
        summary="Get an earlier value", parameters=f"raw {_READ} Range If-Range If-None-Match"
    ),
    f"GET {_KEY}?history": RequestForm(
        "List the versions", schemas.HISTORY_PAGE, None, f"authors limit cursor {_READ}"
    ),
    f"HEAD {_KEY}": _VALUE._replace(summary="Check value", returns=None),
    f"PUT {_KEY}": RequestForm("Put value", schemas.WRITTEN, _ANY_BYTES, **_KEY_WRITE)._replace(
        parameters="KV-Metadata KV-Expires-In KV-Expires-At If-Match If-None-Match.put "
        "KV-Acknowledge Content-Encoding Cache-Control Prefer KV-Idempotency-Key"
    ),
    f"DELETE {_KEY}": RequestForm("Delete key", **_KEY_WRITE)._replace(
        parameters="If-Match KV-Acknowledge Prefer KV-Idempotency-Key"
    ),
    "GET /v1/{namespace}": RequestForm(
        "List keys",
        schemas.KEY_PAGE,
        None,
        f"prefix limit cursor delimiter values preview {_READ}",
        "KV-Lag",
    ),
    "GET /v1/{namespace}?at": RequestForm(
        "List the keys at a time",
        schemas.KEY_PAGE,
        None,
        f"changed values prefix limit cursor {_READ}",
    ),
    "GET /v1/{namespace}?key": RequestForm("Get many values", schemas.KEY_PAGE, None, _READ),
    "GET /v1/{namespace}?deleted": RequestForm(
        "List deleted keys", schemas.KEY_PAGE, None, "prefix limit cursor KV-Min-Version"
    ),
    "GET /v1/{namespace}?changes": RequestForm(
        "List the latest writes, the newest first",
        schemas.KEY_PAGE,
        None,
        "authors prefix limit cursor KV-Min-Version",
    ),
    "GET /v1/{namespace}?watch": RequestForm(
        "Send the keys, and then each change, as the events of docs/reference/watch.md",
        schemas.WATCH_EVENT,
        parameters="prefix values skip_existing after lastEventId Last-Event-ID Prefer.watch",
        headers="KV-Cluster",
    ),
    "POST /v1/{namespace}": RequestForm(
        "Write keys", schemas.POSTED, schemas.OPERATIONS, statuses=(200, 207), **_KEY_WRITE
    )._replace(parameters="KV-Acknowledge Prefer KV-Idempotency-Key"),
    "POST /v1/{namespace}?batch": RequestForm(
        "Put and delete keys, each with its own outcome. 207 means that some have an error",
        schemas.POSTED,
        schemas.OPERATIONS,
        "KV-Acknowledge",
        "KV-Version KV-Visible KV-Namespace Retry-After",
    ),
    "POST /v1/{namespace}?url_token": RequestForm(
        "Create a URL token. Send an empty list as the body",
        schemas.POSTED,
        None,
        "prefix.token key.token expires_in",
    ),
    "PUT /v1/{namespace}": RequestForm(
        "Create namespace", schemas.NAMESPACE, statuses=(200, 201), **_WRITE
    ),
    "DELETE /v1/{namespace}": RequestForm("Delete namespace", **_WRITE)._replace(
        parameters="recursive KV-Acknowledge"
    ),
    "GET /v1": RequestForm("List namespaces", schemas.NAMESPACES, None, f"name cursor {_READ}"),
    "POST /flags/{namespace}/try/{key}": RequestForm(
        "Try flag", schemas.FLAG_RESULT, schemas.FLAG_TRIAL
    ),
    "GET /wait": RequestForm(
        "Wait for arrival", Arrival, None, "namespace.wait version.wait site.wait timeout"
    ),
    "GET /sites": RequestForm(
        "List sites of namespace", NamespaceSites, None, "namespace.wait KV-Consistency"
    ),
    "GET /outbox": RequestForm(
        "List outbox", OutboxPage, None, "state namespace.outbox prefix.outbox cursor"
    ),
    "GET /outbox/{write_id}": RequestForm("Get queued write", QueuedWrite),
    "POST /outbox/{write_id}/retry": RequestForm(
        "Retry queued write", Queued, headers="Location", statuses=(202,)
    ),
    "DELETE /outbox/{write_id}": RequestForm("Drop queued write"),
    "GET /metrics": RequestForm("Get metrics", "text/plain"),
}
# The paths are below /admin/v1/.
_ADMIN: Final = {
    "GET self": RequestForm("Get own rights", schemas.RIGHTS, None, "title"),
    "GET status": RequestForm("Get status", admin.NodeStatus),
    "GET cluster": RequestForm("Get cluster", schemas.CLUSTER),
    "GET traffic": RequestForm("Get traffic", schemas.TRAFFIC, None, "after.time"),
    "GET members": RequestForm("List members", schemas.MEMBERS),
    "DELETE members/{node_id}": RequestForm("Remove member"),
    "GET sites": RequestForm("List sites", admin.SiteList, None, "KV-Consistency"),
    "POST sites": RequestForm("Set sites", admin.SiteList, bodies.SitesRequest),
    "PUT sites/{site}": RequestForm("Set site", admin.SiteSettings, bodies.SiteRequest),
    "POST sites/{site}/grant": RequestForm("Grant to site", admin.SiteSettings, bodies.SiteRequest),
    "DELETE sites/{site}": RequestForm("Remove site"),
    "GET edges": RequestForm("List edges", admin.EdgeList, None, "site search limit.edges"),
    "PUT edges/{edge}": RequestForm("Set edge", admin.EdgeSettings, bodies.EdgeChangeRequest),
    "DELETE edges/{edge}": RequestForm("Remove edge"),
    "POST edges/{edge}/import": RequestForm(
        "Import queued writes", OutboxImportResult, bodies.OutboxImportRequest
    ),
    "POST rewind-edges": RequestForm("Rewind edges", None, bodies.EpochRequest),
    "POST adopt-edges": RequestForm("Adopt edges", None, bodies.EpochRequest),
    "GET leader": RequestForm("Get leader", admin.LeaderInfo),
    "POST leader/move": RequestForm("Move leader", None, bodies.NodeRequest),
    "POST leader/force": RequestForm("Force leader"),
    "POST leader/rejoin": RequestForm("Rejoin epoch", None, bodies.NodeRequest),
    "GET leader/journal": RequestForm("List journal", admin.JournalStep, None, "after.version"),
    "GET leader/journal/export": RequestForm(
        "Export journal", admin.JournalStep, None, "after.version"
    ),
    "POST leader/journal/discard": RequestForm("Discard journal", None, bodies.DiscardRequest),
    "GET settings": RequestForm("Get settings", admin.SettingsInfo, None, "KV-Consistency"),
    "PUT settings": RequestForm("Change settings", admin.SettingsInfo, bodies.SettingsRequest),
    "GET accounts": RequestForm("List accounts", admin.AccountList, None, "KV-Consistency"),
    "POST accounts": RequestForm(
        "Create account", admin.AccountInfo, bodies.AccountRequest, statuses=(201,)
    ),
    "PUT accounts/{account_id}/quota": RequestForm(
        "Change quota", admin.AccountInfo, bodies.QuotaRequest
    ),
    "GET deleted-namespaces": RequestForm("List deleted namespaces", admin.DeletedNamespaceList),
    "DELETE namespaces/{namespace_id}": RequestForm("Delete namespace forever", schemas.NAMESPACE),
    "POST namespaces/{namespace_id}/undelete": RequestForm(
        "Undelete namespace", schemas.NAMESPACE, bodies.TitleRequest
    ),
    "PUT namespaces/{namespace_id}/title": RequestForm(
        "Rename namespace", schemas.NAMESPACE, bodies.RenameRequest
    ),
    "PUT namespaces/{namespace_id}/storage": RequestForm(
        "Change storage", admin.NamespaceStorage, bodies.StorageRequest
    ),
    "PUT namespaces/{namespace_id}/flags": RequestForm(
        "Mark flags", admin.NamespaceFlags, bodies.FlagsRequest
    ),
    "GET namespaces/{namespace_id}/quota": RequestForm("Get namespace quota", admin.NamespaceQuota),
    "PUT namespaces/{namespace_id}/quota": RequestForm(
        "Change namespace quota", admin.NamespaceQuota, bodies.NamespaceQuotaRequest
    ),
    "GET bucket": RequestForm("Get bucket", schemas.BUCKET),
    "PUT bucket": RequestForm("Set bucket", schemas.BUCKET, bodies.BucketRequest),
    "GET tokens": RequestForm(
        "List tokens", admin.TokenList, None, "cursor signed_in related_to KV-Consistency"
    ),
    "POST tokens": RequestForm(
        "Create token", admin.TokenInfo, bodies.TokenRequest, statuses=(201,)
    ),
    "DELETE tokens/{token_id}": RequestForm("Revoke token", parameters="with_children"),
    "POST tokens/{token_id}/grant": RequestForm(
        "Grant to token", admin.TokenInfo, bodies.RightsRequest
    ),
    "POST sign-out": RequestForm("Sign out", admin.SignedOut, bodies.SignOutRequest),
    "GET trust": RequestForm("List trust rules", admin.TrustList, None, "KV-Consistency"),
    "POST trust": RequestForm(
        "Add trust rule", admin.TrustInfo, bodies.TrustRequest, statuses=(201,)
    ),
    "DELETE trust/{rule}": RequestForm("Remove trust rule"),
    "PUT trust/{rule}/keys": RequestForm("Set keys of trust rule", None, bodies.TrustKeysRequest),
    "GET join-tokens": RequestForm("List join tokens", admin.JoinTokenList),
    "POST join-tokens": RequestForm(
        "Create join token", admin.NewJoinToken, bodies.JoinTokenRequest, statuses=(201,)
    ),
    "DELETE join-tokens/{token_id}": RequestForm("Revoke join token", schemas.REVOKED),
    "GET access": RequestForm("List access", admin.AccessList, None, "granted_by"),
    "POST cluster/finalize": RequestForm(
        "Finalize upgrade", admin.Finalization, bodies.FinalizeRequest
    ),
    "GET authority": RequestForm("Get authority", admin.AuthorityInfo),
    "POST authority/rotate": RequestForm(
        "Rotate authority", admin.AuthorityInfo, bodies.RotationRequest
    ),
    "PUT archive": RequestForm("Start archive", schemas.ARCHIVE, bodies.ArchiveRequest),
    "DELETE archive": RequestForm("Stop archive"),
}
# Separates the meanings of a name that occurs several times in PARAMETERS.
_SUFFIX: Final = re.compile(r"\.\w+")
# Without a format, generators use 32 bits.
_FORMATS: Final = {"integer": "int64", "number": "double"}
_DESCRIPTION: Final = (
    "The native API and the administration of kvp2p; docs/reference/http-api.md explains them. "
    "HEAD works like GET, except for watches and under /admin/v1/nodes. The lengths of keys and "
    "prefixes count bytes of UTF-8. Integers have no decimal point. "
    "After 504, the outcome of a write is unknown."
)


def request_forms() -> Iterator[tuple[str, RequestForm]]:
    """Yield each form with its method, its path, and the parameter that selects it."""
    yield from (_PUBLIC | _NATIVE).items()
    for line, form in _ADMIN.items():
        yield line.replace(" ", " /admin/v1/"), form
        if PROXIED.fullmatch(re.sub(r"[{}]", "", line)):
            proxied = form._replace(summary=f"{form.summary} at node")
            yield line.replace(" ", " /admin/v1/nodes/{at_node}/"), proxied


@cache
def openapi_json() -> bytes:
    """Return the document."""
    merged: dict[str, dict[str, RequestForm]] = {}
    for whole, form in request_forms():
        line, _, selector = whole.partition("?")
        merged.setdefault(line, {})[selector] = form
    writer = _DocumentWriter()
    paths: Fields = {}
    for line, forms in merged.items():
        method, path = line.split()
        paths.setdefault(path, {})[method.lower()] = writer.operation(line, forms)
    for change in bodies.ChangeRequest.__subclasses__():
        writer.schemas[change.__name__]["minProperties"] = 1
    failure = writer.response([RequestForm("", schemas.FAILURE, headers="Retry-After")], "An error")
    document = {
        "openapi": "3.1.0",
        "info": {"title": "kvp2p", "version": __version__, "description": _DESCRIPTION},
        "servers": [{"url": "."}],  # relative, because a proxy may add a path
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": writer.schemas,
            "responses": {"Failure": failure},
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "urlToken": {"type": "apiKey", "in": "query", "name": "token"},
            },
        },
    }
    _add_formats(document)
    # Only Python's patterns have \Z. A generator fails at `"items":false`, which repeats maxItems.
    return msgspec.json.encode(document).replace(rb'\\Z"', b'$"').replace(b',"items":false', b"")


def _add_formats(part: object) -> None:
    if isinstance(part, dict):
        if number_format := _FORMATS.get(str(part.get("type"))):
            part["format"] = number_format
        part = [*part.values()]
    for item in part if isinstance(part, list) else ():
        _add_formats(item)


class _DocumentWriter:
    """Describes operations, and collects the `schemas` to which they refer."""

    def __init__(self) -> None:
        self.schemas: Fields = {}
        self._schema(schemas.WATCH_DATA)  # a `contentSchema` refers to it

    def operation(self, line: str, forms: dict[str, RequestForm]) -> Fields:
        plain = forms[""]
        in_path = re.findall(r"\{(\w+)\}", line)
        names = " ".join(
            f"{selector} {form.parameters}" for selector, form in forms.items()
        ).split()
        statuses = plain.statuses or (200 if plain.returns else 204,)
        operation: Fields = {
            "operationId": plain.summary.lower().replace(" ", "_"),
            "summary": plain.summary,
            "tags": ["admin" if " /admin/" in line else "keys" if " /v1" in line else "node"],
            "parameters": [
                {"name": name, "in": "path", "required": True} | self._field(name, ".path")
                for name in in_path
            ]
            + [
                {"name": name.partition(".")[0], "in": "header" if name[0].isupper() else "query"}
                | self._field(name)
                | ({"required": True} if name == "namespace.wait" else {})
                for name in dict.fromkeys(names)
            ],
            "responses": {
                str(status): self.response(
                    [] if status == 304 else [*forms.values()], HTTPStatus(status).phrase
                )
                for status in statuses
            }
            | {status: {"$ref": "#/components/responses/Failure"} for status in ("4XX", "5XX")},
        }
        if "Prefer" in names:
            # For a delete, a described body would change the result type of generated functions.
            queued = RequestForm(
                "", plain.returns and Queued, headers="Location Preference-Applied"
            )
            operation["responses"]["202"] = self.response([queued], "Queued at this edge")
        if len(forms) > 1:
            operation["description"] = "\n".join(
                f"* {f'With `{selector}`' if selector else 'By default'}: {form.summary}. "
                f"Parameters: {', '.join(_SUFFIX.sub('', form.parameters).split())}."
                for selector, form in forms.items()
            )
        if plain.takes:
            # Without an optional JSON body, generated clients fail, or send `null`.
            is_needed = plain.takes != _ANY_BYTES
            operation["requestBody"] = {"required": is_needed} | self._content([plain.takes])
        if line in _PUBLIC:
            operation["security"] = []
        elif line in _FOR_URL_TOKENS:
            operation["security"] = [{"token": []}, {"urlToken": []}]
        return operation

    def response(self, forms: list[RequestForm], description: str) -> Fields:
        headers = {name: self._field(name) for form in forms for name in form.headers.split()}
        content = self._content([form.returns for form in forms if form.returns])
        return {"description": description} | content | ({"headers": headers} if headers else {})

    def _content(self, kinds: list[Any]) -> Fields:
        """Describe the media types in the order of `kinds`: some generators use only the first."""
        found: dict[str, list[Fields]] = {}
        for kind in dict.fromkeys(kinds):
            own_media = "text/event-stream" if kind is schemas.WATCH_EVENT else "application/json"
            for media in kind.split() if isinstance(kind, str) else [own_media]:
                schema = _MEDIA.get(media, {}) if isinstance(kind, str) else self._schema(kind)
                found.setdefault(media, []).append(schema)
        content = {
            media: {"schema": {"anyOf": each} if each[1:] else each[0]}
            for media, each in found.items()
        }
        return {"content": content} if content else {}

    def _field(self, name: str, suffix: str = "") -> Fields:
        kind, description = PARAMETERS.get(name + suffix) or PARAMETERS[name]
        return {"schema": self._schema(kind)} | (
            {"description": description} if description else {}
        )

    def _schema(self, kind: Any) -> Fields:
        place = "#/components/schemas/{name}"
        (schema,), named = msgspec.json.schema_components([kind], ref_template=place)
        self.schemas |= named
        return schema
