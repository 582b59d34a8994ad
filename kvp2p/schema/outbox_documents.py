"""The documents of an edge's outbox, as `/outbox` and a 202 return them."""

from typing import Any

from msgspec import Struct


class Queued(Struct, kw_only=True, dict=True):
    """A write that is on the disk of one edge. There, `/outbox/{id}` tells its state."""

    id: str
    edge: str
    copies = 1  # no field of the document: the edges that have confirmed the write to `queue`


class OutboxSummary(Struct, kw_only=True):
    """How many writes wait at an edge, how many are rejected or unknown, and the longest wait."""

    waiting: int = 0
    failed: int = 0
    age_ms: int = 0


class QueuedWrite(Struct, kw_only=True, omit_defaults=True):
    """A queued write. `state` is `waiting`, `applied`, `rejected` or `unknown`.

    `namespace` is the title or the id that the caller has named, and `operations` is the body of an
    atomic write that does the same. Copies of one write have the same `idempotency_key`. `code` and
    `message` say why a write is rejected or unknown.

    An applied write has a `min_version`: a read with this KV-Min-Version shows the write. It has
    the other fields only while the edge keeps it.
    """

    id: str
    state: str
    min_version: str = ""
    namespace: str = ""
    operations: list[dict[str, Any]] = []
    queued_at_ms: int = 0
    token_id: str = ""
    code: str = ""
    message: str = ""
    idempotency_key: str = ""
    # Only an import needs these.
    namespace_id: str = ""
    since_ms: int = 0  # the last contact of the edge when it queued a write with an idempotency key
    is_retry: bool = False
    lost_ms: int = 0  # the first commit of a write with a lifetime, if a new epoch has lost that


class OutboxOrigin(Struct, kw_only=True):
    """What an import must know of an edge. `contact_ms` is its last contact with its cluster.

    `cluster_id` and `site` are empty if damage has destroyed them.
    """

    cluster_id: str
    site: str
    public_key: str
    contact_ms: int
    store_format: int


class OutboxPage(Struct, kw_only=True):
    """The writes that a token may see, oldest first. `summary` counts those of all tokens.

    A page may be empty and still have a `cursor`.
    """

    edge: str
    summary: OutboxSummary
    writes: list[QueuedWrite]
    cursor: str | None
    origin: OutboxOrigin | None = None


class OutboxExport(Struct, kw_only=True):
    """The file of `kvp2p outbox export`.

    A file of kvp2p 0.2 has only `edge` and `writes`, and its writes have no `namespace_id`.
    """

    edge: str
    origin: OutboxOrigin | None = None
    writes: list[QueuedWrite]
    applied: list[QueuedWrite] = []


class ImportedWrite(Struct, kw_only=True, omit_defaults=True):
    """`result` is `applied`, `already_applied`, `rejected`, `unknown` or `waiting`.

    `code` says why this copy of the write has failed. If another copy was applied, `result` is
    `already_applied` all the same.
    """

    id: str
    result: str
    code: str = ""
    message: str = ""


class OutboxImportResult(Struct, kw_only=True):
    """What became of each write of an import. `code` and `message` say why some still wait.

    Before the import, `missing` writes were neither in the request nor known to the cluster, and
    the leader would have rejected some for these `problems`. `caveats` say what the cluster cannot
    judge. `origin` is the edge that the member has assumed, if the request had no `public_key`.
    """

    writes: list[ImportedWrite]
    missing: int
    problems: list[str]
    caveats: list[str] = []
    origin: OutboxOrigin | None = None
    code: str = ""
    message: str = ""


def export_of(edge: str, origin: OutboxOrigin | None, writes: list[QueuedWrite]) -> OutboxExport:
    """Return the export with these writes."""
    return OutboxExport(
        edge=edge,
        origin=origin,
        writes=[write for write in writes if write.state != "applied"],
        applied=[write for write in writes if write.state == "applied"],
    )
