"""The open read transaction of a gateway, and by how much its data lags behind the leader's.

Keeps true: everything in one response comes from one transaction, and the token is checked in the
same transaction. A view is opened after its requests were received, so each request sees all writes
that ended before it was sent.
In and out: `open` returns the view. A task must call `close` before it waits for anything, because
the store cannot reuse freed pages while an old view is open. Only a long response may keep its
view (`hand_over`).
"""

from collections.abc import Iterable
from functools import cached_property
from time import monotonic

from msgspec import structs

from kvp2p.core.data.operations import Ending, Outcome, without_version
from kvp2p.core.data.system_rows import ALL_KEYS, Permission, Token
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version, version_epoch
from kvp2p.core.limits import LAG_SHOWN_MS_MIN
from kvp2p.core.state.apply import current_ms_of
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, Holder
from kvp2p.runtime.tokens.token_check import KEYS_LATER, TokenChecker, require_keys
from kvp2p.store.reads.replica import Replica, View

# Reading a member of an enum is slower, so frequent requests use these names.
READ, WRITE = Permission.READ, Permission.WRITE


class CurrentView:
    """Holds the open view of this process. Requests share it until a task has to wait.

    One is enough, because the process has one thread.
    """

    def __init__(self, replica: Replica, token_checker: TokenChecker) -> None:
        self.replica = replica
        self.token_checker = token_checker
        self.cache = CacheReads(lambda: replica.cache_layout)  # for the values that the store lacks
        self.view: View | None = None
        # A commit, and its position if readers see all writes up to it. Otherwise VERSION_ZERO.
        self._shown = (-1, VERSION_ZERO)

    @cached_property
    def node_name(self) -> str:
        """The name of this node. Raises StoreError."""
        return self.open().transaction.identity.name

    def open(self) -> View:
        """Return the open view, or open one. Raises StoreError."""
        if self.view is None:
            view = self.replica.view().__enter__()
            self.view = view
            try:
                self.token_checker.refresh(view)
            except StoreError:
                self.close()  # the next request must not use tokens that were not checked again
                raise
        return self.view

    def token(self, authorization: bytes | None) -> Token:
        """Return the token of a request. Raises RequestError and StoreError."""
        return self.token_checker.token(self.open(), authorization or b"")

    def holder(self, authorization: bytes | None) -> Holder:
        """Return the holder whose share a request uses. Raises StoreError."""
        if not authorization:
            return NO_TOKEN
        return self.token_checker.holder(self.view or self.open(), authorization)

    def authorize(
        self,
        authorization: bytes | None,
        segment: bytes,
        permission: Permission,
        keys: Iterable[bytes] = ALL_KEYS,
    ) -> NamespaceId:
        """Return the namespace of a request, as `TokenChecker.authorize` does."""
        return self.token_checker.authorize(
            self.view or self.open(), authorization, segment, permission, keys
        )

    def disclosed(self, authorization: bytes | None, segment: bytes, outcome: Outcome) -> Outcome:
        """Return what a writer may learn of an outcome. Only a reader gets a key's old version."""
        if outcome.ending is Ending.ACKED or outcome.version is None:
            return outcome
        was_open = self.view is not None
        try:
            self.authorize(authorization, segment, READ, KEYS_LATER)
        except RequestError, StoreError:
            return structs.replace(outcome, message=without_version(outcome.message), version=None)
        finally:
            if not was_open:
                self.close()
        return outcome

    def require_keys(
        self,
        authorization: bytes | None,
        permission: Permission,
        namespace: NamespaceId,
        keys: Iterable[bytes],
    ) -> None:
        """Raise RequestError unless the token of a request may use these keys or prefixes."""
        if authorization not in self.token_checker.unlimited:
            require_keys(self.token(authorization), permission, namespace, keys)

    def has_version(self, version: Version) -> bool:  # remembers the shown position
        """Return what `View.has_all_chunks` returns. Raises StoreError.

        A client that has written asks this with each read, so most answers come from memory.
        """
        view = self.view or self.open()
        commit, shown = self._shown
        if commit != view.commit:
            shown = view.position if view.has_all_chunks(view.position) else VERSION_ZERO
            self._shown = view.commit, shown
        return (
            VERSION_ZERO < version <= shown and version_epoch(version) == version_epoch(shown)
        ) or view.has_all_chunks(version)

    def hand_over(self) -> None:
        """Give the open view to a response, which ends it. The next request gets a new view."""
        self.view = None

    def close(self) -> None:
        """End the view, if one is open."""
        view, self.view = self.view, None
        if view is not None:
            view.__exit__(None, None, None)


def assume_stored_lag(node: NodeClient, replica: Replica) -> None:
    """Take the lag from the store, until the node process has reported it."""
    with replica.view() as view:
        current_ms = current_ms_of(view.transaction)
    lag_ms = int(replica.leader_time_from_file() * 1_000) - current_ms
    if current_ms and lag_ms >= LAG_SHOWN_MS_MIN:
        since_ms = int(monotonic() * 1_000) - lag_ms or -1
        node.readiness = structs.replace(node.readiness, behind_since_ms=since_ms)


def node_lag_s(node: NodeClient) -> float:
    """Return the lag in seconds, or 0 if it is below LAG_SHOWN_MS_MIN.

    While the node process is down or silent, this node receives no writes. So that time counts.
    """
    behind_since_ms = node.readiness.behind_since_ms
    lost_ms = node.lost_ms()
    if not (behind_since_ms or lost_ms):
        return 0.0
    lag_ms = max(lost_ms, monotonic() * 1_000 - behind_since_ms if behind_since_ms else 0.0)
    return lag_ms / 1_000 if lag_ms >= LAG_SHOWN_MS_MIN else 0.0
