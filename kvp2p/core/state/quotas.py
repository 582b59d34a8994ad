"""Quotas: counts what each account and namespace stores, and refuses writes beyond their limits.

Each store updates the *usage* of an account in the transaction that changes its rows, so that it
always equals `count_usage`. So each leader has the same usage, also after a restart or a
snapshot [I4]. The leader adds the tail and the earlier writes of its group, so concurrent writes
cannot exceed a quota together [I5]. A write must fit the quota of its namespace, and that of its
account.

An exact answer needs the stored row of each key, which the leader otherwise does not read. So it
first assumes that all keys are new, and reads rows only if that would exceed the quota.

Keeps true
* A write is refused only for a number that it raises. So keys can always be deleted or shortened.
* An expired row counts until a Purge removes it, because it takes space.
* With a quota of bytes, the tombstones are limited too. Otherwise deletes could fill the disk [I9].
* Hidden namespaces, which are deleted but can be undeleted, do not count for the usage. Together
  they may have as much again as the quota. So an account that deletes all its namespaces can get
  all of them back [I9].

In and out: a read transaction and the operations of a write in; a refusal or None out.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, TypeGuard

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import RowKey, Tail
from kvp2p.core.data.operations import Condition, Delete, Operation, Outcome, Put, Tokens, refused
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    counted_bytes,
    is_tombstone,
    is_value,
    listed_value_bytes,
    row_body,
    row_expires_at,
)
from kvp2p.core.data.system_rows import DEFAULT_QUOTA, NAMESPACE_PREFIX, TOKEN_PREFIX, Quota
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.limits import (
    ACCOUNTS_MAX,
    KEY_BYTES_MAX,
    NAMESPACE_DELETED_BYTES_MIN,
    NAMESPACES_PER_ACCOUNT_MAX,
    QUOTA_DELETED_BYTES_MIN,
    TOKENS_MAX,
    TOKENS_RESERVED,
)
from kvp2p.core.state.store_port import NamespaceTotals, ReadTransaction, Usage, system_rows_under

_NOTHING: Final = Usage()
_OF_KEY: Final = (Put, Delete)
_RAISE: Final = "or ask an admin of the cluster to raise the quota (`kvp2p account quota`)"
_RAISE_OF_NAMESPACE: Final = "or ask an admin to raise the quota (`kvp2p namespace quota`)"


def owner_in(row: bytes | None) -> AccountId | None:
    """Return the account in the row of a namespace or a token, if that exists and is valid."""
    if row is None or not is_value(row):
        return None
    return system_rows.decode_owner(row_body(row))


def _lasting_token_owner_in(row: bytes | None) -> AccountId | None:
    """The row of a signed-in token expires. It counts for its trust rule, and for no account."""
    return None if row is None or row_expires_at(row) else owner_in(row)


# Each group and each batch needs the rows of its namespaces and accounts, which seldom change.
@lru_cache(ACCOUNTS_MAX)
def namespace_owner_in(row: bytes | None) -> AccountId | None:
    """Return the account for whose usage a namespace counts. A hidden one counts for none."""
    return owner_in(row) if system_rows.shows_namespace(row) else None


@lru_cache(ACCOUNTS_MAX)
def _quota_of_namespace(row: bytes | None) -> Quota:
    value = row_body(row) if system_rows.shows_namespace(row) else b""
    stored = system_rows.decode_value(value, system_rows.StoredNamespace, SYSTEM_NAMESPACE)
    return DEFAULT_QUOTA if stored is None else Quota(stored.quota_bytes, stored.quota_keys)


_decode_quota: Final = lru_cache(ACCOUNTS_MAX)(system_rows.decode_quota)


def usage_of_totals(totals: NamespaceTotals | None) -> Usage:
    """Return what the rows of a namespace count for its account."""
    return (
        _NOTHING if totals is None else Usage(totals.live_bytes, totals.live, totals.deleted_bytes)
    )


def owner_changes(
    txn: ReadTransaction, key: bytes, before: bytes | None, row: bytes | None
) -> Iterator[tuple[AccountId, Usage]]:
    """Yield how the usage of accounts changes when a system row replaces `before`.

    A namespace that appears or disappears adds or subtracts its stored totals.
    """
    if key.startswith(TOKEN_PREFIX):
        usage = Usage(tokens=1)
        old, new = _lasting_token_owner_in(before), _lasting_token_owner_in(row)
    elif (namespace := system_rows.namespace_of_key(key)) is not None:
        usage = usage_of_totals(txn.totals(namespace))._replace(namespaces=1)
        old, new = namespace_owner_in(before), namespace_owner_in(row)
    else:
        return
    if old is not None:
        yield old, _NOTHING.minus(usage)
    if new is not None:
        yield new, usage


def count_usage(txn: ReadTransaction) -> dict[AccountId, Usage]:
    """Return the usage of all accounts, from the system rows and the totals of the namespaces."""
    counted: dict[AccountId, Usage] = {}
    for prefix in (NAMESPACE_PREFIX, TOKEN_PREFIX):
        for key, row in system_rows_under(txn, prefix):
            for account, change in owner_changes(txn, key, None, row):
                counted[account] = counted.get(account, _NOTHING).plus(change)
    return counted


class _Limited:
    """An account, or one `namespace` of it, with a quota of bytes or keys.

    Unless `is_exact`, `usage` is an upper bound.
    """

    def __init__(
        self, account: AccountId, quota: Quota, usage: Usage, namespace: NamespaceId | None = None
    ) -> None:
        self.account = account
        self.namespace = namespace
        self.quota = quota
        self.usage = usage
        self.is_exact = False

    def excess(self, change: Usage, *, adds_row: bool, purged: Usage = _NOTHING) -> str:
        """Return why it may not grow by `change`, or "" if it may.

        `purged` is the part of the replaced rows that a Purge removes before the write applies.
        """
        quota, usage, change = self.quota, self.usage.minus(purged), change.plus(purged)
        owner, advice, deleted_min = "account", _RAISE, QUOTA_DELETED_BYTES_MIN
        if self.namespace is not None:
            owner, advice = "namespace", _RAISE_OF_NAMESPACE
            deleted_min = NAMESPACE_DELETED_BYTES_MIN
        for unit, limit, used, more in (
            ("keys", quota.keys, usage.keys, change.keys),
            ("bytes", quota.bytes, usage.bytes, change.bytes),
        ):
            if limit is not None and more > 0 and used + more > limit:
                return (
                    f"the {owner} has {used} {unit}, and the write adds {more}; its quota is "
                    f"{limit}. Nothing was applied. Delete keys, {advice}. Expired keys count "
                    "until they are purged or deleted"
                )
        if quota.bytes is None or not adds_row:
            return ""
        limit = max(quota.bytes, deleted_min)
        if usage.deleted_bytes + change.deleted_bytes <= limit:
            return ""
        return (
            f"the deleted keys of the {owner} take {usage.deleted_bytes} bytes until they are "
            f"purged; the limit is {limit}. Nothing was applied. Keys that exist can still be "
            f"changed and deleted. Wait for the purge, by default an hour, {advice}"
        )


class QuotaJudge:
    """Judges the writes of one group against the quotas.

    `ahead` has the rows of the tail, and the caller adds those of each accepted write.
    """

    def __init__(self, txn: ReadTransaction, tail: Tail, ahead: Mapping[RowKey, bytes]) -> None:
        self._txn = txn
        self._tail = tail
        self._ahead = ahead
        self._tail_bound: Usage | None = None
        self._has_changed = False  # whether a row ahead may have changed a namespace or an account
        self._namespaces: dict[NamespaceId, tuple[_Limited, ...]] = {}
        self._accounts: dict[AccountId, _Limited | None] = {}

    def quota(self, account: AccountId) -> Quota:
        """Return the quota of an account."""
        row = self._row(SYSTEM_NAMESPACE, system_rows.account_key(account))
        return DEFAULT_QUOTA if row is None else _decode_quota(row_body(row))

    def is_of_cluster(self, tokens: Tokens) -> bool:
        """Return whether a write comes from a token of the first account, or from a node itself."""
        if not tokens:
            return True
        row = self._row(SYSTEM_NAMESPACE, system_rows.token_key(tokens[0]))
        return owner_in(row) == self._txn.identity.account

    def on_row(self, namespace: NamespaceId, key: bytes) -> None:
        """Note that a row was added to `ahead`. Only system rows need this call."""
        prefixes = (NAMESPACE_PREFIX, system_rows.ACCOUNT_PREFIX)
        if namespace == SYSTEM_NAMESPACE and key.startswith(prefixes):
            self._has_changed = True
            self._namespaces.clear()
            self._accounts.clear()

    def admit(
        self, operations: Sequence[Operation], namespaces: Iterable[NamespaceId], tokens: Tokens
    ) -> Outcome | None:
        """Count a write, which the caller must then accept, or return its refusal.

        `namespaces` are those of the operations, each once.
        """
        concerned: dict[_Limited, set[NamespaceId]] = {}
        for namespace in namespaces:
            if namespace == SYSTEM_NAMESPACE:
                if reason := self._token_excess(operations, tokens):
                    return refused("quota_exceeded", reason)
            else:
                for limited in self._limits(namespace):
                    concerned.setdefault(limited, set()).add(namespace)
        changes = []
        for limited, own in concerned.items():
            of_keys = [
                operation
                for operation in operations
                if isinstance(operation, _OF_KEY) and operation.namespace in own
            ]
            change, reason = self._change(limited, of_keys)
            if reason:
                return refused("quota_exceeded", reason)
            changes.append((limited, change))
        for limited, change in changes:
            limited.usage = limited.usage.plus(change)
        return None

    def _row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        return self._ahead.get((namespace, key)) or self._txn.row(namespace, key)

    # --- bytes and keys

    def has_room_for(self, puts: Sequence[Put]) -> bool:
        """Return whether the quotas of their namespace would certainly admit each of some puts."""
        if not (limits := self._limits(puts[0].namespace)):
            return True
        bound = _bound(list(map(_counted_bytes, puts)))
        excesses = (limited.excess(bound, adds_row=True) for limited in limits)
        return not (self._has_changed or any(excesses))

    def could_fit(self, write: Sequence[Put | Delete]) -> bool:
        """Return whether the quotas of its namespace would admit a write if they were unused."""
        sizes = [_counted_bytes(put) for put in write if isinstance(put, Put)]
        return not any(
            _Limited(limited.account, limited.quota, _NOTHING).excess(_bound(sizes), adds_row=False)
            for limited in self._limits(write[0].namespace)
        )

    def _limits(self, namespace: NamespaceId) -> tuple[_Limited, ...]:  # remembers them
        """Return the namespace and its account, as far as they have a quota of bytes or keys."""
        if namespace not in self._namespaces:
            row = self._row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
            limits = []
            if (account := namespace_owner_in(row)) is not None:
                own = self._load(account, _quota_of_namespace(row), namespace)
                limits = [own, self._limited_account(account)]
            self._namespaces[namespace] = tuple(filter(None, limits))
        return self._namespaces[namespace]

    def _limited_account(self, account: AccountId) -> _Limited | None:
        if account not in self._accounts:
            self._accounts[account] = self._load(account, self.quota(account))
        return self._accounts[account]

    def _load(
        self, account: AccountId, quota: Quota, namespace: NamespaceId | None = None
    ) -> _Limited | None:
        if quota.bytes is None and quota.keys is None:
            return None
        if self._tail_bound is None:
            entries = self._tail.entries
            sizes = [counted_bytes(key, row) for entry in entries for _, key, row in entry.rows]
            self._tail_bound = _bound(sizes)
            # An undelete in the tail adds more than its own row.
            self._has_changed |= any(
                namespace == SYSTEM_NAMESPACE and key.startswith(NAMESPACE_PREFIX)
                for entry in entries
                for namespace, key, _ in entry.rows
            )
        txn = self._txn
        stored = txn.usage(account) if namespace is None else usage_of_totals(txn.totals(namespace))
        return _Limited(account, quota, stored.plus(self._tail_bound), namespace)

    def _change(self, limited: _Limited, operations: Sequence[Put | Delete]) -> tuple[Usage, str]:
        """Return what operations add to a usage, and why they may not, or ""."""
        sizes = list(map(_counted_bytes, operations))
        if not limited.is_exact:
            bound = _bound(sizes)
            if not (self._has_changed or limited.excess(bound, adds_row=True)):
                return bound, ""
            limited.usage = self._exact_usage(limited)
            limited.is_exact = True
        last = {
            (operation.namespace, operation.key): _usage(size, is_deleted=type(operation) is Delete)
            for operation, size in zip(operations, sizes, strict=True)
        }
        change = purged = _NOTHING
        purged_s = self._tail.purged_upto_s
        adds_row = False
        for (namespace, key), usage in last.items():
            before = self._row(namespace, key)
            change = change.plus(usage).minus(_usage_of_row(key, before))
            adds_row = adds_row or before is None
            if before is not None and 0 < row_expires_at(before) <= purged_s:
                purged = purged.plus(_usage_of_row(key, before))
        return change, limited.excess(change, adds_row=adds_row, purged=purged)

    def _exact_usage(self, limited: _Limited) -> Usage:
        """Return the usage after the rows ahead. The store may have applied some of them."""
        if limited.namespace is not None:
            return self._usage_of_each([limited.namespace])[0]
        txn = self._txn
        usage = txn.usage(limited.account)
        for account, change in self._system_changes():
            if account == limited.account:
                usage = usage.plus(change)
        for (namespace, key), row in self._ahead.items():
            if limited in self._limits(namespace):
                before = _usage_of_row(key, txn.row(namespace, key))
                usage = usage.plus(_usage_of_row(key, row)).minus(before)
        return usage

    def _system_changes(self) -> Iterator[tuple[AccountId, Usage]]:
        for (namespace, key), row in self._ahead.items():
            if namespace == SYSTEM_NAMESPACE:
                yield from owner_changes(self._txn, key, self._txn.row(namespace, key), row)

    # --- namespaces

    def namespace_refusal(self, account: AccountId) -> Outcome | None:
        """Refuse one more namespace if an account is at its limit."""
        count = self._txn.usage(account).namespaces
        count += sum(more.namespaces for owner, more in self._system_changes() if owner == account)
        limit = min(self.quota(account).namespaces, NAMESPACES_PER_ACCOUNT_MAX)
        if count < limit:
            return None
        advice = f". Delete one, {_RAISE}" if limit < NAMESPACES_PER_ACCOUNT_MAX else ""
        message = f"the account has {count} namespaces; the limit is {limit}{advice}"
        return refused("namespace_limit", message)

    def keeps_all(self, account: AccountId, hidden: int) -> bool:
        """Return whether so many hidden namespaces fit into the quota, whatever they contain."""
        quota = self.quota(account)
        fits = hidden <= min(quota.namespaces, NAMESPACES_PER_ACCOUNT_MAX)
        return fits and quota.bytes is None and quota.keys is None

    def count_kept(self, account: AccountId, hidden: Sequence[NamespaceId]) -> int:
        """Return how many of these namespaces, from the first on, fit into the account's quota."""
        quota = self.quota(account)
        kept = _Limited(account, quota, _NOTHING)
        usages = self._usage_of_each(hidden[: min(quota.namespaces, NAMESPACES_PER_ACCOUNT_MAX)])
        for count, usage in enumerate(usages):
            if kept.excess(usage, adds_row=True):
                return count
            kept.usage = kept.usage.plus(usage)
        return len(usages)

    def undelete_refusal(self, account: AccountId, namespace: NamespaceId) -> Outcome | None:
        """Return a refusal if the keys of a hidden namespace would exceed the account's quota."""
        limited = self._limited_account(account)
        if limited is None:
            return None
        limited.usage = self._exact_usage(limited)
        limited.is_exact = True
        (usage,) = self._usage_of_each([namespace])
        reason = limited.excess(usage, adds_row=False)
        warning = "If you delete a namespace for this, use --forever, or it may push this one out"
        return refused("quota_exceeded", f"{reason}. {warning}") if reason else None

    def _usage_of_each(self, namespaces: Sequence[NamespaceId]) -> list[Usage]:
        """Return what the rows of each namespace count, with the rows ahead."""
        txn = self._txn
        usages = {namespace: usage_of_totals(txn.totals(namespace)) for namespace in namespaces}
        for (namespace, key), row in self._ahead.items():
            if namespace in usages:
                before = _usage_of_row(key, txn.row(namespace, key))
                usages[namespace] = usages[namespace].plus(_usage_of_row(key, row)).minus(before)
        return list(usages.values())

    # --- tokens

    def _token_excess(self, operations: Sequence[Operation], tokens: Tokens) -> str:
        """Return why a write may not create its tokens, or "" if it may.

        A write without a token has no limit, so `kvp2p token recover` always works.
        """
        owners = [
            system_rows.decode_owner(operation.value)
            for operation in operations
            if is_system_put(operation, TOKEN_PREFIX) and not operation.expires_in
            if operation.condition is not Condition.VERSION_IS  # that only changes a token
        ]
        if not (owners and tokens):
            return ""
        changes = list(self._system_changes())
        is_of_cluster = self.is_of_cluster(tokens)
        for owner in () if is_of_cluster else filter(None, owners):
            count = self._txn.usage(owner).tokens
            count += sum(change.tokens for account, change in changes if account == owner)
            if count + owners.count(owner) > (limit := self.quota(owner).tokens):
                return (
                    f"the account has {count} tokens, including expired ones; its quota is "
                    f"{limit}. Revoke some, {_RAISE}"
                )
        count = sum(usage.tokens for _, usage in (*self._txn.all_usage(), *changes))
        limit = TOKENS_MAX if is_of_cluster else TOKENS_MAX - TOKENS_RESERVED
        if count + len(owners) <= limit:
            return ""
        return (
            f"the cluster has reached its limit of {limit} tokens. Revoke some, also expired ones"
        )


