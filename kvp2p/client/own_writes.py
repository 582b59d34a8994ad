"""The versions that the reads of a client ask for, so that they show its own writes.

Decides: a read waits only for the writes to its own namespace. So a write that an edge does not
show yet delays no read of another namespace. `js/kvp2p.js` has the same rules.
Keeps true:
* A write counts for the id and for the title in its response, so either may name the namespace.
* A write whose response has no names, such as the creation of a namespace, counts for all reads.
* I9. Beyond NAMES_MAX, the version of the oldest name counts for all reads, too.
In and out: the responses to writes in; versions out. These are hex digits of one length, so they
compare as text. The caller provides the lock.
"""

from typing import Final
from urllib.parse import unquote

NAMES_MAX: Final = 2_048  # guess; each namespace has two


class OwnWrites:
    """The newest version that one client has written to each namespace."""

    def __init__(self) -> None:
        self.newest = b""
        self._for_all = b""
        self._by_name: dict[str, bytes] = {}  # in the order of their last writes

    def version_for(self, namespace: str | None) -> bytes:
        """Return the version that a read must show, or b"". None stands for no namespace."""
        name = namespace or ""
        as_id = self._by_name.get(name.lower(), b"")  # a caller may write an id in upper case
        return max(self._for_all, self._by_name.get(name, b""), as_id)

    def note(self, version: bytes, names: bytes, *, is_last: bool) -> None:
        """Record a write. `names` is its header KV-Namespace, or b"".

        `is_last` says that the write began after all recorded ones had ended.
        """
        if is_last and version < self.newest:  # a recovery has dropped all higher versions
            self.newest = version
            self._for_all = min(self._for_all, version)
            self._by_name = {name: min(old, version) for name, old in self._by_name.items()}
        self.newest = max(self.newest, version)
        if not names:
            self._for_all = max(self._for_all, version)
        for name in map(unquote, names.split()):
            self._by_name[name] = max(self._by_name.pop(name, b""), version)
        while len(self._by_name) > NAMES_MAX:
            self._for_all = max(self._for_all, self._by_name.pop(next(iter(self._by_name))))

    def forget(self, lost: bytes) -> bool:
        """Forget a version that a recovery has dropped. Return whether it was known."""
        was_known = lost == self._for_all or lost in self._by_name.values()
        self._by_name = {name: old for name, old in self._by_name.items() if old != lost}
        if self._for_all == lost:
            self._for_all = b""
        return was_known
