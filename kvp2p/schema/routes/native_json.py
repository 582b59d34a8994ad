"""The JSON of the routes under /v1, and of errors.

The gateways write these documents as bytes for speed, and parse bodies by hand for exact error
messages. `tests/system/openapi` checks that the responses of a real node match these types.

There is no union of objects, because generators of clients cannot tell its members apart. One
object has the fields of all members instead. A field that is UNSET is missing from the JSON.
/openapi.json shows the docstrings, and each name without `Json`.
"""

from typing import Annotated, Any, Literal, get_args

from msgspec import UNSET, Meta, Struct, UnsetType

from kvp2p.core import limits
from kvp2p.core.errors import Applied
from kvp2p.core.formats import between
from kvp2p.schema.documents import EventKind
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.schema.routes.parameters import ExpiresAt, ExpiresIn, HexId, HexVersion, KeyText

_CODES = (f"* `{code}` ({error.status}): {error.meaning}" for code, error in ERROR_STATUSES.items())
_Code = Annotated[
    str, Meta(description="\n".join(_CODES), extra_json_schema={"enum": [*ERROR_STATUSES]})
]
_Printable = Annotated[str, Meta(pattern="^[ -~]*$")]
_Step = Annotated[int, between(-limits.COUNTER_MAX, limits.COUNTER_MAX)]


class ProblemJson(Struct, kw_only=True):
    """Why a request has failed. `applied` says whether its write has taken effect."""

    code: _Code
    message: str
    limit: int | UnsetType = UNSET
    retryable: bool
    applied: Applied


class FailureJson(Struct):
    """The body of each error."""

    error: ProblemJson


class ReadinessJson(Struct):
    """Whether a node is ready, and why not."""

    ready: bool
    reason: str


class ValueHeadersJson(Struct, rename="kebab", forbid_unknown_fields=True):
    """The headers that are stored with a value."""

    cache_control: _Printable | UnsetType = UNSET
    content_encoding: _Printable | UnsetType = UNSET
    content_type: _Printable | UnsetType = UNSET


class _ValueFacts(Struct, kw_only=True):
    size: int | UnsetType = UNSET
    headers: ValueHeadersJson | UnsetType = UNSET
    metadata: Any = UNSET
    expires_at: int | UnsetType = UNSET


class ContentJson(Struct):
    """A value, as text or in base64."""

    value: str | UnsetType = UNSET
    base64: bool | UnsetType = UNSET


class KeyStateJson(_ValueFacts):
    """A key at one version."""

    version: HexVersion
    has_value: bool | UnsetType = UNSET
    content: ContentJson | UnsetType = UNSET


class AuthorJson(Struct):
    """The token that has written a version."""

    token: str
    token_id: str
    subject: str | UnsetType = UNSET
    rule: str | UnsetType = UNSET
    is_unverified: bool | UnsetType = UNSET


class ListedKeyJson(_ValueFacts):
    """With `at`, a key has `then` or `now`, or both. Otherwise it has a `version`.

    With `changes`, it has `time_ms`, and those of `before`, `after` and `now` that are values.
    """

    name: str
    value: str | UnsetType = UNSET
    base64: bool | UnsetType = UNSET
    version: HexVersion | UnsetType = UNSET
    deleted_ms: int | UnsetType = UNSET
    then: KeyStateJson | UnsetType = UNSET
    now: KeyStateJson | UnsetType = UNSET
    time_ms: int | UnsetType = UNSET
    before: KeyStateJson | UnsetType = UNSET
    after: KeyStateJson | UnsetType = UNSET
    is_before_unknown: bool | UnsetType = UNSET
    is_same: bool | UnsetType = UNSET
    has_other_keys: bool | UnsetType = UNSET
    by: AuthorJson | UnsetType = UNSET
    silent_members: list[str] | UnsetType = UNSET


class KeyPageJson(Struct):
    """`list_complete` is missing only with `key`.

    `version` is there only with `at`, and `complete_since_ms` only with `changes`.
    """

    keys: list[ListedKeyJson]
    list_complete: bool | UnsetType = UNSET
    cursor: str | UnsetType = UNSET
    prefixes: list[str] | UnsetType = UNSET
    version: HexVersion | UnsetType = UNSET
    complete_since_ms: int | UnsetType = UNSET


class KeyVersionJson(_ValueFacts):
    """One write in the history of a key."""

    version: HexVersion
    event: Literal["put", "delete"]
    time_ms: int
    current: bool
    has_value: bool | UnsetType = UNSET
    by: AuthorJson | UnsetType = UNSET
    silent_members: list[str] | UnsetType = UNSET


