"""The parameters and bodies of the API, as types from which msgspec makes JSON Schemas.

Only JSON that has no type elsewhere is described here. Its handlers build it from bytes for speed,
or parse it by hand for exact error messages. `tests/system/openapi` compares it with a real node.
There is no union of objects, because generators of clients cannot tell its members apart. One
object has the fields of all members instead.
"""

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, defstruct

from kvp2p.core import limits
from kvp2p.core.data.outbox import WRITE_ID_BYTES
from kvp2p.core.data.row import VALUE_HEADERS
from kvp2p.core.errors import Applied
from kvp2p.schema import admin_documents as admin
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.store.reads.watch import EventKind

Fields = dict[str, Any]


def record(
    name: str, required: Fields, optional: Fields | None = None, doc: str = "", **options: Any
) -> Any:
    """Return the type of a JSON object. `options` are those of `msgspec.Struct`."""
    others = [(field, kind, UNSET) for field, kind in (optional or {}).items()]
    return defstruct(
        name, [*required.items(), *others], kw_only=True, namespace={"__doc__": doc}, **options
    )


def _closed(name: str, required: Fields, optional: Fields, **options: Any) -> Any:
    """Return the type of a request that rejects unknown fields, and treats null as missing."""
    nullable = {field: kind if kind is Any else kind | None for field, kind in optional.items()}
    return record(name, required, nullable, forbid_unknown_fields=True, **options)


def _with(kind: Any, **rules: Any) -> Any:
    return Annotated[kind, Meta(**rules)]


def _number(least: int, most: int) -> Any:
    return _with(int, ge=least, le=most)


def _text(most: int) -> Any:
    return _with(str, min_length=1, max_length=most)


def _list(kind: Any, most: int | None = None) -> Any:
    return _with(list[kind], min_length=most and 1, max_length=most)


_TOKEN_ID: Final = _with(str, pattern="^[0-9a-f]{16}$")
ID: Final = _with(str, pattern="^[0-9a-f]{32}$")
VERSION: Final = _with(str, pattern="^[0-9a-f]{40}$")
_KEY = _text(limits.KEY_BYTES_MAX)
_TITLE = _text(limits.NAMESPACE_TITLE_CHARS_MAX)
_EXPIRES_IN: Final = _number(limits.TTL_SECONDS_MIN, limits.EXPIRES_IN_MAX)
_EXPIRES_AT: Final = _number(1, limits.EXPIRES_AT_MAX)
_Acknowledge = Literal["majority", "all"]

