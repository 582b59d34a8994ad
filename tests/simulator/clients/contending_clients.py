"""Simulated clients whose writes depend on each other: transfers, locks, namespaces and tokens.

Decides: what these clients do next. They use their own namespaces, apart from the sessions.
Keeps true: the accounts have the same total after every transfer. An action does not wait for the
outcome of the previous one, so a leader that is cut off gets many writes.
In and out: a cluster in. The cluster records what happens. A wrong total raises an alarm [C9].
"""

from collections.abc import Callable
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
)
from kvp2p.core.data.row import decode_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId, NamespaceId, Version, version_epoch
from tests.simulator.clients.title_clients import TitleClients
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

ACCOUNTS: Final = tuple(b"account %d" % number for number in range(5))
OPENING_BALANCE: Final = 100
# Enough that many writes of a former leader stay the last ones of their keys and titles.
LOCKS: Final = 8
TITLES: Final = 5
TOKENS: Final = 4
# Clients repeat the deletion of a namespace only after this time, which is longer than most cuts. A
# second deletion would hide that the first one took effect too late.
SPARED_S: Final = 15


class ContendingClients:
    """The clients. Their requests belong to no session."""

    def __init__(self, cluster: Cluster) -> None:
        self.waiting = 0  # writes without an outcome
        self._cluster = cluster
        self._bank: NamespaceId | None = None  # has the accounts and the locks
        self._namespaces: list[NamespaceId] = []  # those that come and go
        self._spared_until_ns: dict[NamespaceId, int] = {}
        self._with_keys: set[tuple[NamespaceId, EpochId]] = set()  # no client deletes their keys
        self._values = 0
        self._titles = TitleClients(cluster, self._write, self._unique)

    def act(self, random: Random) -> None:
        """Do one action at a random node."""
        alive = self._cluster.alive()
        if not alive:
            return
        host = random.choice(alive)
        if self._bank is None:
            self._create(host, random, "bank")
            return
        actions = (self._transfer, self._use_lock, self._use_namespace, self._use_token)
        (action,) = random.choices((*actions, self._titles.act), (3, 3, 4, 1, 2))
        action(host, random)

    def check_total(self) -> None:
        """Raise an alarm if the total of the accounts has changed. All nodes must be equal."""
        cluster = self._cluster
        if self._bank is None or cluster.recorder.ledger.is_state_unknown():
            return
        found = [self._read_account(cluster.hosts[0], key) for key in ACCOUNTS]
        total = sum(account[0] for account in found if account)
        opened = OPENING_BALANCE * len(ACCOUNTS)
        if any(found) and total != opened:
            text = f"the accounts have a total of {total}, not {opened}"
            cluster.recorder.alarm(cluster.hosts[0], "C9", text)

    def _write(
        self, host: Host, *operations: Operation, then: Callable[[Outcome], None] = lambda _: None
    ) -> None:
        def on_outcome(outcome: Outcome | None) -> None:
            self.waiting -= 1
            if outcome is not None:
                then(outcome)

        self.waiting += 1
        self._cluster.write(host, *operations, on_outcome=on_outcome)

    def _unique(self, number: int = 0) -> bytes:
        """Return a value that starts with `number`, and that no other write has."""
        self._values += 1
        return b"%d in value %d" % (number, self._values)

    # --- transfers

    def _transfer(self, host: Host, random: Random) -> None:
        """Move an amount between two accounts, unless one has changed since it was read."""
        assert self._bank is not None, "`act` creates it first"
        amount = random.randint(1, 20)
        puts = []
        for key, change in zip(random.sample(ACCOUNTS, 2), (-amount, amount), strict=True):
            found = self._read_account(host, key)
            if found is None:
                self._open_accounts(host, self._bank)
                return
            put = Put(self._bank, key, self._unique(found[0] + change), is_atomic=True)
            puts.append(structs.replace(put, condition=Condition.VERSION_IS, if_version=found[1]))
        self._write(host, *puts)

    def _open_accounts(self, host: Host, bank: NamespaceId) -> None:
        puts = [Put(bank, key, self._unique(OPENING_BALANCE), is_atomic=True) for key in ACCOUNTS]
        self._write(host, *(structs.replace(put, condition=Condition.ABSENT) for put in puts))

    def _read_account(self, host: Host, key: bytes) -> tuple[int, Version] | None:
        """Return the balance and the version of an account, or None if the node lacks it."""
        assert self._bank is not None, "`act` creates it first"
        if not self._cluster.read(host, self._bank, key).content:
            return None
        with host.disk.store.read() as txn:
            row = host.read_row(txn, self._bank, key)
        if row is None:
            return None
        entry = decode_row(self._bank, key, row)
        balance = entry.value.partition(b" ")[0]
        # A planted bug may have damaged the value. The checkers report that.
        return (int(balance), entry.version) if balance.lstrip(b"-").isdigit() else None

    # --- locks and tokens

    def _use_lock(self, host: Host, random: Random) -> None:
        assert self._bank is not None, "`act` creates it first"
        key = b"lock %d" % random.randrange(LOCKS)
        self._create_or_delete(host, random, Put(self._bank, key, self._unique()))

    def _use_token(self, host: Host, random: Random) -> None:
        token_hash = system_rows.hash_token(f"token {random.randrange(TOKENS)}")
        token = system_rows.Token(
            token_hash,
            token_hash.hex()[:16],
            self._unique().decode(),
            self._cluster.account,
            frozenset({system_rows.Permission.READ}),
            namespaces=None,
            expires_at=0,
            created_ms=0,
        )
        self._create_or_delete(
            host, random, Put(SYSTEM_NAMESPACE, *system_rows.encode_token(token))
        )

    def _create_or_delete(self, host: Host, random: Random, put: Put) -> None:
        """Create a key if it is absent, or delete it. After an unknown outcome, read it."""

        def then(outcome: Outcome) -> None:
            if outcome.ending is Ending.UNKNOWN:
                self._cluster.read(host, put.namespace, put.key)
                self._cluster.readers.get_linearizably(host, put.namespace, put.key)

        if random.random() < 0.6:
            self._write(host, structs.replace(put, condition=Condition.ABSENT), then=then)
        else:
            condition = random.choice((Condition.ALWAYS, Condition.PRESENT, Condition.PRESENT))
            self._write(host, Delete(put.namespace, put.key, condition), then=then)

    # --- namespaces

    def _use_namespace(self, host: Host, random: Random) -> None:
        """Create a namespace, or write to one, rename it or delete it."""
        title = f"passing {random.randrange(TITLES)}"
        chance = random.random()
        if chance < 0.3 or not self._namespaces:
            self._create(host, random, title)
            return
        namespace = random.choice(self._namespaces)
        operation: Operation = Put(namespace, b"key %d" % random.randrange(3), self._unique())
        now_ns = self._cluster.schedule.now_ns
        if chance < 0.5 and now_ns >= self._spared_until_ns.get(namespace, 0):
            self._spared_until_ns[namespace] = now_ns + SPARED_S * SECOND
            operation = DeleteNamespace(namespace, if_empty=chance < 0.35)
        elif chance > 0.95:
            operation = RenameNamespace(namespace, title)

        def then(outcome: Outcome) -> None:
            is_deleted = isinstance(operation, DeleteNamespace) and outcome.ending is Ending.ACKED
            is_gone = is_deleted or outcome.code == "namespace_not_found"
            if is_gone and namespace in self._namespaces:
                self._namespaces.remove(namespace)
            if outcome.ending is Ending.ACKED and outcome.version is not None:
                self._check_emptiness(host, operation, version_epoch(outcome.version))

        self._write(host, operation, then=then)

    def _check_emptiness(self, host: Host, acknowledged: Operation, epoch: EpochId) -> None:
        """Raise an alarm if a namespace with keys was deleted on the condition that it is empty."""
        place = (acknowledged.namespace, epoch)
        if isinstance(acknowledged, Put):
            self._with_keys.add(place)
        was_empty = isinstance(acknowledged, DeleteNamespace) and acknowledged.if_empty
        if was_empty and place in self._with_keys:
            self._cluster.recorder.alarm(host, "C9", "a namespace with keys was deleted as empty")

    def _create(self, host: Host, random: Random, title: str) -> None:
        def then(outcome: Outcome) -> None:
            if title == "bank":
                self._bank = self._bank or outcome.namespace
            elif outcome.namespace is not None and outcome.namespace not in self._namespaces:
                self._namespaces.append(outcome.namespace)

        namespace = NamespaceId(random.randbytes(16))
        self._write(host, CreateNamespace(namespace, self._cluster.account, title), then=then)