class HistoryPageJson(Struct):
    """Versions of a key, the newest first."""

    versions: list[KeyVersionJson]
    list_complete: bool
    cursor: str | UnsetType = UNSET


class WatchDataJson(_ValueFacts):
    """The JSON in an event. docs/reference/watch.md says which event has which fields."""

    key: str | UnsetType = UNSET
    version: HexVersion | UnsetType = UNSET
    value: str | UnsetType = UNSET
    base64: bool | UnsetType = UNSET
    more: bool | UnsetType = UNSET
    lag_s: int | UnsetType = UNSET
    catching_up: bool | UnsetType = UNSET
    waiting: str | UnsetType = UNSET
    code: str | UnsetType = UNSET
    message: str | UnsetType = UNSET
    retryable: bool | UnsetType = UNSET


_EVENT_NAMES = {"enum": [*get_args(EventKind), "heartbeat", "end"]}
_EVENT_DATA = {
    "contentMediaType": "application/json",
    "contentSchema": {"$ref": "#/components/schemas/WatchData"},
}


class WatchEventJson(Struct):
    """One server-sent event of a watch."""

    event: Annotated[str, Meta(extra_json_schema=_EVENT_NAMES)]
    data: Annotated[str, Meta(extra_json_schema=_EVENT_DATA)]
    id: str | UnsetType = UNSET
    retry: int | UnsetType = UNSET


class WrittenJson(Struct):
    """The version of a write."""

    version: HexVersion


class KeyResultJson(Struct):
    """A key that was written has a `version`. The others have a `status` and an `error`."""

    version: HexVersion | UnsetType = UNSET
    status: int | UnsetType = UNSET
    error: ProblemJson | UnsetType = UNSET


class WrittenOrUrlTokenJson(Struct):
    """An atomic write returns `version`, and the `values` of counters.

    `batch` returns `results`, in the order of the operations. A queued write returns `id` and
    `edge`. `url_token` returns the others.
    """

    version: HexVersion | UnsetType = UNSET
    values: dict[str, int] | UnsetType = UNSET
    results: list[KeyResultJson] | UnsetType = UNSET
    id: str | UnsetType = UNSET
    edge: str | UnsetType = UNSET
    token: str | UnsetType = UNSET
    expires_at: int | UnsetType = UNSET


class KeyOperationJson(Struct, forbid_unknown_fields=True):
    """A put needs `value`. Only an increment has `by`. A delete has only conditions."""

    op: Literal["put", "increment", "delete"]
    key: KeyText
    if_version: HexVersion | UnsetType | None = UNSET
    if_exists: bool | UnsetType | None = UNSET
    value: str | UnsetType | None = UNSET
    base64: bool | UnsetType | None = UNSET
    by: _Step | UnsetType | None = UNSET
    headers: ValueHeadersJson | UnsetType | None = UNSET
    metadata: Any = UNSET
    expires_in: ExpiresIn | UnsetType | None = UNSET
    expires_at: ExpiresAt | UnsetType | None = UNSET


_HOW_MANY = f"Without `batch`, up to {limits.ATOMIC_OPERATIONS_MAX}. With it, no increments."
OperationsJson = Annotated[
    list[KeyOperationJson], Meta(max_length=limits.BATCH_OPERATIONS_MAX, description=_HOW_MANY)
]


class NamespaceJson(Struct):
    """A namespace. The response to a change has its `version`."""

    id: HexId
    title: str
    version: HexVersion | UnsetType = UNSET
    keys: int | UnsetType = UNSET
    bucket_threshold: int | UnsetType = UNSET
    is_moving: bool | UnsetType = UNSET
    has_flags: bool | UnsetType = UNSET
    history_since_ms: int | UnsetType = UNSET
    history_room_bytes: int | UnsetType = UNSET


class NamespaceListJson(Struct):
    """A page of namespaces."""

    namespaces: list[NamespaceJson]
    cursor: str | UnsetType = UNSET


class FlagTrialJson(Struct, forbid_unknown_fields=True):
    """A flag that is not stored, and the context for which to evaluate it."""

    flag: Any
    context: dict[str, Any] | UnsetType = UNSET


class FlagResultJson(Struct, rename="camel"):
    """A result as in OFREP. If the rule fails for the context, it has only the error."""

    key: str
    value: Any = UNSET
    variant: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    metadata: dict[str, Any] | UnsetType = UNSET
    error_code: str | UnsetType = UNSET
    error_details: str | UnsetType = UNSET
