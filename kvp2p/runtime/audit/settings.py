"""Settings of the audit log.

Decides: where the log goes, which operations on keys it contains, and what stops when it is full.
Operations on tokens, accounts, namespaces, members and the leadership are always logged.
The writes of signed-in tokens have a file of their own.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import AUDIT_SEARCH_BYTES_MAX

SIGNED_IN_FILE: Final = "signed-in.log"
EXCHANGES_FILE: Final = "exchanges.log"
ROTATED: Final = ".1"  # ends the name of the file before the present one, also with logrotate
FILE_BYTES_MIN: Final = 4_096  # room for the longest line
FILE_BYTES_MAX: Final = 1 << 50
_KEYS: Final = ("none", "writes", "all")
_WHEN_FULL: Final = ("stop_log", "stop_writes")
_SYSTEM_SOCKET: Final = "/dev/log"


class Destination(NamedTuple):
    """Where the log goes. `kind` is `file`, `stdout`, `socket` (a unix socket) or `udp`."""

    kind: str
    path: str = ""
    host: str = ""
    port: int = 0


def parse_destination(text: str) -> Destination:
    """Parse `file:PATH`, `stdout`, `syslog`, `syslog:PATH` or `syslog:HOST:PORT`.

    Raises ConfigError.
    """
    kind, _, place = text.partition(":")
    if text == "stdout":
        return Destination("stdout")
    if text == "syslog":
        return Destination("socket", _SYSTEM_SOCKET)
    if kind == "file" and place and "\0" not in place:
        return Destination("file", place)
    if kind == "syslog" and place.startswith("/") and "\0" not in place:
        return Destination("socket", place)
    host, _, port = place.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if kind == "syslog" and host and port.isascii() and port.isdecimal() and 0 < int(port) < 65_536:
        return Destination("udp", "", host, int(port))
    raise ConfigError(
        'to must be "file:PATH", "stdout", "syslog", "syslog:/PATH/OF/SOCKET" or '
        f'"syslog:HOST:PORT", not {text!r}'
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditSettings:
    """The section `[audit]` of a configuration."""

    #: "file:PATH" (relative to the data directory), "stdout", "syslog", "syslog:/PATH/OF/SOCKET" or
    #: "syslog:HOST:PORT".
    to: str = "file:audit.log"
    #: Which operations on keys are logged for all tokens: "none", "writes" or "all".
    keys: str = "none"
    #: The size at which the file counts as full. Guess: about four million lines.
    bytes_max: int = 1 << 30
    #: "stop_log" drops lines that cannot be written. "stop_writes" refuses all changes that must be
    #: logged, except revocations, until the log can be written again.
    when_full: str = "stop_log"
    #: The size at which `signed-in.log`, with the writes of signed-in tokens, replaces
    #: `signed-in.log.1`. At most the default: about 150 000 lines. 0: only `keys` decides.
    #: The same holds for `exchanges.log`, which has the sign-ins.
    signed_in_bytes_max: int = AUDIT_SEARCH_BYTES_MAX

    def __post_init__(self) -> None:
        parse_destination(self.to)
        for name, allowed in (("keys", _KEYS), ("when_full", _WHEN_FULL)):
            if getattr(self, name) not in allowed:
                raise ConfigError(
                    f"{name} must be one of {', '.join(allowed)}, not {getattr(self, name)!r}"
                )
        if not FILE_BYTES_MIN <= self.bytes_max <= FILE_BYTES_MAX:
            raise ConfigError(
                f"bytes_max must be from {FILE_BYTES_MIN} to {FILE_BYTES_MAX}, "
                f"not {self.bytes_max!r}"
            )
        size = self.signed_in_bytes_max
        if size and not FILE_BYTES_MIN <= size <= AUDIT_SEARCH_BYTES_MAX:
            raise ConfigError(
                f"signed_in_bytes_max must be 0, or from {FILE_BYTES_MIN} to "
                f"{AUDIT_SEARCH_BYTES_MAX}, not {size!r}"
            )

    @property
    def file_with_writes(self) -> str:
        """The path of the log, if it is a file that has the writes of all tokens. Otherwise ""."""
        destination = parse_destination(self.to)
        return destination.path if destination.kind == "file" and self.keys != "none" else ""

    @property
    def files_with_authors(self) -> list[str]:
        """The paths of the files that say who has written a key, also of the rotated ones."""
        names = (SIGNED_IN_FILE if self.signed_in_bytes_max else "", self.file_with_writes)
        return [name + suffix for suffix in ("", ROTATED) for name in names if name]
