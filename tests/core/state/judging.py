"""Operations and quotas, and what the judge says about them."""

from typing import Any

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import CreateNamespace, Operation, Put, encode_amount
from kvp2p.core.data.system_rows import Quota
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.state import quotas
from kvp2p.core.state.batches import AppendBatch
from kvp2p.core.state.judge import Judgement, WriteGroup, judge
from kvp2p.core.state.store_port import Usage
from tests.core.harness import EPOCH_MS, SPACE, apply
from tests.core.logs import Log
from tests.simulator.world.memory_store import MemoryStore

OTHER = NamespaceId(b"T" * 16)
SHOP, GOODS, MORE = AccountId(b"B" * 16), NamespaceId(b"G" * 16), NamespaceId(b"M" * 16)
OVER = "quota_exceeded"


def increment(key: bytes = b"n", by: int = 1, expires_in: int = 0) -> Put:
    put = Put(SPACE, key, encode_amount(by), expires_in=expires_in)
    return structs.replace(put, is_atomic=True, is_increment=True)


def judged(store: MemoryStore, *writes: tuple[Operation, ...], **fields: Any) -> Judgement:
    """Judge a group, and append its entries to the tail."""
    with store.read() as txn:
        judgement = judge(txn, WriteGroup(1, txn.tail, writes, EPOCH_MS, **fields))
    apply(store, AppendBatch(judgement.entries, may_use_reserve=False))
    return judgement


def codes(judgement: Judgement) -> list[str]:
    return [outcome.code for outcome in judgement.outcomes]


def quota(account: AccountId = SHOP, **limits: Any) -> Put:
    value = system_rows.encode_account("shop", Quota(**limits))
    return Put(SYSTEM_NAMESPACE, system_rows.account_key(account), value)


def shop(**limits: Any) -> Log:
    log = Log()
    log.write(quota(**limits))
    log.write(CreateNamespace(GOODS, SHOP, "goods"), CreateNamespace(MORE, SHOP, "more"))
    return log


def usage(log: Log, account: AccountId = SHOP) -> Usage:
    with log.store.read() as txn:
        assert dict(txn.all_usage()) == quotas.count_usage(txn)
        return txn.usage(account)
