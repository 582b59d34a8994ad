"""The names of *marks*: keys with which commands say that a change of many keys is under way.

    .kvp2p/rollout, .kvp2p/import/HASH    concern all keys of their namespace
    .kvp2p/import/in/SCOPE.HASH           concerns the keys that begin with SCOPE

The name alone says which readers a mark concerns, and which prefix a token or a site needs for it,
because the delete of a mark has no value. So a writer can hold back only the readers of keys that
it may write. In all else, a mark is an ordinary key.
"""

import re
from typing import Final

from kvp2p.core.limits import KEY_BYTES_MAX

ROLLOUT_MARK: Final = b".kvp2p/rollout"
BULK_MARKS: Final = b".kvp2p/import/"
SCOPED_MARKS: Final = BULK_MARKS + b"in/"
HASH_CHARS: Final = 16
SCOPE_BYTES_MAX: Final = KEY_BYTES_MAX - len(SCOPED_MARKS) - 1 - HASH_CHARS
_SCOPED: Final = re.compile(
    rb"%b(.*)\.[0-9a-f]{%d}" % (re.escape(SCOPED_MARKS), HASH_CHARS), re.DOTALL
)


def is_mark(key: bytes) -> bool:
    """Return whether a key is the name of a mark."""
    return key.startswith(BULK_MARKS) or key == ROLLOUT_MARK


def scope_of(mark: bytes) -> bytes:
    """Return the prefix of all keys that the change of a mark writes."""
    return found[1] if (found := _SCOPED.fullmatch(mark)) else b""


def concerns(mark: bytes, prefix: bytes) -> bool:
    """Return whether the change of a mark may write a key with this prefix."""
    scope = scope_of(mark)
    return scope.startswith(prefix) or prefix.startswith(scope)


def may_write(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether a key has one of the prefixes, or is the mark of a change within one."""
    return key.startswith(prefixes) or scope_of(key).startswith(prefixes)


def may_read(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """The same for a read. `key` may also be the prefix of a list."""
    return key.startswith(prefixes) or key.removeprefix(SCOPED_MARKS).startswith(prefixes)
