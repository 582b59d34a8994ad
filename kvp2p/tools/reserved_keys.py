"""The keys that begin with `.kvp2p/`. Commands keep their state there; nodes treat them as any key.

    .kvp2p/cloudflare/ID/  the progress of an import from Cloudflare; its prefix follows
    .kvp2p/import/...      an import, an undo or a delete of several writes is not complete
    .kvp2p/rollout         the rollout that holds this namespace as a stage
    .kvp2p/saved/DIGEST    the plan of that rollout, and each value that it replaces
    .kvp2p/saved/heartbeat the last sign of life from the command of that rollout

Keeps true: `import`, `rollout` and `undo` never treat these keys as data. While one of them has the
metadata {"incomplete": true}, `sync`, `run` and `export` wait, if it concerns their keys.
`core/change_marks.py` decides that.
"""

from typing import Final

from kvp2p.core.change_marks import BULK_MARKS, ROLLOUT_MARK, concerns

RESERVED_PREFIX: Final = ".kvp2p/"
CLOUDFLARE_PREFIX: Final = f"{RESERVED_PREFIX}cloudflare/"
IMPORT_PREFIX: Final = BULK_MARKS.decode()
ROLLOUT_KEY: Final = ROLLOUT_MARK.decode()
SAVED_PREFIX: Final = f"{RESERVED_PREFIX}saved/"
HEARTBEAT_KEY: Final = f"{SAVED_PREFIX}heartbeat"


def is_reserved(key: str) -> bool:
    """Return whether a key belongs to a command, and is no data."""
    return key.startswith(RESERVED_PREFIX)


def change_mark(*, is_incomplete: bool) -> dict[str, object]:
    """Return the metadata with which a reserved key says whether a change is under way."""
    return {"incomplete": is_incomplete}


def marks_incomplete(metadata: object) -> bool:
    """Return whether the metadata of a reserved key says that a change is under way."""
    return isinstance(metadata, dict) and metadata.get("incomplete") is True


def holds_back(key: str, metadata: object, prefix: str) -> bool:
    """Return whether a key says that a change of some keys with this prefix is under way."""
    if not (is_reserved(key) and marks_incomplete(metadata)):
        return False
    return concerns(key.encode(errors="surrogateescape"), prefix.encode(errors="surrogateescape"))