# The type and the meaning of each parameter. The name of a header begins with a capital letter.
# Where a name has several meanings, a dot and a word follow it.
PARAMETERS: Final[dict[str, tuple[Any, str]]] = {
    "namespace": (_TITLE, "Its title or its id."),
    "key.path": (_KEY, "It may contain slashes."),
    **dict.fromkeys(("account_id", "namespace_id", "node_id"), (ID, "")),
    "at_node": (ID, "The id of the member that shall answer."),
    "write_id": (_with(str, pattern=f"^[0-9a-f]{{{2 * WRITE_ID_BYTES}}}$"), "That of a 202."),
    "state": (
        Literal["waiting", "applied", "rejected", "unknown", "waiting,applied", "rejected,unknown"],
        "Only the writes in these states. By default, all that reads at this edge do not show.",
    ),
    "namespace.outbox": (_TITLE, "Only the writes to the namespace with this title or id."),
    "prefix.outbox": (str, "Only the writes with a key that begins with it."),
    "token_id": (_TOKEN_ID, ""),
    "rule": (_with(str, min_length=1), "The name of a trust rule."),
    **dict.fromkeys(("edge", "site.path"), (_with(str, min_length=1), "Its name.")),
    **dict.fromkeys(
        ("history", "watch", "deleted", "changes", "url_token", "batch"),
        (bool, "Selects this form."),
    ),
    "prefix": (_with(str, max_length=limits.KEY_BYTES_MAX), "Only keys that begin with it."),
    "limit": (_number(1, limits.LIST_KEYS_MAX), "The most items of a page."),
    "name": (_with(str, min_length=1), "Only the namespace with this title or id."),
    "cursor": (str, "The cursor of the previous page."),
    "delimiter": (str, "Keys that have it after the prefix are listed as `prefixes`."),
    "version": (VERSION, "An earlier version."),
    "at": (_with(str, pattern="^([0-9]{1,15}|[0-9a-f]{40})$"), "Unix milliseconds, or a version."),
    "authors": (bool, "Ask all members who wrote the versions. A page then has at most 100."),
    "changed": (bool, "Only keys that differ now."),
    "values": (bool, "Also send small values."),
    "preview": (_number(0, 10**9 - 1), "Also send so many bytes of values."),
    "key": (_list(_KEY, limits.BULK_GET_KEYS_MAX), "Keys that do not exist are left out."),
    "prefix.token": (_KEY, "The token opens only keys that begin with it."),
    "key.token": (_KEY, "The only key that the token opens. It excludes `prefix`."),
    "raw": (bool, "Send the stored headers only in KV-Headers, so that no library acts on them."),
    "recursive": (bool, "Also if it has keys. Without this, such a namespace gets 409."),
    "skip_existing": (bool, "Send only changes."),
    **dict.fromkeys(("after", "lastEventId", "Last-Event-ID"), (str, "The id of the last event.")),
    "expires_in": (_number(limits.URL_TOKEN_SECONDS_MIN, limits.URL_TOKEN_SECONDS_MAX), "Seconds."),
    "for": (Literal["writes", "current"], "Ask whether the node accepts writes, or has no lag."),
    "after.time": (_number(0, 10**12 - 1), "Unix seconds."),
    "after.version": (VERSION, "`upto` of the previous part."),
    "site": (str, "Only the edges of this site."),
    "namespace.wait": (_TITLE, "Its title or its id."),
    "version.wait": (VERSION, "That of a write. By default, all writes so far."),
    "site.wait": (
        _with(str, pattern=f"^[A-Za-z0-9._*-]{{1,{limits.EDGE_NAME_CHARS_MAX}}}$"),
        "Only the edges of these sites. `*` matches any text.",
    ),
    "timeout": (
        _number(0, limits.WAIT_SECONDS_MAX),
        "Seconds to wait until the arrival is `complete`. By default, the node answers at once.",
    ),
    "title": (str, "Only the namespace with this title."),
    "search": (str, "A part of a name or a site."),
    "limit.edges": (_number(0, 999_999), "Edges that need attention come first."),
    "granted_by": (_TOKEN_ID, "Only what this token or its descendants have granted."),
    "signed_in": (bool, "Only the tokens from trust rules, or only the others."),
    "related_to": (_TOKEN_ID, "Only this token, its descendants, and those of its subject."),
    "with_children": (bool, "Also revoke all descendants."),
    "KV-Consistency": (
        Literal["local", "linearizable"],
        "`linearizable` shows all earlier writes.",
    ),
    "KV-Min-Version": (VERSION, "Wait until the node has this version."),
    "KV-Wait": (_number(1, limits.KEY_WAIT_SECONDS_MAX), "Seconds to wait for a change."),
    "KV-Acknowledge": (_Acknowledge, "Which voters must have the write."),
    "KV-Idempotency-Key": (
        _with(str, pattern=f"^[!-~]{{1,{limits.IDEMPOTENCY_KEY_BYTES_MAX}}}$"),
        (
            "A unique name for the write, such as a UUID. A repetition changes nothing. The header "
            "Idempotency-Key does the same."
        ),
    ),
    "KV-Repeated": (Literal["true"], "An earlier write with this idempotency key was applied."),
    "Prefer": (
        str,
        (
            "With `respond-async`, an edge queues the write, and answers 202. Generated clients "
            "can read that answer only for `write_keys`."
        ),
    ),
    "Prefer.watch": (
        str,
        (
            "With `await-prefix=TEXT`, only large values of keys with this prefix delay a watch. "
            "With `marks`, it also has the marks of bulk changes that concern its prefix. "
            "With `not-before=CLUSTER.ID`, a node that is behind this event sends no keys."
        ),
    ),
    "Preference-Applied": (Literal["respond-async"], ""),
    "Location": (str, "The path at this edge that tells the state of the write."),
    "KV-Metadata": (str, f"JSON of up to {limits.METADATA_BYTES_MAX} bytes."),
    "KV-Expires-In": (_EXPIRES_IN, "Seconds until the key expires."),
    "KV-Expires-At": (_EXPIRES_AT, "When the key expires, in unix seconds."),
    "If-Match": (_with(str, pattern=r'^(\*|"[0-9a-f]{40}")$'), "The key must have this ETag."),
    "If-None-Match": (str, "304 if the key has this ETag."),
    "If-None-Match.put": (Literal["*"], "The key must not exist."),
    **dict.fromkeys(("Content-Encoding", "Cache-Control"), (str, "The value keeps it.")),
    "Range": (str, "One range, such as `bytes=0-99`."),
    "If-Range": (str, "Ignore Range unless the key has this ETag."),
    **dict.fromkeys(("Accept-Ranges", "Content-Range"), (str, "")),
    "KV-Headers": (str, "With `raw`: the stored headers, as JSON."),
    "ETag": (str, "The version, in quotes."),
    "KV-Version": (VERSION, ""),
    "KV-Visible": (Literal["pending"], "This node does not show the write yet."),
    "KV-Namespace": (str, "The id and the percent-encoded title, with a space between them."),
    "KV-Cluster": (str, "The id of the cluster."),
    "KV-Lag": (int, "For how many seconds the node may have missed writes."),
    "Retry-After": (int, "Seconds to wait after 429 and 503."),
}

