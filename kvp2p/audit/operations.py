"""The operations that the audit log contains.

Decides: the name of each operation, and whether it is logged. Changes of namespaces, tokens,
accounts, members, settings and the leadership always are. Reading about them is logged only if it
was refused. For keys, the settings decide.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import Permission

# The client had no permission, or was over its limit.
REFUSED_STATUSES: Final = frozenset({401, 403, 429})
# The outcome of an operation whose write ended in this way.
OUTCOMES: Final = {Ending.ACKED: "done", Ending.REFUSED: "refused", Ending.UNKNOWN: "unknown"}


class Operation(NamedTuple):
    """An operation. `permission` is the one that it needs on keys, or None for administration."""

    name: str
    permission: Permission | None = None
    only_reads: bool = False


GET_KEY: Final = Operation("key.get", Permission.READ, only_reads=True)
LIST_KEYS: Final = Operation("key.list", Permission.READ, only_reads=True)
KEY_HISTORY: Final = Operation("key.history", Permission.READ, only_reads=True)
WATCH_KEYS: Final = Operation("key.watch", Permission.READ, only_reads=True)
CREATE_URL_TOKEN: Final = Operation("url_token.create", Permission.READ, only_reads=True)
PUT_KEY: Final = Operation("key.put", Permission.WRITE)
DELETE_KEY: Final = Operation("key.delete", Permission.WRITE)

CREATE_NAMESPACE: Final = Operation("namespace.create")
RENAME_NAMESPACE: Final = Operation("namespace.rename")
DELETE_NAMESPACE: Final = Operation("namespace.delete")
LIST_NAMESPACES: Final = Operation("namespace.list", only_reads=True)

CREATE_TOKEN: Final = Operation("token.create")
REVOKE_TOKEN: Final = Operation("token.revoke")
RECOVER_TOKEN: Final = Operation("token.recover")
LIST_TOKENS: Final = Operation("token.list", only_reads=True)

CREATE_ACCOUNT: Final = Operation("account.create")
LIST_ACCOUNTS: Final = Operation("account.list", only_reads=True)

CREATE_JOIN_TOKEN: Final = Operation("join_token.create")
ROTATE_AUTHORITY: Final = Operation("authority.rotate")
JOIN_MEMBER: Final = Operation("member.join")
REMOVE_MEMBER: Final = Operation("member.remove")
CHANGE_SETTINGS: Final = Operation("settings.change")
MOVE_LEADER: Final = Operation("leader.move")
FORCE_LEADER: Final = Operation("leader.force")
REJOIN: Final = Operation("leader.rejoin")
MERGE_JOURNAL: Final = Operation("journal.merge")
FORGET_JOURNAL: Final = Operation("journal.forget")
BEGIN_TO_LEAD: Final = Operation("leader.begin")
STOP_LEADING: Final = Operation("leader.end")
BEGIN_LOG: Final = Operation("log.begin")
SHOW_CLUSTER: Final = Operation("cluster.show", only_reads=True)


def outcome_of(status: int) -> str:
    """Return the outcome of an operation that got this HTTP status."""
    if status < 400:
        return "done"
    return {404: "not_found", 500: "unknown", 504: "unknown"}.get(status, "refused")
