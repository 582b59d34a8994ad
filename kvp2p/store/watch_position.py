"""The position of a watcher: which changes it has seen. Every node understands it.

Decides: the text of a position, and whether a store still has all changes after a position.
Keeps true: a position belongs to one namespace and prefix. With others, the watcher starts over.
In and out: a `Position` in, text out, and the reverse. The text is base64url of these bytes:

    checksum 4 ‖ length 1 ‖ `expired_upto` without its last bytes 0xff ‖ vector
"""

from __future__ import annotations

import base64
from typing import Final, NamedTuple

from xxhash import xxh32_digest

from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.purge_entry import EXPIRY_KEY_BYTES
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.errors import RemoteProtocolError, RequestError
from kvp2p.ids import NamespaceId
from kvp2p.limits import WATCH_POSITION_ISSUERS_MAX

# The text for a watcher without a position. If it returns with this text, it starts over.
NO_POSITION: Final = "0"


class Position(NamedTuple):
    """The watcher has seen the writes that `vector` covers, and all expiries up to `expired_upto`.

    `expired_upto` is a key of the expiry index, which is the same on every node.
    """

    vector: VersionVector
    expired_upto: bytes


def expiries_upto(now_s: float) -> bytes:
    """Return the greatest key that the expiry index can have for a value that has expired."""
    return int(now_s).to_bytes(8, "big").ljust(EXPIRY_KEY_BYTES, b"\xff")


def has_changes_after(txn: ReadTransaction, position: Position) -> bool:
    """Return whether the store still has all changes that follow a position."""
    seen, purged, gc_horizon = position.vector, txn.purged, txn.vector.gc_horizon
    return (
        all(map(seen.covers, txn.log_start.tops()))
        and seen.covers_vector(purged.positions)
        # A position that has the GC horizon of the last Purge has missed nothing that it has
        # removed.
        and (
            seen.gc_horizon >= gc_horizon
            or position.expired_upto >= expiries_upto(purged.expired_s)
        )
        # The watcher may have seen late writes of a lost leader, which the GC horizon has dropped
        # here.
        and all(purged.positions.covers(top) for top in seen.tops() if top < gc_horizon)
    )


def encode_position(position: Position | None, namespace: NamespaceId, prefix: bytes) -> str:
    """Return the text of a position. One that is too long for a URL becomes NO_POSITION."""
    if position is None or len(position.vector) > WATCH_POSITION_ISSUERS_MAX:
        return NO_POSITION
    expired_upto = position.expired_upto.rstrip(b"\xff")
    body = bytes([len(expired_upto)]) + expired_upto + position.vector.encode()
    checked = xxh32_digest(namespace + prefix + body) + body
    return base64.urlsafe_b64encode(checked).rstrip(b"=").decode("ascii")


def decode_position(text: str, namespace: NamespaceId, prefix: bytes) -> Position | None:
    """Return the position of a text, or None if the watcher must start over.

    Raises RequestError `bad_position`.
    """
    if text == NO_POSITION:
        return None
    try:
        checked = base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
        body = checked[4:]
        vector_at = 1 + body[0]
        vector = VersionVector.decode(body[vector_at:])
    except (ValueError, IndexError, RemoteProtocolError) as error:
        raise RequestError(
            "bad_position", f"invalid position {text[:80]!r}; use the id of an event"
        ) from error
    if checked[:4] != xxh32_digest(namespace + prefix + body):
        return None
    return Position(vector, body[1:vector_at].ljust(EXPIRY_KEY_BYTES, b"\xff"))