_CODES: Final = (
    f"* `{code}` ({error.status}): {error.meaning}" for code, error in ERROR_STATUSES.items()
)
_CODE: Final = _with(
    str, description="\n".join(_CODES), extra_json_schema={"enum": [*ERROR_STATUSES]}
)
_ERROR: Final = {"code": _CODE, "message": str, "retryable": bool, "applied": Applied}
_PROBLEM: Final = record("Problem", _ERROR, {"limit": int})
FAILURE: Final = record("Failure", {"error": _PROBLEM})
READINESS: Final = record("Readiness", {"ready": bool, "reason": str})

# --- keys


_HEADERS: Final = record(
    "ValueHeaders",
    {},
    {name.replace("-", "_"): _with(str, pattern="^[ -~]*$") for name in VALUE_HEADERS},
    rename="kebab",
    forbid_unknown_fields=True,
)
_ROW: Final[Fields] = {"size": int, "headers": _HEADERS, "metadata": Any, "expires_at": int}
_OLD_ROW: Final = _ROW | {"has_value": bool}
_VALUE: Final[Fields] = {"value": str, "base64": bool}
_STATE: Final = record(
    "KeyState", {"version": VERSION}, _OLD_ROW | {"content": record("Content", {}, _VALUE)}
)
_AUTHOR: Final = record(
    "Author", {"token": str, "token_id": str}, {"subject": str, "rule": str, "is_unverified": bool}
)
_AUTHORED: Final[Fields] = {"by": _AUTHOR, "silent_members": list[str]}
_CHANGE: Final[Fields] = {"time_ms": int, "before": _STATE, "after": _STATE} | dict.fromkeys(
    ("is_before_unknown", "is_same", "has_other_keys"), bool
)
_LISTED: Final = record(
    "ListedKey",
    {"name": str},
    _ROW
    | _VALUE
    | {"version": VERSION, "deleted_ms": int, "then": _STATE, "now": _STATE}
    | _CHANGE
    | _AUTHORED,
    doc="With `at`, a key has `then` or `now`, or both. Otherwise it has a `version`. "
    "With `changes`, it has `time_ms`, and those of `before`, `after` and `now` that are values.",
)
KEY_PAGE: Final = record(
    "KeyPage",
    {"keys": _list(_LISTED)},
    {"list_complete": bool, "cursor": str, "prefixes": list[str], "version": VERSION}
    | {"complete_since_ms": int},
    doc="`list_complete` is missing only with `key`. `version` is there only with `at`, and "
    "`complete_since_ms` only with `changes`.",
)
_EVENT: Final = record(
    "KeyVersion",
    {"version": VERSION, "event": Literal["put", "delete"], "time_ms": int, "current": bool},
    _OLD_ROW | _AUTHORED,
)
HISTORY_PAGE: Final = record(
    "HistoryPage", {"versions": _list(_EVENT), "list_complete": bool}, {"cursor": str}
)
WATCH_DATA: Final = record(
    "WatchData",
    {},
    {"key": str, "version": VERSION, **_ROW, **_VALUE, "more": bool, "lag_s": int}
    | {"catching_up": bool, "waiting": str, "code": str, "message": str, "retryable": bool},
    doc="The JSON in an event. docs/reference/watch.md says which event has which fields.",
)
_EVENT_NAME: Final = _with(str, extra_json_schema={"enum": [*EventKind, "heartbeat", "end"]})
_EVENT_DATA: Final = _with(
    str,
    extra_json_schema={
        "contentMediaType": "application/json",
        "contentSchema": {"$ref": "#/components/schemas/WatchData"},
    },
)
WATCH_EVENT: Final = record(
    "WatchEvent",
    {"event": _EVENT_NAME, "data": _EVENT_DATA},
    {"id": str, "retry": int},
    doc="One server-sent event of a watch.",
)
WRITTEN: Final = record("Written", {"version": VERSION})
_RESULT: Final = record(
    "KeyResult",
    {},
    {"version": VERSION, "status": int, "error": _PROBLEM},
    doc="A key that was written has a `version`. The others have a `status` and an `error`.",
)
POSTED: Final = record(
    "WrittenOrUrlToken",
    {},
    {"version": VERSION, "values": dict[str, int], "results": _list(_RESULT)}
    | {"id": str, "edge": str, "token": str, "expires_at": int},
    doc="An atomic write returns `version`, and the `values` of counters. `batch` returns "
    "`results`, in the order of the operations. A queued write returns `id` and `edge`. "
    "`url_token` returns the others.",
)
_OPERATION: Final = _closed(
    "KeyOperation",
    {"op": Literal["put", "increment", "delete"], "key": _KEY},
    {
        "if_version": VERSION,
        "if_exists": bool,
        **_VALUE,
        "by": _number(-limits.COUNTER_MAX, limits.COUNTER_MAX),
        "headers": _HEADERS,
        "metadata": Any,
        "expires_in": _EXPIRES_IN,
        "expires_at": _EXPIRES_AT,
    },
    doc="A put needs `value`. Only an increment has `by`. A delete has only conditions.",
)
OPERATIONS: Final = _with(
    _list(_OPERATION),
    max_length=limits.BATCH_OPERATIONS_MAX,
    description=f"Without `batch`, up to {limits.ATOMIC_OPERATIONS_MAX}. With it, no increments.",
)
NAMESPACE: Final = record(
    "Namespace",
    {"id": ID, "title": str},
    {
        "version": VERSION,
        "keys": int,
        "bucket_threshold": int,
        "is_moving": bool,
        "has_flags": bool,
        "history_since_ms": int,
        "history_room_bytes": int,
    },
)
NAMESPACES: Final = record("NamespaceList", {"namespaces": _list(NAMESPACE)}, {"cursor": str})
FLAG_TRIAL: Final = record(
    "FlagTrial", {"flag": Any}, {"context": dict[str, Any]}, forbid_unknown_fields=True
)
FLAG_RESULT: Final = record(
    "FlagResult",
    {"key": str},
    {"value": Any, "variant": str, "reason": str, "metadata": dict[str, Any]}
    | {"errorCode": str, "errorDetails": str},
    doc="A result as in OFREP. If the rule fails for the context, it has only the error.",
)

