"""What the client sends and returns: values, keys, operations, events and URL tokens.

A version is 40 hex digits. `expires_at` is a unix time in seconds. `headers` are those that a value
keeps, by their names in lower case: `content-type`, `content-encoding` and `cache-control`.
`lag_s` is for how many seconds the node that answered may have missed writes, or 0 below 10.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from types import MappingProxyType
from typing import Any, Literal

from msgspec import Struct, convert

from kvp2p.schema.response import Response

EventKind = Literal["put", "delete", "expired", "skipped", "ready", "reset", "caught_up"]


class WrittenVersion(str):  # noqa: SLOT000  a subclass of str can have no slot
    """The version of a write. `is_visible` is false if the node that took the write does not show
    it yet. The client's own reads wait for it. `values` has the new value of each counter that the
    write has incremented.
    """

    is_visible = True
    values: Mapping[str, int] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Namespace:
    """A namespace. `created` is true only if this request created it.

    Only the result of `create_namespace` has a `version`. Only those of `namespaces` have a
    `bucket_threshold`: values of more bytes are stored in the bucket. 0 means that all are local.
    Likewise, `has_flags` says whether it is a namespace of feature flags.

    Two fields describe the history of the node that has answered, and are None if that is an edge.
    `history_since_ms` is the earliest time to which the namespace can go back, or 0 for any time.
    `history_room_bytes` says how much of its replaced and deleted values the node can keep now.
    """

    id: str
    title: str
    created: bool = False
    version: str = field(default="", compare=False)
    bucket_threshold: int = 0
    has_flags: bool = False
    history_since_ms: int | None = field(default=None, compare=False)
    history_room_bytes: int | None = field(default=None, compare=False)


class Found:
    """A value that was read. Version, metadata and expiry are decoded when they are used."""

    def __init__(self, response: Response) -> None:
        self.value = response.body
        self._response = response

    @property
    def version(self) -> str:
        """The version of the value: 40 hex digits."""
        return self._response.headers[b"kv-version"].decode("ascii")

    @cached_property
    def metadata(self) -> Any:
        """The decoded JSON metadata, or None."""
        raw = self._response.headers.get(b"kv-metadata")
        return None if raw is None else json.loads(raw)

    @cached_property
    def headers(self) -> Mapping[str, str]:
        """The headers that were stored with the value. `value` is never decoded."""
        return dict(json.loads(self._response.headers.get(b"kv-headers", b"{}")))

    @property
    def expires_at(self) -> int | None:
        """The unix time at which the key expires, in seconds, or None."""
        raw = self._response.headers.get(b"kv-expires-at")
        return None if raw is None else int(raw)

    @property
    def lag_s(self) -> int:
        """For how many seconds the node may have missed writes, or 0 below 10."""
        return self._response.lag_s

    def __repr__(self) -> str:
        return f"Found(value_bytes={len(self.value)}, version={self.version!r})"


@dataclass(frozen=True, slots=True)
class KeyInfo:
    """One key of a list. Only a list with values sets `headers`, `value` and `size`."""

    name: str
    version: str
    metadata: Any = None
    expires_at: int | None = None
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    value: bytes | None = None
    lag_s: int = field(default=0, compare=False)
    size: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class KeyPage:
    """One page of a list. Pass `cursor` to the next call. The last page has no cursor.

    With a delimiter, `prefixes` are the groups of keys that `keys` leaves out.
    """

    keys: tuple[KeyInfo, ...]
    cursor: str | None
    prefixes: tuple[str, ...] = ()
    lag_s: int = field(default=0, compare=False)


def key_page(document: dict[str, Any], lag_s: int = 0) -> KeyPage:
    """Return the page in the response to a list."""
    keys = tuple(
        KeyInfo(
            key["name"],
            key["version"],
            key.get("metadata"),
            key.get("expires_at"),
            key.get("headers", {}),
            _value_of(key),
            lag_s,
            key.get("size"),
        )
        for key in document["keys"]
    )
    return KeyPage(keys, document.get("cursor"), tuple(document.get("prefixes", ())), lag_s)


def _value_of(data: dict[str, Any]) -> bytes | None:
    text: str | None = data.get("value")
    if text is None:
        return None
    return b64decode(text) if data.get("base64") else text.encode()


@dataclass(frozen=True, slots=True)
class KeyPut:
    """A put for `write` or `put_many`. The fields work as in `Client.put`."""

    key: str
    value: bytes | str
    _: KW_ONLY
    metadata: Any = None
    headers: Mapping[str, str] | None = None
    expires_in_s: int | None = None
    expires_at: int | None = None
    if_version: str | None = None
    if_exists: bool | None = None


@dataclass(frozen=True, slots=True)
class KeyDelete:
    """A delete for `write` or `delete_many`. The fields work as in `Client.delete`."""

    key: str
    _: KW_ONLY
    if_version: str | None = None
    if_exists: Literal[True] | None = None


@dataclass(frozen=True, slots=True)
class KeyIncrement:
    """An increment for `write`. The fields work as in `Client.increment` and `Client.put`."""

    key: str
    by: int = 1
    _: KW_ONLY
    metadata: Any = None
    expires_in_s: int | None = None
    expires_at: int | None = None
    if_version: str | None = None
    if_exists: bool | None = None


KeyOperation = KeyPut | KeyDelete | KeyIncrement


@dataclass(frozen=True, slots=True)
class Change:
    """One event of a watch.

    `put`, `delete` and `expired` have a `key` and a `version`. `ready` means that the watch has
    caught up. `reset` means that changes were missed: forget all keys; the current ones follow.
    `skipped` means that this `version` of the `key` is gone; another event has its newer state.

    Only a `put` has a `size`. It has a `value` if the watch asked for values. `has_more` is true if
    more events of the same atomic write follow at once.

    With `is_catching_up`, the node only passes through the state after this event. Do not act on it
    before `caught_up`, or a `ready` without this flag.

    To continue after this event, pass `position` as `after`. With `has_more`, the whole atomic
    write then comes again.
    """

    event: EventKind
    key: str = ""
    version: str = ""
    value: bytes | None = None
    size: int | None = None
    metadata: Any = None
    expires_at: int | None = None
    has_more: bool = False
    position: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    is_catching_up: bool = False


@dataclass(frozen=True, slots=True)
class Author:
    """The name and the id of the token that made a write.

    `subject` is the person or the job that had signed in, by the trust rule `rule`.
    `is_unverified`: the write was queued, so only an edge says who made it. `token` and `token_id`
    are then empty.
    """

    token: str
    token_id: str
    subject: str = ""
    rule: str = ""
    is_unverified: bool = False


@dataclass(frozen=True, slots=True)
class PastVersion:
    """One version of a key, written at the unix time `time_ms`.

    `is_current`: reads return this version now. `has_value`: it can be read by its version. `by` is
    set if an audit file has the write, and the token of the client may write. `silent_members` is
    set if the members were asked, and `by` is None. It is empty if all of them have answered.
    """

    version: str
    event: Literal["put", "delete"]
    time_ms: int
    is_current: bool
    has_value: bool
    size: int | None
    metadata: Any
    expires_at: int | None
    by: Author | None
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    silent_members: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class ValueInfo:
    """A value of a key. `has_value` is false if the node never got all of a large value."""

    version: str
    size: int
    metadata: Any
    expires_at: int | None
    has_value: bool
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    value: bytes | None = None  # only in a page with values


@dataclass(frozen=True, slots=True)
class KeyAt:
    """A key at an earlier time, and now. None means that it has no value."""

    name: str
    then: ValueInfo | None
    now: ValueInfo | None


@dataclass(frozen=True, slots=True)
class PageAt:
    """One page of the keys at an earlier time. `version` is that of the cluster's latest write."""

    keys: tuple[KeyAt, ...]
    cursor: str | None
    version: str


