"""The steps by which a node becomes the leader. `status` shows the current step."""

from __future__ import annotations

from enum import StrEnum


class Role(StrEnum):
    """The steps, in their order. `leadership.py` decides when a node takes the next one."""

    FOLLOWER = "follower"
    HEARING = "hearing"  # waits for votes; the only voter waits for a bootstrapped peer
    CATCHING_UP = "catching_up"  # lacks entries that a peer has
    TAKING_OVER = "taking_over"  # stores the first rows of its new log
    LEADING = "leading"

    @property
    def description(self) -> str:
        """Return what the node is doing. The text completes the sentence "this node is …"."""
        return _DESCRIPTIONS[self]


_DESCRIPTIONS = {
    Role.FOLLOWER: "a follower",
    Role.HEARING: "preparing to lead",
    Role.CATCHING_UP: "catching up with its peers",
    Role.TAKING_OVER: "storing the first entries of its log",
    Role.LEADING: "the leader",
}