def is_system_put(operation: Operation, *prefixes: bytes) -> TypeGuard[Put]:
    """Return whether an operation stores a system row under one of these prefixes."""
    return (
        type(operation) is Put
        and operation.namespace == SYSTEM_NAMESPACE
        and operation.key.startswith(prefixes)
    )


def _counted_bytes(operation: Put | Delete) -> int:
    """Return `counted_bytes` of the row that an operation writes."""
    size = ROW_HEAD_BYTES + len(operation.key)
    if isinstance(operation, Delete):
        return size
    value = operation.value
    is_listed = operation.is_chunked or operation.is_object
    size += listed_value_bytes(value) if is_listed else len(value)
    return size + len(operation.metadata or b"")


def _bound(sizes: Sequence[int]) -> Usage:
    """Return the most that rows of these sizes can add."""
    total = sum(sizes)
    return Usage(total, len(sizes), min(total, len(sizes) * (ROW_HEAD_BYTES + KEY_BYTES_MAX)))


def _usage(size: int, *, is_deleted: bool) -> Usage:
    return Usage(deleted_bytes=size) if is_deleted else Usage(size, 1)


def _usage_of_row(key: bytes, row: bytes | None) -> Usage:
    if row is None:
        return _NOTHING
    return _usage(counted_bytes(key, row), is_deleted=is_tombstone(row))
