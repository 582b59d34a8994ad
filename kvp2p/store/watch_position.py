"""The position of a watcher: which changes it has seen. Every node understands it.

Decides: the text of a position, and whether a store still has all changes after a position.
Keeps true: a position belongs to one namespace and prefix. With others, the watcher starts over.
In and out: a `Position` in, text out, and the reverse. The text is base64url of these bytes:

    checksum 4 ‖ length 1 ‖ `expired_upto` without its last bytes 0xff ‖ version 20 ‖
    `awaited` 20, unless it is zero
"""

from __future__ import annotations

import base64
from typing import Final, NamedTuple

from xxhash import xxh32_digest

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES
from kvp2p.core.transaction.serve import is_in_log
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.errors import RequestError
from kvp2p.ids import VERSION_BYTES, VERSION_ZERO, NamespaceId, Version, version_epoch

# The text for a watcher without a position. If it returns with this text, it starts over.
NO_POSITION: Final = "0"


class Position(NamedTuple):
    """The watcher has seen the log up to `version`, and all expiries up to `expired_upto`.

    `expired_upto` is a key of the expiry index, which is the same on every node.

    `awaited` is a later write that has replaced a row which the watcher got as `skipped`, or
    VERSION_ZERO. In a log without that write, the watcher would never get the value of this key.
    """

    version: Version
    expired_upto: bytes
    awaited: Version = VERSION_ZERO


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
    needed = (one for one in (seen, position.awaited) if seen <= one < txn.position)
    return has_expiries and all(is_in_log(txn, one) for one in needed)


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
    body += b"" if position.awaited == VERSION_ZERO else position.awaited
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
    versions = body[1 + body[0] :] if body and body[0] <= EXPIRY_KEY_BYTES else b""
    if len(versions) not in (VERSION_BYTES, 2 * VERSION_BYTES):
        raise RequestError(
            "bad_position", f"invalid position {text[:80]!r}; use the id of an event"
        )
    if checked[:4] != xxh32_digest(namespace + prefix + body):
        return None
    expired_upto = body[1 : 1 + body[0]].ljust(EXPIRY_KEY_BYTES, b"\xff")
    awaited = Version(versions[VERSION_BYTES:] or VERSION_ZERO)
    return Position(Version(versions[:VERSION_BYTES]), expired_upto, awaited)
