"""The position of a watcher: which changes it has seen. Every node understands it.

Decides: the text of a position, and whether a store still has all changes after a position.
Keeps true: a position belongs to one namespace and prefix. With others, the watcher starts over.
In and out: a `Position` in, text out, and the reverse. The text is base64url of these bytes:

    checksum 4 ‖ length 1 ‖ `expired_upto` without its last bytes 0xff ‖ version 20
"""

from __future__ import annotations

import base64
from typing import Final, NamedTuple

from xxhash import xxh32_digest

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES
from kvp2p.core.transaction.serve import is_in_log
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.errors import RequestError
from kvp2p.ids import VERSION_BYTES, NamespaceId, Version, version_epoch

# The text for a watcher without a position. If it returns with this text, it starts over.
NO_POSITION: Final = "0"


class Position(NamedTuple):
    """The watcher has seen the log up to `version`, and all expiries up to `expired_upto`.

    `expired_upto` is a key of the expiry index, which is the same on every node.
    """

    version: Version
    expired_upto: bytes


def expiries_upto(now_s: float) -> bytes:
    """Return the greatest key that the expiry index can have for a value that has expired."""
    return int(now_s).to_bytes(8, "big").ljust(EXPIRY_KEY_BYTES, b"\xff")


def has_changes_after(txn: ReadTransaction, position: Position) -> bool:
    """Return whether the store still has all changes after a position that it has reached."""
    seen, purged = position.version, txn.purged
    # A watcher passes a Purge only after this check. So it has missed no expiry before that Purge.
    has_expiries = seen >= purged.position or position.expired_upto >= expiries_upto(
        purged.expired_s
    )
    return has_expiries and (seen == txn.position or is_in_log(txn, seen))


def is_left_behind(txn: ReadTransaction, version: Version) -> bool:
    """Return whether a version is from a branch of the log that this store has left or passed.

    A greater version of an unknown epoch does not count: this node may be about to join that epoch.
    """
    epoch = txn.epoch
    is_known = version_epoch(version) in map(version_epoch, epoch.forks)
    return epoch.excludes(version) and (is_known or version <= txn.position)


def encode_position(position: Position | None, namespace: NamespaceId, prefix: bytes) -> str:
    """Return the text of a position."""
    if position is None:
        return NO_POSITION
    expired_upto = position.expired_upto.rstrip(b"\xff")
    body = bytes([len(expired_upto)]) + expired_upto + position.version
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
    except ValueError:
        checked = b""
    body = checked[4:]
    if not body or body[0] > EXPIRY_KEY_BYTES or len(body) != 1 + body[0] + VERSION_BYTES:
        raise RequestError(
            "bad_position", f"invalid position {text[:80]!r}; use the id of an event"
        )
    if checked[:4] != xxh32_digest(namespace + prefix + body):
        return None
    expired_upto = body[1:-VERSION_BYTES].ljust(EXPIRY_KEY_BYTES, b"\xff")
    return Position(Version(body[-VERSION_BYTES:]), expired_upto)
