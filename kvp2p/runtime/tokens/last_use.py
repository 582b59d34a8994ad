"""The day on which members have last seen each token, and which tokens in use expire next.

Decides: when that day is stored, and which tokens count as in use.
Keeps true:
* A request costs nothing more. The `TokenChecker` reports a token only when it looks it up, which
  it does at least once a day.
* The day has its own row, so it cannot undo a revocation or a grant. The row is written once a day
  for the whole cluster, on the condition that it is unchanged. So the day never goes back.
* A signed-in token has no row. Its use counts for the anchor of its rule.
* The number of days that wait in memory is limited [I9].
In and out: tokens in, writes out. The gateways also see the tokens of all requests that they
forward. A failed write is tried again, but the days in memory are lost when a gateway ends.
"""

import os
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import Final

import trio
from msgspec import structs

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, stored_cluster_version
from kvp2p.core.data.edges import EDGE_PREFIX, decode_row_value
from kvp2p.core.data.operations import Acknowledge, Condition, Delete, Ending, Put
from kvp2p.core.data.row import is_value, row_body, row_expires_at, row_version
from kvp2p.core.data.system_rows import (
    TOKEN_PREFIX,
    USED_PREFIX,
    Token,
    TokenUse,
    decode_value,
    encode_value,
)
from kvp2p.core.errors import StoreError
from kvp2p.core.ids import SYSTEM_NAMESPACE, version_ms
from kvp2p.core.limits import SIGN_IN_SECONDS_MAX, TOKEN_IN_USE_DAYS, TOKENS_MAX, WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.signed_in import find_rule
from kvp2p.schema.admin_documents import ExpiringToken
from kvp2p.store.reads.replica import Replica

# How often a gateway stores the last uses. Guess: after midnight, a few writes take them all.
TOKEN_USE_STORE_SECONDS: Final = 60
TOKEN_USES_PER_WRITE_MAX: Final = 200  # guess: reads wait for about 3 ms while they are looked up
DAY_S: Final = 86_400
# Only for tests: many of them expect that a cluster writes nothing by itself.
INTERVAL_VARIABLE: Final = "KVP2P_TEST_TOKEN_USE_SECONDS"
_COUNTING_CLUSTER_VERSION: Final = 3  # data with an earlier version has no last uses
_REMEMBERED_MAX: Final = 2 * TOKENS_MAX  # also rules, and tokens that were revoked meanwhile

_User = bytes | str  # the hash of a lasting token, or the name of a rule


class UsedTokens:
    """The tokens that one gateway of a member has seen."""

    def __init__(self, replica: Replica, node: NodeClient) -> None:
        self._replica = replica
        self._node = node
        self._waiting: dict[_User, int] = {}  # the days that may not be stored yet
        self._day = 0
        self._seen: set[_User] = set()  # on `_day`

    def note(self, txn: ReadTransaction, token: Token, now_s: float) -> None:
        """Note that a request has a valid token."""
        day = int(now_s // DAY_S)
        if day != self._day or len(self._seen) >= _REMEMBERED_MAX:
            self._day = day
            self._seen.clear()
        user = token.rule or token.token_hash
        if user in self._seen:
            return
        if user in self._waiting or len(self._waiting) < _REMEMBERED_MAX:
            self._seen.add(user)
            self._waiting[user] = day

    async def run(self) -> None:
        """Store the days until cancelled."""
        while True:
            await _next_round()
            with suppress(StoreError):  # each request reports it
                await self.store()

    async def store(self) -> None:
        """Store the days that wait. After a failed write, they stay. Raises StoreError."""
        while some := dict(islice(self._waiting.items(), TOKEN_USES_PER_WRITE_MAX)):
            with self._replica.view() as view:
                puts = [_put_of(view.transaction, *use) for use in some.items()]
            if not await _write(self._node, [put for put in puts if put is not None]):
                return
            for user, day in some.items():
                if self._waiting[user] == day:  # otherwise it was used again, after midnight
                    del self._waiting[user]


async def _next_round() -> None:
    seconds = float(os.environ.get(INTERVAL_VARIABLE, TOKEN_USE_STORE_SECONDS))
    # Processes that wrote at the same moment would fail each other's conditions.
    await trio.sleep(seconds * random.uniform(0.8, 1))


async def _write(node: NodeClient, operations: Sequence[Put | Delete]) -> bool:
    if not operations:
        await trio.lowlevel.checkpoint()
        return True
    outcome = await node.submit(operations, WRITE_DEADLINE_MS, Acknowledge.MAJORITY)
    return outcome.ending is Ending.ACKED


def _put_of(txn: ReadTransaction, user: _User, day: int) -> Put | None:
    """Return the write of a day, unless it is stored already or the token is gone."""
    if isinstance(user, str):
        stored = find_rule(txn, user)
        user = b"" if stored is None else stored.rule.anchor
    key = _key_of(user)
    row = txn.row(SYSTEM_NAMESPACE, key)
    if _token_row(txn, key) is None or (_day_in(row) or 0) >= day:
        return None
    replaced = row_version(row) if row is not None and is_value(row) else None
    condition = Condition.ABSENT if replaced is None else Condition.VERSION_IS
    return Put(SYSTEM_NAMESPACE, key, encode_value(TokenUse(day)), None, 0, condition, replaced)


async def remove_uses_of_revoked_tokens(replica: Replica, node: NodeClient) -> None:
    """Remove these rows until cancelled. A revocation cannot do so: a gateway may write later."""
    checked = None  # the totals of the system rows
    while True:
        await _next_round()
        with suppress(StoreError):  # each request reports it
            with replica.view() as view:
                txn = view.transaction
                totals = txn.totals(SYSTEM_NAMESPACE)
                if totals == checked or not txn.bootstrapped:
                    continue
                deletes = list(islice(_removals(txn), TOKEN_USES_PER_WRITE_MAX))
            if await _write(node, deletes):
                checked = totals


def _removals(txn: ReadTransaction) -> Iterator[Delete]:
    for key, row in system_rows_under(txn, USED_PREFIX):
        if is_value(row) and _token_row(txn, key) is None:
            yield Delete(SYSTEM_NAMESPACE, key, Condition.VERSION_IS, row_version(row))


def counted_since_ms(txn: ReadTransaction) -> int | None:
    """Return a unix time since which all uses were counted, or None if they are not counted."""
    row = txn.row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY)
    if row is None or stored_cluster_version(row) < _COUNTING_CLUSTER_VERSION:
        return None
    return version_ms(row_version(row))