def page_at(document: dict[str, Any]) -> PageAt:
    """Return the page in the response to `?at=`."""

    def value(fields: dict[str, Any] | None) -> ValueInfo | None:
        if fields is None:
            return None
        return ValueInfo(
            version=fields["version"],
            size=fields["size"],
            metadata=fields.get("metadata"),
            expires_at=fields.get("expires_at"),
            has_value=fields.get("has_value", True),
            headers=fields.get("headers", {}),
            value=_value_of(fields.get("content", {})),
        )

    keys = (
        KeyAt(key["name"], value(key.get("then")), value(key.get("now")))
        for key in document["keys"]
    )
    return PageAt(tuple(keys), document.get("cursor"), document["version"])


@dataclass(frozen=True, slots=True)
class UrlToken:
    """A token for the query parameter `token`, which can only read below one prefix."""

    token: str
    expires_at: int


def operation_document(operation: KeyOperation) -> dict[str, Any]:
    """Return an operation as the body of an atomic write lists it."""
    document: dict[str, Any] = {
        "op": "delete",
        "key": operation.key,
        "if_version": operation.if_version,
        "if_exists": operation.if_exists,
    }
    if isinstance(operation, KeyPut):
        value = operation.value
        document |= {
            "op": "put",
            "value": value if isinstance(value, str) else b64encode(value).decode("ascii"),
            "base64": None if isinstance(value, str) else True,
            "headers": dict(operation.headers or {}) or None,
        }
    if isinstance(operation, KeyIncrement):
        document |= {"op": "increment", "by": operation.by}
    if not isinstance(operation, KeyDelete):
        document |= {
            "metadata": operation.metadata,
            "expires_in": operation.expires_in_s,
            "expires_at": operation.expires_at,
        }
    return {name: value for name, value in document.items() if value is not None}


