"""The settings `[replication]`, for the machines of members and edges. Times are in milliseconds.

Decides: how long the machine waits, and how much it keeps. The defaults suit LAN and WAN.
"""

from dataclasses import dataclass
from typing import Final

from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import LEADER_SKEW_MS_MAX

_YEAR_MS: Final = 365 * 86_400_000
_GREATEST: Final = {
    "purge_after_ms": _YEAR_MS,
    "log_age_ms": _YEAR_MS,
    "leader_skew_ms_max": _YEAR_MS,
    "log_positions_max": 1_000_000_000,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaSettings:
    """The settings of a member machine."""

    #: Time between the digests that a node and the leader exchange, while data is changing.
    digest_busy_ms: int = 250
    #: Time between them otherwise. In this time two other peers get one, too. Use the same value on
    #: all nodes.
    digest_idle_ms: int = 2_000
    busy_ms: int = 2_000  #: Data counts as changing for this long after a write.
    #: When a digest shows a new position, the node waits this long before it pulls, because the
    #: entry may be on its way. Guess.
    pull_grace_ms: int = 200
    #: After this time without a useful entry, the node asks another peer.
    pull_timeout_ms: int = 5_000
    #: After this time without the requested part, a snapshot starts over.
    snapshot_timeout_ms: int = 10_000
    #: After this time without an answer from a peer, a starting node relies on its own store.
    first_contact_ms: int = 3_000
    #: A node without news from its leader waits this long, or up to two thirds longer, before it
    #: takes part in an election. A leader sends six heartbeats in this time. Use the same value on
    #: all nodes.
    election_timeout_ms: int = 1_500
    #: How long a node holds the reply to a forwarded write, until it shows the write itself.
    hold_ms: int = 1_000
    #: The reply to a large write is held this much longer for each MiB.
    hold_ms_per_mib: int = 1_000
    #: A node warns if its wall clock differs from the leader's by more than this.
    skew_alarm_ms: int = 1_000
    #: If a node's wall clock differs from its peers' clocks by more than this, other voters ask for
    #: votes first, and an operator cannot force the node to lead. If the clock of the leader jumps
    #: ahead of them by more than this, values still expire by the old time.
    leader_skew_ms_max: int = LEADER_SKEW_MS_MAX
    #: Time between the checks for rows to purge and for log positions to trim.
    purge_interval_ms: int = 10_000
    #: Deleted and expired rows stay in the store for this long. After a longer absence, a node may
    #: have to fetch a snapshot, and a watcher may have to start over. Guess.
    purge_after_ms: int = 3_600_000
    #: A value is purged only if it expired at least this long ago, because nodes only estimate the
    #: leader's clock. Guess.
    purge_skew_ms: int = 1_000
    #: Older positions of the log, and older versions of keys, are trimmed. Guess.
    log_age_ms: int = 86_400_000
    #: If the log has more positions, the oldest are trimmed. Guess: about 100 MB.
    log_positions_max: int = 1_000_000
    #: The leader refuses a write to a key that was written less than this long ago. 0 means no
    #: limit; 1000 is the limit of Cloudflare.
    key_write_interval_ms: int = 0

    @property
    def heartbeat_ms(self) -> float:
        """The time between two heartbeats of a leader."""
        return self.election_timeout_ms / 6

    @property
    def check_quorum_ms(self) -> float:
        """A leader that a majority of the voters have not answered for this long refuses writes."""
        return 0.8 * self.election_timeout_ms

    def __post_init__(self) -> None:
        """Reject values outside their limits."""
        for name in self.__dataclass_fields__:
            value = getattr(self, name)
            greatest = _GREATEST.get(name, 3_600_000)
            what = "" if name == "log_positions_max" else " of milliseconds"
            least = 0 if name == "key_write_interval_ms" else 1
            if not isinstance(value, int) or not least <= value <= greatest:
                raise ConfigError(
                    f"{name} must be a whole number{what} from {least} to {greatest}, not {value!r}"
                )
        if self.digest_busy_ms > self.digest_idle_ms:
            raise ConfigError("digest_busy_ms must not exceed digest_idle_ms")
