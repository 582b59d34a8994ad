"""Divides the slots, the memory and the time of a process among the tokens that use it.

Decides: how much of a pool one token may hold, and in which order costly work is done.
Keeps true:
* A token holds at most half of what the other tokens leave of a pool. So there is room for others.
* All tokens of an account together hold at most three quarters of what the other accounts leave,
  because an admin of an account can create many tokens. The cluster's own account is exempt.
  There, the tokens of one trust rule count as an account, because each JWT can get many.
Source: Choudhury and Hahne, *Dynamic queue length thresholds for shared-memory packet switches*
(1998).
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv6Network
from typing import Final, NamedTuple

import trio

from kvp2p.core.errors import RequestError


class Holder(NamedTuple):
    """Whose share a request uses: the hash of its token, and the id of the token's account.

    A URL token has the hash of the token that signed it. `account` is b"" for the cluster's own,
    or names the trust rule of a token there.
    `quota_bytes` is the quota of another account, if it has one.
    """

    token: bytes
    account: bytes = b""
    quota_bytes: int | None = None


# All requests without a valid token share this one, so inventing tokens gains nothing.
NO_TOKEN: Final = Holder(b"no token")


def stranger_at(address: str) -> Holder:
    """Return the holder for a caller who needs no token. All such callers count as an account."""
    network = address
    with suppress(ValueError):  # one customer of a provider has all addresses of a /64
        network = str(IPv6Network((address, 64), strict=False))
    return Holder(f"address {network}".encode(), NO_TOKEN.token)


class Shares:
    """Counts how much of a pool each token and account uses. Callers pass the pool's `size`.

    A holder of None has no share: only the size limits it.
    """

    __slots__ = ("_held", "used")

    def __init__(self) -> None:
        self.used = 0
        self._held: dict[bytes, int] = {}  # by token and by account; never 0

    def held_by(self, holder: Holder) -> int:
        return self._held.get(holder.token, 0)

    def held_by_account(self, holder: Holder) -> int:
        return self._held.get(holder.account, 0)

    def allows(self, holder: Holder | None, size: int, count: int = 1) -> bool:
        """Return whether a holder may take `count` more."""
        free = size - self.used - count  # what would be left
        if holder is None or free < 0:
            return free >= 0
        # The + 1 lets a token that holds nothing take the last slot.
        return self._held.get(holder.token, 0) + count <= free + 1 and (
            not holder.account or self._held.get(holder.account, 0) + count <= 3 * free + 1
        )

    def require(self, holder: Holder, size: int, what: str) -> None:
        """Raise RequestError `overloaded` unless a holder may take one more slot.

        `what` names the slots in the message, such as "uploads".
        """
        if not self.allows(holder, size):
            raise RequestError("overloaded", self.why_not(holder, size, what), size)

    def why_not(self, holder: Holder, size: int, what: str) -> str:
        """Return the message for a holder that may take no more slots."""
        return (
            f"this process has {self.used} {what} of at most {size}, and {self.held_by(holder)} "
            "are of this token; a token may have half of what the others leave, and an account "
            "three quarters; retry later, or use another node"
        )

    def add(self, holder: Holder | None, count: int = 1) -> None:
        """Count what a holder has taken."""
        self.used += count
        assert self.used >= 0, "more was released than taken"
        for name in (holder.token, holder.account) if holder else ():
            if name and (held := self._held.pop(name, 0) + count):
                self._held[name] = held

    def release(self, holder: Holder | None, count: int = 1) -> None:
        self.add(holder, -count)


class WaitingPlaces(Shares):
    """The connections of a gateway that watch, download, or wait. `size` is their limit."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def require_one(self, holder: Holder) -> None:
        """Raise RequestError `overloaded` if a holder has used up its share."""
        self.require(holder, self.size, "watches, downloads and waiting reads")


class StepQueue:
    """Lets each token do one costly step in each round of the scheduler.

    Trio runs every task that is ready before it looks at the sockets again. Without this queue, a
    token could multiply the delay of all other requests by the number of its own.
    """

    def __init__(self) -> None:
        self._locks: dict[Holder, trio.Lock] = {}

    async def wait(self, holder: Holder) -> None:
        """Let other tasks run, and return when the caller may do its next step."""
        async with self.alone(holder):
            await trio.lowlevel.checkpoint()

    @asynccontextmanager
    async def alone(self, holder: Holder) -> AsyncIterator[None]:
        """Run a block while no other task of this holder runs one."""
        lock = self._locks.setdefault(holder, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked() and self._locks.get(holder) is lock:
                del self._locks[holder]
