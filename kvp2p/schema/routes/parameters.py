"""The parameters of paths and queries, and the headers, each with its type and its meaning.

The rows of `table.py` name them. The name of a header begins with a capital letter. Where a name
has several meanings, a dot and a word follow it, as in `after.time`.
"""

from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from kvp2p.core import limits
from kvp2p.core.data.outbox import WRITE_ID_BYTES
from kvp2p.core.formats import between, length

HexId = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
HexVersion = Annotated[str, Meta(pattern="^[0-9a-f]{40}$")]
KeyText = Annotated[str, length(1, limits.KEY_BYTES_MAX)]
ExpiresIn = Annotated[int, between(limits.TTL_SECONDS_MIN, limits.EXPIRES_IN_MAX)]
ExpiresAt = Annotated[int, between(1, limits.EXPIRES_AT_MAX)]
_Keys = Annotated[list[KeyText], length(1, limits.BULK_GET_KEYS_MAX)]
_Title = Annotated[str, length(1, limits.NAMESPACE_TITLE_CHARS_MAX)]
_TokenId = Annotated[str, Meta(pattern="^[0-9a-f]{16}$")]


def _text(**rules: Any) -> Any:
    return Annotated[str, Meta(**rules)]


def _number(least: int, most: int) -> Any:
    return Annotated[int, between(least, most)]


PARAMETERS: Final[dict[str, tuple[Any, str]]] = {
    "namespace": (_Title, "Its title or its id."),
    "key.path": (KeyText, "It may contain slashes."),
    **dict.fromkeys(("account_id", "namespace_id", "node_id"), (HexId, "")),
    "at_node": (HexId, "The id of the member that shall answer."),
    "write_id": (_text(pattern=f"^[0-9a-f]{{{2 * WRITE_ID_BYTES}}}$"), "That of a 202."),
    "state": (
        Literal["waiting", "applied", "rejected", "unknown", "waiting,applied", "rejected,unknown"],
        "Only the writes in these states. By default, all that reads at this edge do not show.",
    ),
    "namespace.outbox": (_Title, "Only the writes to the namespace with this title or id."),
    "prefix.outbox": (str, "Only the writes with a key that begins with it."),
    "token_id": (_TokenId, ""),
    "rule": (_text(min_length=1), "The name of a trust rule."),
    **dict.fromkeys(("edge", "site.path"), (_text(min_length=1), "Its name.")),
    **dict.fromkeys(
        ("history", "watch", "deleted", "changes", "url_token", "batch"),
        (bool, "Selects this form."),
    ),
    "prefix": (_text(max_length=limits.KEY_BYTES_MAX), "Only keys that begin with it."),
    "limit": (_number(1, limits.LIST_KEYS_MAX), "The most items of a page."),
    "name": (_text(min_length=1), "Only the namespace with this title or id."),
    "cursor": (str, "The cursor of the previous page."),
    "delimiter": (str, "Keys that have it after the prefix are listed as `prefixes`."),
    "version": (HexVersion, "An earlier version."),
    "at": (_text(pattern="^([0-9]{1,15}|[0-9a-f]{40})$"), "Unix milliseconds, or a version."),
    "authors": (bool, "Ask all members who wrote the versions. A page then has at most 100."),
    "changed": (bool, "Only keys that differ now."),
    "values": (bool, "Also send small values."),
    "preview": (_number(0, 10**9 - 1), "Also send so many bytes of values."),
    "key": (_Keys, "Keys that do not exist are left out."),
    "prefix.token": (KeyText, "The token opens only keys that begin with it."),
    "key.token": (KeyText, "The only key that the token opens. It excludes `prefix`."),
    "raw": (bool, "Send the stored headers only in KV-Headers, so that no library acts on them."),
    "recursive": (bool, "Also if it has keys. Without this, such a namespace gets 409."),
    "skip_existing": (bool, "Send only changes."),
    **dict.fromkeys(("after", "lastEventId", "Last-Event-ID"), (str, "The id of the last event.")),
    "expires_in": (_number(limits.URL_TOKEN_SECONDS_MIN, limits.URL_TOKEN_SECONDS_MAX), "Seconds."),
    "for": (Literal["writes", "current"], "Ask whether the node accepts writes, or has no lag."),
    "after.time": (_number(0, 10**12 - 1), "Unix seconds."),
    "after.version": (HexVersion, "`upto` of the previous part."),
    "site": (str, "Only the edges of this site."),
    "namespace.wait": (_Title, "Its title or its id."),
    "version.wait": (HexVersion, "That of a write. By default, all writes so far."),
    "site.wait": (
        _text(pattern=f"^[A-Za-z0-9._*-]{{1,{limits.EDGE_NAME_CHARS_MAX}}}$"),
        "Only the edges of these sites. `*` matches any text.",
    ),
    "timeout": (
        _number(0, limits.WAIT_SECONDS_MAX),
        "Seconds to wait until the arrival is `complete`. By default, the node answers at once.",
    ),
    "title": (str, "Only the namespace with this title."),
    "search": (str, "A part of a name or a site."),
    "limit.edges": (_number(0, 999_999), "Edges that need attention come first."),
    "granted_by": (_TokenId, "Only what this token or its descendants have granted."),
    "signed_in": (bool, "Only the tokens from trust rules, or only the others."),
    "related_to": (_TokenId, "Only this token, its descendants, and those of its subject."),
    "with_children": (bool, "Also revoke all descendants."),
    "KV-Consistency": (
        Literal["local", "linearizable"],
        "`linearizable` shows all earlier writes.",
    ),
    "KV-Min-Version": (HexVersion, "Wait until the node has this version."),
    "KV-Wait": (_number(1, limits.KEY_WAIT_SECONDS_MAX), "Seconds to wait for a change."),
    "KV-Acknowledge": (Literal["majority", "all"], "Which voters must have the write."),
    "KV-Idempotency-Key": (
        _text(pattern=f"^[!-~]{{1,{limits.IDEMPOTENCY_KEY_BYTES_MAX}}}$"),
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
    "KV-Expires-In": (ExpiresIn, "Seconds until the key expires."),
    "KV-Expires-At": (ExpiresAt, "When the key expires, in unix seconds."),
    "If-Match": (_text(pattern=r'^(\*|"[0-9a-f]{40}")$'), "The key must have this ETag."),
    "If-None-Match": (str, "304 if the key has this ETag."),
    "If-None-Match.put": (Literal["*"], "The key must not exist."),
    **dict.fromkeys(("Content-Encoding", "Cache-Control"), (str, "The value keeps it.")),
    "Range": (str, "One range, such as `bytes=0-99`."),
    "If-Range": (str, "Ignore Range unless the key has this ETag."),
    **dict.fromkeys(("Accept-Ranges", "Content-Range"), (str, "")),
    "KV-Headers": (str, "With `raw`: the stored headers, as JSON."),
    "ETag": (str, "The version, in quotes."),
    "KV-Version": (HexVersion, ""),
    "KV-Visible": (Literal["pending"], "This node does not show the write yet."),
    "KV-Namespace": (str, "The id and the percent-encoded title, with a space between them."),
    "KV-Cluster": (str, "The id of the cluster."),
    "KV-Lag": (int, "For how many seconds the node may have missed writes."),
    "Retry-After": (int, "Seconds to wait after 429 and 503."),
}
