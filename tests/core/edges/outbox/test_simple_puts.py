"""The leader judges a run of simple queued puts together, with the same result as one by one."""

import pytest

from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.edges import EdgeRow, edge_put
from kvp2p.core.data.idempotency import IDEMPOTENCY_SETTINGS_KEY, IdempotencySettings
from kvp2p.core.data.operations import Condition, Delete, IdempotencyKey, OutboxHeadV3, Put
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import (
    Quota,
    StoredNamespace,
    account_key,
    encode_account,
    encode_namespace,
    encode_value,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId
from kvp2p.core.state import judge_queued
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.judge_idempotent import RecordJudge
from tests.core.edges.world import ACCOUNT, MENU, SECRETS, World

pytestmark = pytest.mark.long

KEY = b"k" * 32
LONG = b"[" * 12_000  # over the quota. A group may check two such flags, but not three
WRITES: tuple[tuple[Put | Delete, ...], ...] = (
    (Put(MENU, b"a", LONG, is_atomic=True),),
    (Put(MENU, b"a", b"short", b"1", is_atomic=True),),
    (Put(MENU, b"a", b"", condition=Condition.ABSENT, is_atomic=True),),
    (Put(MENU, b"b", LONG, is_atomic=True, by_title="menu"),),
    (Put(MENU, b"c", b"", is_atomic=True, by_title="former title"),),
    (Put(MENU, b"d", b"", is_atomic=True),),
    (Put(SECRETS, b"a", b"", is_atomic=True),),
    (Put(MENU, b"e", b"", expires_in=60, is_atomic=True),),
    (Put(MENU, b"f", b"", is_atomic=True), Put(MENU, b"g", b"", is_atomic=True)),
    (Delete(MENU, b"d", is_atomic=True),),
)
SYSTEM_ROWS = {
    "quota": (account_key(ACCOUNT), encode_account("shop", Quota(bytes=1_000))),
    "own quota": encode_namespace(StoredNamespace(MENU, ACCOUNT, "menu", 0, quota_keys=2)),
    "flags": encode_namespace(StoredNamespace(MENU, ACCOUNT, "menu", 0, has_flags=True)),
    "wide quota": (account_key(ACCOUNT), encode_account("shop", Quota(bytes=100_000))),
    "share": (IDEMPOTENCY_SETTINGS_KEY, encode_value(IdempotencySettings(queued_max=1))),
}
NAMES = {
    "no keys": (),
    "new keys": tuple(IdempotencyKey(b"%d" % number) for number in range(len(WRITES))),
    "one key": (IdempotencyKey(b"same"),) * len(WRITES),
    "old keys": tuple(IdempotencyKey(b"%d" % number, since_ms=number % 2) for number in range(10)),
}


@pytest.mark.parametrize("names", NAMES)
@pytest.mark.parametrize("rule", ["none", "key interval", "prefix", *SYSTEM_ROWS])
def test_run_of_puts_has_the_rows_and_refusals_of_single_writes(
    rule: str, names: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World()
    world.write(cluster_version_put(3, None))
    prefixes = (("menu", "a"), ("menu", "d")) if rule == "prefix" else ()
    world.set_site("shop", Rights(queue=("menu",), write_prefixes=prefixes))
    world.write(edge_put("till", EdgeRow(KEY, "shop"), None))
    if rule in SYSTEM_ROWS:
        world.write(Put(SYSTEM_NAMESPACE, *SYSTEM_ROWS[rule]))
    lengths = tuple(map(len, WRITES))
    head = OutboxHeadV3("till", KEY, b"s" * 16, 1, lengths, EpochId(bytes(4)), NAMES[names])
    batch = (head, *(operation for write in WRITES for operation in write))
    direct = [(*write, key) for write, key in zip(WRITES, NAMES[names], strict=False)]
    interval_ms = 1_000 if rule == "key interval" else 0
    with world.store.read() as txn:
        groups = [
            WriteGroup(1, txn.tail, writes, world.now().wall_ms, interval_ms)
            for writes in ((batch, *direct), (*direct, batch))
        ]
        together = [judge(txn, group) for group in groups]
        monkeypatch.setattr(RecordJudge, "accept_puts", lambda *_: False)
        monkeypatch.setattr(judge_queued, "_target_of_simple_put", lambda _write: None)
        assert together == [judge(txn, group) for group in groups]
    settled = {"key interval": 1, "own quota": 5}.get(rule, len(WRITES))  # the next one waits
    assert NAMES[names] or together[0].outcomes[0].sums == (0, settled)
