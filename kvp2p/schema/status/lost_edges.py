"""The texts about queued writes after a new epoch, for `status` and the commands of a recovery.

Keeps true: all of them name the same steps for an edge that cannot follow its cluster.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from kvp2p.schema.admin_documents import EdgeTotals
from kvp2p.schema.status.edges import some_of

RESEND_NOTE: Final = (
    "Edges send the queued writes again that the new epoch has lost. These can overwrite newer "
    "values. To switch that off, add --no-resend to `kvp2p edge rewind` or `kvp2p edge adopt`."
)
NO_RESEND_NOTE: Final = "The queued writes that the new epoch has lost stay lost."
KEEP_EXPORT_NOTE: Final = (
    "Keep the file. After a restore to an earlier time, import it again: an edge that was replaced "
    "or removed cannot send the lost writes itself."
)
_IMPORT_AGAIN: Final = "import the export of its old outbox, even if you have done that before"


def rescue_steps(edge: str = "NAME", site: str = "") -> str:
    """Return how to save the queued writes of an edge. The cluster may need to know its `site`."""
    return (
        "stop it, and run `kvp2p outbox export --dir DIR -o outbox.json` on its machine. Then run "
        f"`kvp2p outbox import {edge} outbox.json{site and f' --site {site}'}` at a member, and "
        "let the machine join again with an empty directory"
    )


def describe_unseen(summary: EdgeTotals) -> Iterator[str]:
    """Yield the warning about edges that may queue writes, and have not reported in this epoch."""
    if not summary.unseen_in_epoch:
        return
    names = some_of(summary.unseen_in_epoch_names, summary.unseen_in_epoch)
    yield (
        f"Edges that may queue writes, but have not been seen in this epoch: {names}. One that has "
        "got a later signing key, by `rotate-ca` or the removal of a member, still answers 202, "
        f"and nothing arrives. If `kvp2p status` at such an edge says so, {rescue_steps()}. "
        f"If one was replaced or removed in the old epoch, {_IMPORT_AGAIN}."
    )


def notes_after_restore(names: Sequence[str]) -> list[str]:
    """Return what `restore` says if these edges of the restored cluster may queue writes."""
    if not names:
        return []
    return [
        RESEND_NOTE,
        (
            f"These edges may queue writes: {some_of(names, len(names))}. "
            "If the lost cluster ran `rotate-ca` or removed a member after the restored time, they "
            "cannot follow. They go on answering 202, and nothing arrives. `kvp2p status` names "
            "them until they make contact."
        ),
        (
            f"To save the writes of such an edge, {rescue_steps()}. Do the same for each edge that "
            "has joined after the restored time, and add --site SITE to its import."
        ),
        f"If an edge was replaced or removed after the restored time, {_IMPORT_AGAIN}.",
    ]
