"""What `kvp2p restore` says about the access that was ended after the restored time."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvp2p.schema.status.wording import format_time
from kvp2p.tools.output import confirm, escaped, say

if TYPE_CHECKING:
    from kvp2p.server.offline.later_access import EndedAccess, LaterAccess

_CHECK: Final = "check `kvp2p access`, and end them again"
WITHOUT_A_PEER: Final = (
    "If no member with newer writes is left, the tokens, trust rules and machines that you have "
    f"removed since the backup are back. Then {_CHECK}."
)
# What the operator must decide, for each kind of a `LaterChange`.
_ADVICE: Final = {
    "member": "A removed member knows the key of the archive. If you do not trust it, follow "
    '"After a leak" in SECURITY.md.',
    "edge": "Edges are back as they were, because a thief may have removed them. If you did, run "
    "`kvp2p edge remove NAME` before you adopt or rewind the edges.",
    "site": "Sites have their earlier rights. Check them with `kvp2p site list`.",
    "trust-rule": "A rule keeps only the keys that it had at both times, and ends without any.",
}


def confirm_holes(holes: list[str]) -> None:
    """Ask whether to finish a restore although some later revocations cannot be read."""
    say("The archive may have further revocations, which cannot be read:")
    _say_each(holes)
    confirm(
        "Tokens that were revoked there will work again. Finish the restore?",
        "the restore is not finished, because revoked tokens could work again",
    )


def say_later_access(access: LaterAccess, directory: Path, *, is_backup: bool) -> None:
    """List the access that a restore has ended, and the changes that it has not repeated."""
    if access.ended:
        say("The restored cluster refuses these tokens and rules, which were valid at that time:")
        _say_each(map(_described, access.ended))
    if any(ended.kind != "join-token" for ended in access.ended):
        say("If a thief or a mistake has revoked one of yours, restore again with --revive ID.")
        say("These admin tokens work:" if access.admins else "No admin token is left.")
        _say_each(map(_described, access.admins))
        recover = f"kvp2p token recover --dir {shlex.quote(str(directory))}"
        say(f"For a new admin token, start the node, and run: {recover}")
    if access.changed:
        say("After the restored time:")
        _say_each(f"the {later.kind} {later.name} {later.change}" for later in access.changed)
    for kind in dict.fromkeys(later.kind for later in access.changed):
        is_back = is_backup and kind == "member"
        say("Remove such a member again: `kvp2p member remove`." if is_back else _ADVICE[kind])
    if access.holes:
        say(f"Some revocations may be missing, so {_CHECK}:")
        _say_each(access.holes)
    elif access.known_until_ms:
        say(f"The archive knows the revocations up to {format_time(access.known_until_ms)}.")
    else:
        say(
            "Without an archive, the tokens, trust rules and machines that you have removed since "
            f"the backup are back. So {_CHECK}."
        )


def later_access_fields(access: LaterAccess) -> dict[str, object]:
    """Return the fields for --json."""
    return {"revoked": access.ended, "changed_later": access.changed, "unread": access.holes}


def _described(access: EndedAccess) -> str:
    return f"{access.kind} {access.id} {access.name}".rstrip()


def _say_each(lines: Iterable[str]) -> None:
    for line in lines:
        say(f"  {escaped(line)}")  # a thief may have chosen a name