class MissingNode(Struct, kw_only=True):
    """A member or an edge that has not confirmed a version.

    `reason` is a code, and `message` its sentence. `silent_ms` is the age of the last contact, or
    None without one. `percent` is the progress of an edge that copies data or large values.
    `is_shut_down` says that an edge has announced its clean end in its last report.
    """

    name: str
    role: str  # member or edge
    site: str | None = None
    reason: str
    message: str
    silent_ms: int | None
    percent: int | None = None
    is_shut_down: bool = False


class Arrival(Struct, kw_only=True):
    """Which nodes show a version of a namespace, whose id is `namespace`.

    `members` and `edges` count those that must show it. `missing` names up to 1000: first the
    members, and last the edges that are silent or have not reported.
    """

    namespace: str
    version: str
    complete: bool
    members: int
    edges: int
    missing_members: int
    missing_edges: int
    missing: list[MissingNode]


class SiteAccess(Struct, kw_only=True):
    """What a site may do in one namespace. Without `write_prefixes`, a write may have any key."""

    name: str
    holds: bool
    may_write: bool
    write_prefixes: list[str]
    may_queue: bool = False


class NamespaceSites(Struct, kw_only=True):
    """The sites that hold or may write one namespace."""

    sites: list[SiteAccess]


def change_of(
    kind: EventKind, data: dict[str, Any], position: str | None, *, has_more: bool
) -> Change:
    """Return the event with this name and data."""
    return Change(
        kind,
        data.get("key", ""),
        data.get("version", ""),
        _value_of(data),
        data.get("size"),
        data.get("metadata"),
        data.get("expires_at"),
        has_more,
        position,
        data.get("headers", {}),
        data.get("catching_up") is True,
    )


def past_version_of(listed: dict[str, Any]) -> PastVersion:
    """Return one version of a history."""
    writer = listed.get("by")
    author = None if writer is None else convert(writer, Author)
    silent = listed.get("silent_members")
    return PastVersion(
        listed["version"],
        listed["event"],
        listed["time_ms"],
        listed["current"],
        listed.get("has_value", False),
        listed.get("size"),
        listed.get("metadata"),
        listed.get("expires_at"),
        author,
        listed.get("headers", {}),
        None if silent is None else tuple(silent),
    )
