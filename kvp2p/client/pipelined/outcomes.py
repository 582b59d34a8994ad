"""The outcomes of client operations, and how they follow from the server's response.

Keeps true: a write is `Acked`, `Refused` (not applied) or, when in doubt, `Unknown` [I10].
In and out: a `Response` or a `ConnectionLost` in, an outcome out.
`scripts/programs/load_generator.py` counts outcomes by their attribute `outcome`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar

from kvp2p.client.pipelined.failures import ConnectionLost, NotSent, ReadRefused, ReadUnavailable
from kvp2p.client.pipelined.response import Response


@dataclass(frozen=True, slots=True)
class Acked:
    """The write is committed: a majority of the voters has it on disk, or all if it asked for that.

    `version` (40 hex digits) can be passed as `if_match` or `min_version`. Some responses have no
    version; then it is "". `is_visible` is false if reads from this node do not show the write yet
    (`KV-Visible: pending`).
    """

    outcome: ClassVar[str] = "acked"
    version: str
    is_visible: bool = True


@dataclass(frozen=True, slots=True)
class Refused:
    """The write was not applied. `status` 0 and `code` `not_sent` mean that it was never sent."""

    outcome: ClassVar[str] = "refused"
    status: int
    code: str
    message: str
    retry_after_s: int | None = None


@dataclass(frozen=True, slots=True)
class Unknown:
    """The write was sent, but may or may not have been applied. The client does not repeat it.

    `is_settled` is true after the 504 of a node: a linearizable read now shows the final outcome.
    Otherwise the write may still be applied until its deadline.
    """

    outcome: ClassVar[str] = "unknown"
    reason: str
    is_settled: bool = field(default=False, compare=False)


WriteOutcome = Acked | Refused | Unknown


@dataclass(frozen=True, slots=True)
class Namespace:
    """A namespace. `created` is true only if this request created it.

    Only the outcome of `Client.create_namespace` has a `version`.
    """

    outcome: ClassVar[str] = "acked"
    id: str
    title: str
    created: bool = False
    version: str = field(default="", compare=False)


class Found:
    """A value that was read. Version, metadata and expiry are decoded when they are used."""

    outcome: ClassVar[str] = "found"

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

    @property
    def expires_at(self) -> int | None:
        """The unix time at which the key expires, in seconds, or None."""
        raw = self._response.headers.get(b"kv-expires-at")
        return None if raw is None else int(raw)

    def __repr__(self) -> str:
        return f"Found(value_bytes={len(self.value)}, version={self.version!r})"


@dataclass(frozen=True, slots=True)
class KeyInfo:
    """One key of a list."""

    name: str
    version: str
    metadata: Any = None
    expires_at: int | None = None


@dataclass(frozen=True, slots=True)
class KeyPage:
    """One page of a list. Pass `cursor` to the next call. The last page has no cursor.

    With a delimiter, `prefixes` are the groups of keys that `keys` leaves out.
    """

    outcome: ClassVar[str] = "listed"
    keys: tuple[KeyInfo, ...]
    cursor: str | None
    prefixes: tuple[str, ...] = ()


def key_page(document: dict[str, Any]) -> KeyPage:
    """Return the page in the response to a list."""
    keys = tuple(
        KeyInfo(key["name"], key["version"], key.get("metadata"), key.get("expiration"))
        for key in document["keys"]
    )
    cursor = None if document["list_complete"] else document["cursor"]
    return KeyPage(keys, cursor, tuple(document.get("prefixes", ())))


def read_failure(response: Response) -> ReadRefused:
    """Return the exception for the error response of a read."""
    status = response.status
    error = _error_of(response)
    kind = ReadUnavailable if status >= 500 or status == 429 else ReadRefused
    return kind(status, error["code"], error["message"], _retry_after_s(response))


def is_missing_key(response: Response) -> bool:
    """Return whether a 404 means a missing key, and not, for example, a missing namespace."""
    return response.status == 404 and bool(_error_of(response)["code"] == "key_not_found")


def failed_write(result: Response | ConnectionLost) -> Refused | Unknown:
    """Return the outcome of a write that got an error response, or lost its connection [I10]."""
    if isinstance(result, NotSent):
        return Refused(0, "not_sent", result.reason)
    if isinstance(result, ConnectionLost):
        return Unknown(str(result))
    status = result.status
    error = _error_of(result)
    applied = error["applied"]
    # Nodes say in the body whether a write was applied. A 5xx that does not say so may come from a
    # proxy that had already forwarded the write.
    is_certain = applied == "no" or (applied == "" and 400 <= status < 500)
    if status == 504 or not is_certain:
        reason = f"{status} {error['code']}: {error['message']}"
        return Unknown(reason, is_settled=status == 504 and applied == "unknown")
    return Refused(status, error["code"], error["message"], _retry_after_s(result))


def written(result: Response | ConnectionLost) -> WriteOutcome:
    """Return the outcome of a PUT or DELETE."""
    if isinstance(result, Response) and 200 <= result.status < 300:
        headers = result.headers
        version = headers.get(b"kv-version", b"").decode("ascii", "replace")
        if not version and result.body:
            version = _text(_object_of(result.body), "version")
        return Acked(version, is_visible=headers.get(b"kv-visible") != b"pending")
    return failed_write(result)


def created(result: Response | ConnectionLost) -> Namespace | Refused | Unknown:
    """Return the outcome of the creation of a namespace."""
    if isinstance(result, Response) and 200 <= result.status < 300:
        body = _object_of(result.body)
        version = result.headers.get(b"kv-version", b"").decode("ascii", "replace")
        return Namespace(_text(body, "id"), _text(body, "title"), result.status == 201, version)
    return failed_write(result)


def _error_of(response: Response) -> dict[str, str]:
    """Return `code`, `message` and `applied` of an error response. Missing fields become ""."""
    error = _object_of(response.body).get("error")
    if not isinstance(error, dict):
        return {
            "code": "",
            "message": response.body[:200].decode("utf-8", "replace"),
            "applied": "",
        }
    return {name: _text(error, name) for name in ("code", "message", "applied")}


def _object_of(body: bytes) -> dict[str, Any]:
    try:
        document = json.loads(body)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _text(document: dict[str, Any], name: str) -> str:
    value = document.get(name, "")
    return value if isinstance(value, str) else ""


def _retry_after_s(response: Response) -> int | None:
    raw = response.headers.get(b"retry-after", b"")
    return int(raw) if raw.isdigit() else None
