"""Limits how often a warning is logged that any program can cause by connecting to the mesh port.

Keeps true: each kind of warning is logged at most once in NOTICE_SECONDS, so a thousand connections
a second do not fill the disk [I9]. The next logged warning of this kind says how many warnings were
left out before it.
"""

from typing import Final

import structlog
import trio

NOTICE_SECONDS: Final = 10.0  # guess: often enough to show that the problem persists
_log = structlog.get_logger("kvp2p.mesh")


class RateLimitedLog:
    """Logs at most one warning of each kind in NOTICE_SECONDS. Warnings with the same event and the
    same reason are of one kind. Both come from fixed lists, so there are few kinds.
    """

    def __init__(self) -> None:
        self._logged_at: dict[tuple[str, str], float] = {}
        self._suppressed: dict[tuple[str, str], int] = {}

    def warn(self, event: str, reason: str, **fields: object) -> None:
        """Log a warning, unless a warning of this kind was logged less than NOTICE_SECONDS ago."""
        key = (event, reason)
        now = trio.current_time()
        if now - self._logged_at.get(key, -NOTICE_SECONDS) < NOTICE_SECONDS:
            self._suppressed[key] = self._suppressed.get(key, 0) + 1
            return
        self._logged_at[key] = now
        suppressed = self._suppressed.pop(key, 0)
        if suppressed:
            fields["suppressed"] = suppressed
        _log.warning(event, reason=reason, **fields)
