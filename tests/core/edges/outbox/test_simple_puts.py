"""The leader judges a run of simple queued puts together, with the same result as one by one."""

import pytest

from kvp2p.core.data.edges import EdgeRow, edge_put
from kvp2p.core.data.operations import Condition, Delete, OutboxHead, Put
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import (
    Quota,
    StoredNamespace,
    account_key,
    encode_account,
    encode_namespace,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.state import judge_queued
from kvp2p.core.state.judge import WriteGroup, judge
from tests.core.edges.world import ACCOUNT, MENU, SECRETS, World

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
}


@pytest.mark.parametrize("rule", ["none", "key interval", "prefix", *SYSTEM_ROWS])
def test_run_of_puts_has_the_rows_and_refusals_of_single_writes(
    rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World()
    prefixes = (("menu", "a"), ("menu", "d")) if rule == "prefix" else ()
    world.set_site("shop", Rights(queue=("menu",), write_prefixes=prefixes))
    world.write(edge_put("till", EdgeRow(KEY, "shop"), None))
    if rule in SYSTEM_ROWS:
        world.write(Put(SYSTEM_NAMESPACE, *SYSTEM_ROWS[rule]))
    head = OutboxHead("till", KEY, b"s" * 16, 1, tuple(map(len, WRITES)))
    batch = (head, *(operation for write in WRITES for operation in write))
    interval_ms = 1_000 if rule == "key interval" else 0
    with world.store.read() as txn:
        group = WriteGroup(1, txn.tail, (batch,), world.now().wall_ms, interval_ms)
        together = judge(txn, group)
        monkeypatch.setattr(judge_queued, "_target_of_simple_put", lambda _write: None)
        assert together == judge(txn, group)
    settled = {"key interval": 1, "own quota": 5}.get(rule, len(WRITES))  # the next one waits
    assert together.outcomes[0].sums == (0, settled)