# --- administration


MEMBERS: Final = record("MemberList", {"members": list[admin.ListedMember]})
ARCHIVE: Final = record("Archive", {"archive": admin.ArchiveStatus | None})
BUCKET: Final = record("Bucket", {"bucket": admin.BucketStatus | None})
REVOKED: Final = record("Revoked", {"revoked": str})
_OWNER: Final[Fields] = {"token": admin.TokenInfo, "account": admin.AccountInfo | None}
RIGHTS: Final = record("Rights", _OWNER | {"may": dict[str, bool], "namespaces": _list(NAMESPACE)})
_INTERVAL: Final = record("Interval", {"end": int, "reads": list[int], "writes": list[int]})
TRAFFIC: Final = record(
    "Traffic",
    {"now": int, "interval_s": int, "bounds_s": list[float], "intervals": _list(_INTERVAL)},
)
_MEMBER: Final = record(
    "ClusterMember",
    {"cells": dict[str, str], "lacks_needed_link": bool, "losses_if_forced": list[str] | None},
    bases=(admin.MemberReport,),
)
_REMARK: Final = record("Remark", {"text": str, "is_problem": bool, "is_fault": bool})
CLUSTER: Final = record(
    "Cluster",
    {"state": str, "remarks": _list(_REMARK), "members": _list(_MEMBER), "edges": admin.EdgeTotals},
)
