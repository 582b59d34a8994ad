"""What edge and publisher both do with a link: authenticate it, and limit useless messages.

An edge may be offline for long, and may reach a member only through another edge. So the handshake
relies on no clock and no certificate authority. It is a challenge and response with *channel
binding*: both ends sign the TLS key of the listener. A relay that tunnels the connection does not
have this key. So it can neither read nor change anything, nor use a proof on another link [E4].

    dialler (an edge)                          listener (a member or an edge)
                            <--- Challenge     signs its TLS key and its protocols
    signs that TLS key, --- EdgeProof --->
    the nonce and its       <--- Renewal       only from a member
    own protocols

The link uses the newest protocol that both ends support. Later releases keep the first two messages
and their proofs, so that two nodes without a common protocol can still report that [E12].

On an open link, each message that brings nothing new costs some of the link's `Allowance`, a token
bucket. The link is closed when that is used up.
"""

from operator import itemgetter
from typing import Final

from kvp2p.core.edges.messages import PartRequest
from kvp2p.core.edges.signatures import Purpose, context
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, ClusterId, Version
from kvp2p.version import VersionRange

MS: Final = 1_000_000  # nanoseconds
NEVER: Final = 2**63
HEARTBEAT_NS: Final = 2_000 * MS  # a heartbeat has 120 bytes, and most of the idle traffic
REPORT_NS: Final = 30_000 * MS
SILENT_MS: Final = 5 * REPORT_NS // 2 // MS  # then two reports are missing
HANDSHAKE_NS: Final = 10_000 * MS  # guess
# Each message that brings nothing new costs some of a link's allowance. An honest edge gets about
# 1 500 small deltas twice when it changes its upstream, and repeats a request every few seconds.
_ALLOWANCE: Final = 10_000
_ALLOWANCE_PER_SECOND: Final = 100
REPEATED_REQUEST: Final = 100
UNKNOWN_MESSAGE: Final = 10  # so a later release may send a few in a second
PASSED_REPORT: Final = 2  # a relay uses at most half of its allowance for the reports of others
NOT_WRITABLE: Final = (
    "the site of this edge may write nothing; write through a member, or see `kvp2p site grant`"
)


def listener_context(cluster: ClusterId, tls_key: bytes, protocols: tuple[int, int]) -> bytes:
    """Return what the end that accepts a link signs."""
    return context(Purpose.LISTENER, cluster, tls_key + bytes(protocols))


def dialler_context(
    cluster: ClusterId, tls_key: bytes, nonce: bytes, protocols: tuple[int, int]
) -> bytes:
    """Return what the end that dials signs."""
    return context(Purpose.DIALLER, cluster, tls_key + nonce + bytes(protocols))


def protocol_mismatch(*ends: tuple[str, tuple[int, int]]) -> str:
    """Return the error for two nodes without a common protocol, or "". Each has a name."""
    (old, older), (new, newer) = sorted(
        ((name, VersionRange(*protocols)) for name, protocols in ends), key=itemgetter(1)
    )
    if older.newest >= newer.oldest:
        return ""
    return (
        f"{old} supports edge protocol {older}, and {new} supports {newer}; upgrade kvp2p on {old}"
    )


class Allowance:
    """A token bucket for the useless messages of one link."""

    __slots__ = ("_at_ns", "_grafted", "_left", "_part")

    def __init__(self, now_ns: int) -> None:
        self._left = float(_ALLOWANCE)
        self._at_ns = now_ns
        self._grafted = VERSION_ZERO
        self._part: PartRequest | None = None

    def spend(self, cost: int, now_ns: int) -> None:
        """Count a message. Raises RemoteProtocolError when the allowance is used up."""
        if not self.take(cost, now_ns):
            raise RemoteProtocolError("it sends too many messages that bring nothing new")

    def take(self, cost: int, now_ns: int) -> bool:
        """Count a message if there is room for it. Return whether there is."""
        earned = (now_ns - self._at_ns) * _ALLOWANCE_PER_SECOND / (1_000 * MS)
        self._left = min(_ALLOWANCE, self._left + earned)
        self._at_ns = now_ns
        has_room = self._left >= cost
        self._left -= cost * has_room
        return has_room

    def count_graft(self, after: Version | None, now_ns: int) -> None:
        """Count a Graft. It is almost free if it continues beyond all earlier ones."""
        is_new = after is not None and after > self._grafted
        self._grafted = max(self._grafted, after or VERSION_ZERO)
        self.spend(0 if is_new else REPEATED_REQUEST, now_ns)

    def count_part(self, request: PartRequest, now_ns: int) -> None:
        """Count a PartRequest. Only a repetition costs: a relay asks for several edges in turn."""
        previous, self._part = self._part, request
        self.spend(REPEATED_REQUEST if request.is_same_as(previous) else 0, now_ns)
