"""The documents of an edge's outbox, as `/outbox` and a 202 return them."""

from __future__ import annotations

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


class OutboxPage(Struct, kw_only=True):
    """The writes that a token may see, oldest first. `summary` counts those of all tokens.

    A page may be empty and still have a `cursor`.
    """

    edge: str
    summary: OutboxSummary
    writes: list[QueuedWrite]
    cursor: str | None