def last_used_at(txn: ReadTransaction, token: Token) -> int | None:
    """Return the unix second at which the day of a token's last use began, or None."""
    day = _day_in(txn.row(SYSTEM_NAMESPACE, _key_of(token.token_hash)))
    return None if day is None else day * DAY_S


def expiring_tokens(txn: ReadTransaction, now_s: float) -> list[ExpiringToken]:
    """Return the tokens and rules that may be in use and will expire, the first one first.

    Edges do not report the tokens that they see. So in a cluster with edges, each token may be in
    use. One that lives no longer than a signed-in one is meant to expire, and is left out.
    """
    found = {token.id: token for token in _expiring_at_edges(txn) if token.expires_at > now_s}
    for key, row in system_rows_under(txn, USED_PREFIX):
        token_row = _token_row(txn, key)
        token = None if token_row is None else _expiring(token_row)
        if token is not None and token.expires_at > now_s:
            day = _day_in(row)
            if day is not None and day >= now_s // DAY_S - TOKEN_IN_USE_DAYS:
                found[token.id] = token
    return sorted(found.values(), key=lambda token: token.expires_at)


def _expiring_at_edges(txn: ReadTransaction) -> Iterator[ExpiringToken]:
    if not any(is_value(row) for _, row in system_rows_under(txn, EDGE_PREFIX)):
        return
    for _, row in system_rows_under(txn, TOKEN_PREFIX):
        # Only the row of a signed-in token expires. There may be many, so do not decode them.
        token = _expiring(row) if is_value(row) and not row_expires_at(row) else None
        if token is not None and not token.is_rule:  # only members see the use of a rule
            yield structs.replace(token, is_seen=False)


@lru_cache(TOKENS_MAX)
def _expiring(row: bytes) -> ExpiringToken | None:
    token = decode_value(row_body(row), Token, b"")
    if token is None or not token.expires_at:
        return None
    if not token.is_anchor and token.expires_at - token.created_ms // 1_000 <= SIGN_IN_SECONDS_MAX:
        return None
    return ExpiringToken(
        id=token.token_id, name=token.name, expires_at=token.expires_at, is_rule=token.is_anchor
    )


def _key_of(token_hash: bytes) -> bytes:
    return USED_PREFIX + token_hash.hex().encode()


def _token_row(txn: ReadTransaction, key_of_use: bytes) -> bytes | None:
    row = txn.row(SYSTEM_NAMESPACE, TOKEN_PREFIX + key_of_use.removeprefix(USED_PREFIX))
    return row if row is not None and is_value(row) else None


def _day_in(row: bytes | None) -> int | None:
    use = decode_row_value(row, TokenUse)
    if row is None or use is None:
        return None
    # A member whose clock is far ahead must not hide all later uses.
    return min(use.day, version_ms(row_version(row)) // (1_000 * DAY_S) + 1)
