"""Settings of the mesh. All times are in milliseconds.

The defaults fit local and wide-area networks; tests use shorter times.
"""

import ipaddress
from dataclasses import dataclass

from kvp2p.core.errors import ConfigError
from kvp2p.net.addresses import dial_problem


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshSettings:
    """The mesh section of a configuration. All nodes of a cluster should use the same values."""

    #: Time between the pings of a link that is in use. The other links of a node take turns.
    ping_interval_ms: int = 1_000
    #: A link is closed when the peer was silent for this long: at least two pings.
    link_timeout_ms: int = 5_000
    #: Time for connecting and the handshake together. Two members that have connected in this
    #: time have three times as long.
    handshake_timeout_ms: int = 5_000
    backoff_ms_min: int = 100  #: The wait before the second dial. It doubles with each dial.
    #: The longest wait between dials. At most 10 s, because a report about a copied node ends 15 s
    #: after the latest dial.
    backoff_ms_max: int = 5_000
    #: After a link that was open for longer than this, the waits begin again at `backoff_ms_min`.
    link_settled_ms: int = 10_000
    #: The local address of outgoing connections. Without it, the operating system chooses.
    dial_from: str | None = None

    def __post_init__(self) -> None:
        """Reject values that cannot work."""
        for name in (name for name in self.__dataclass_fields__ if name != "dial_from"):
            value = getattr(self, name)
            if not isinstance(value, int) or not 1 <= value <= 3_600_000:
                raise ConfigError(
                    f"{name} is {value!r}; it must be a whole number of milliseconds"
                    " from 1 to 3600000"
                )
        if self.link_timeout_ms < 2 * self.ping_interval_ms:
            raise ConfigError("link_timeout_ms must be at least twice ping_interval_ms")
        if self.backoff_ms_min > self.backoff_ms_max:
            raise ConfigError("backoff_ms_min must not exceed backoff_ms_max")
        if self.backoff_ms_max > 10_000:
            raise ConfigError(f"backoff_ms_max is {self.backoff_ms_max}; it must not exceed 10000")
        if self.dial_from is not None and not _is_host_address(self.dial_from):
            raise ConfigError(
                f"dial_from is {self.dial_from!r}; it must be an IP address of this machine,"
                " such as 10.0.0.1"
            )


def _is_host_address(text: str) -> bool:
    """Return whether the text is the IP address of one host. The supervisor checks later that it is
    an address of this machine.
    """
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return not dial_problem(text)
