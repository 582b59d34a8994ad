"""Usage is exact, and the leader refuses what exceeds the quota of an account or a namespace."""

from random import Random
from typing import Any

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Operation,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    refused,
)
from kvp2p.core.data.system_rows import Permission, Token, hash_token
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId, Stamp
from kvp2p.core.state import quotas
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, NamespaceSweep, PurgeLimits
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.store_port import Usage
from tests.core.harness import ACCOUNT, EPOCH_MS, SPACE, apply, large_put
from tests.core.logs import Log, chunk_batch, state
from tests.core.state.judging import GOODS, MORE, OVER, SHOP, codes, judged, quota, shop, usage


def own_quota(namespace: NamespaceId = GOODS, **limits: int) -> Put:
    """Return the write that gives a namespace of `shop` a quota."""
    title = "goods" if namespace == GOODS else "more"
    fields: dict[str, Any] = {f"quota_{unit}": limit for unit, limit in limits.items()}
    stored = system_rows.StoredNamespace(namespace, SHOP, title, 0, **fields)
    return Put(SYSTEM_NAMESPACE, *system_rows.encode_namespace(stored))


def token(name: str, account: AccountId) -> Put:
    made = Token(hash_token(name), "", name, account, frozenset({Permission.ADMIN}), None, 0, 0)
    return Put(SYSTEM_NAMESPACE, *system_rows.encode_token(made))


def test_quota_holds_for_all_namespaces_of_an_account_and_for_no_other() -> None:
    log = shop(keys=2)
    log.write(Put(GOODS, b"a", b""), Put(MORE, b"a", b""), Put(MORE, b"a", b"twice"))
    outcome = log.outcome(Put(SPACE, b"a", b""), Put(GOODS, b"b", b""))
    assert outcome.code == OVER
    assert outcome.message.startswith(
        "the account has 2 keys, and the write adds 1; its quota is 2"
    )
    log.write(Put(SPACE, b"a", b""), Put(GOODS, b"a", b"a longer value"))
    log.write(Delete(MORE, b"a"), Put(GOODS, b"b", b""))


def test_key_counts_its_name_metadata_and_whole_value() -> None:
    value = bytes(range(250))
    log, large = shop(bytes=302), structs.replace(large_put(b"k", value), namespace=GOODS)
    apply(log.store, chunk_batch(value))
    assert log.outcome(structs.replace(large, metadata=b'"ab"')).code == OVER
    log.write(structs.replace(large, metadata=b'"a"'))
    assert usage(log) == Usage(bytes=302, keys=1, namespaces=2)


def test_account_over_its_quota_can_delete_and_shorten_its_keys() -> None:
    log = shop()
    log.write(*(Put(GOODS, key, b"12") for key in (b"a", b"b", b"c")))
    log.write(quota(bytes=0, keys=0))
    assert log.outcome(Put(GOODS, b"a", b"123")).code == OVER
    for operation in (
        Put(GOODS, b"a", b"34"),
        Put(GOODS, b"a", b"1"),
        Delete(GOODS, b"b"),
        Delete(GOODS, b"missing"),
        RenameNamespace(GOODS, "renamed"),
        DeleteNamespace(GOODS),
    ):
        log.write(operation)
    apply(log.store, NamespaceSweep(GOODS, 10))
    assert usage(log) == Usage(namespaces=1)


def test_expired_key_counts_until_it_is_purged() -> None:
    log, expires_at = shop(keys=1), EPOCH_MS // 1_000 + 60
    log.write(Put(GOODS, b"a", b"", expires_at=expires_at))
    log.clock_ms += 61_000
    assert log.outcome(Put(GOODS, b"b", b"")).code == OVER
    log.purge(expires_at)
    assert usage(log) == Usage(namespaces=2)
    log.write(Put(GOODS, b"b", b""))


@pytest.mark.parametrize(("keys_max", "code"), [(1, OVER), (2, "")])
def test_key_that_a_purge_in_the_tail_removes_is_new_for_the_quota(
    keys_max: int, code: str
) -> None:
    log, expires_at = shop(), EPOCH_MS // 1_000 + 60
    log.write(Put(GOODS, b"expires", b"", expires_at=expires_at), Put(GOODS, b"stays", b""))
    log.write(quota(keys=keys_max))
    judged(log.store, purge=PurgeLimits(Stamp(0), expires_at, rows_max=10))
    assert codes(judged(log.store, (Put(GOODS, b"stays", b""),))) == [""]
    assert codes(judged(log.store, (Put(GOODS, b"expires", b""),))) == [code]
    assert codes(judged(log.store, (Delete(GOODS, b"expires"),))) == [""]


def test_tombstones_cannot_fill_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "QUOTA_DELETED_BYTES_MIN", 150)
    log = shop(bytes=100)
    log.write(Put(GOODS, b"k", b""), *(Delete(GOODS, key) for key in (b"a", b"b", b"c")))
    assert "until they are purged; the limit is 150" in log.outcome(Delete(GOODS, b"d")).message
    log.write(Delete(GOODS, b"k"))
    assert log.outcome(Put(GOODS, b"new", b"")).code == OVER
    log.purge()
    log.write(Put(GOODS, b"new", b""))


def test_changes_of_quotas_and_namespaces_count_within_their_group() -> None:
    log = shop(keys=1)
    a, b, c = (Put(MORE, key, b"") for key in (b"a", b"b", b"c"))
    writes: list[Operation] = [Put(GOODS, b"a", b""), a, DeleteNamespace(GOODS), a, b]
    writes += [quota(keys=2), b, c]
    outcomes = log.group((CreateNamespace(NamespaceId(b"N" * 16), ACCOUNT, "n"),), *zip(writes))
    assert [outcome.code for outcome in outcomes] == ["", "", OVER, "", "", OVER, "", "", OVER]


def test_write_must_fit_the_quota_of_its_namespace_and_that_of_its_account() -> None:
    log = shop(keys=3)
    log.write(own_quota(keys=1), own_quota(MORE, keys=5))
    log.write(Put(GOODS, b"a", b""))
    message = log.outcome(Put(MORE, b"a", b""), Put(GOODS, b"b", b"")).message
    assert message.startswith("the namespace has 1 keys, and the write adds 1; its quota is 1")
    assert "`kvp2p namespace quota`" in message
    log.write(Put(GOODS, b"a", b"longer"), Put(MORE, b"a", b""), Put(MORE, b"b", b""))
    assert log.outcome(Put(MORE, b"c", b"")).message.startswith("the account has 3 keys")


def test_quota_of_a_namespace_holds_within_its_group_and_survives_a_rename_and_a_delete() -> None:
    log = shop()
    a, b, c = (Put(GOODS, key, b"") for key in (b"a", b"b", b"c"))
    writes: list[Operation] = [a, own_quota(keys=1), b, own_quota(keys=2), b, c]
    assert [outcome.code for outcome in log.group(*zip(writes))] == ["", "", OVER, "", "", OVER]
    log.write(RenameNamespace(GOODS, "renamed"))
    log.write(DeleteNamespace(GOODS, is_undoable=True))
    log.write(UndeleteNamespace(GOODS, "back"))
    assert log.outcome(c).code == OVER


def test_namespace_with_half_the_quota_cannot_block_its_account_with_tombstones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "QUOTA_DELETED_BYTES_MIN", 0)
    monkeypatch.setattr(quotas, "NAMESPACE_DELETED_BYTES_MIN", 0)
    log = shop(bytes=1_000)
    log.write(own_quota(bytes=500))
    keys = [b"%02d" % number for number in range(40)]  # each row counts 50 bytes
    log.write(*(Put(GOODS, key, b"") for key in keys[30:]))
    for key in keys:
        log.outcome(Delete(GOODS, key))
    assert usage(log).deleted_bytes == 1_000
    assert "deleted keys of the namespace" in log.outcome(Put(GOODS, b"new", b"")).message
    log.write(Put(MORE, b"new", b""))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_judge_agrees_with_a_model_whatever_part_of_the_tail_is_applied(seed: int) -> None:
    random, log = Random(seed), shop(keys=8, bytes=900)
    own = {"keys": 4, "bytes": 500} if seed % 2 else {}
    log.write(own_quota(GOODS, **own))
    sizes: dict[tuple[NamespaceId, bytes], int] = {}
    refusals = 0

    def operation() -> Put | Delete:
        place = random.choice((GOODS, MORE)), b"%d" % random.randrange(8)
        if random.random() < 0.3:
            return Delete(*place)
        return Put(*place, bytes(random.randrange(150)), expires_in=random.choice((0, 0, 60)))

    for _ in range(40):
        writes = [[operation() for _ in range(random.randint(1, 3))] for _ in range(3)]
        expected = []
        for write in writes:
            after = dict(sizes)
            for change in write:
                after.pop((change.namespace, change.key), None)
                if isinstance(change, Put):
                    after[change.namespace, change.key] = 49 + len(change.value)
            fits = len(after) <= 8 and sum(after.values()) <= 900
            goods = [size for (namespace, _), size in after.items() if namespace == GOODS]
            fits &= not own or (len(goods) <= own["keys"] and sum(goods) <= own["bytes"])
            sizes, refusals = after if fits else sizes, refusals + (not fits)
            expected.append("" if fits else OVER)
        tail = state(log.store).tail
        applied = tail.entries[: random.choice((0, 0, 1, 9))]
        apply(log.store, ApplyBatch(applied, may_use_reserve=False))
        with log.store.read() as txn:
            judgement = judge(txn, WriteGroup(1, tail, tuple(map(tuple, writes)), EPOCH_MS))
        assert codes(judgement) == expected
        apply(log.store, AppendBatch(judgement.entries, may_use_reserve=False))
    apply(log.store, ApplyBatch(state(log.store).tail.entries, may_use_reserve=False))
    assert usage(log)[:2] == (sum(sizes.values()), len(sizes))
    assert refusals


def test_number_of_namespaces_has_a_quota() -> None:
    outcome = shop(namespaces=2).outcome(CreateNamespace(NamespaceId(b"N" * 16), SHOP, "third"))
    assert outcome.message.startswith("the account has 2 namespaces; the limit is 2. Delete one")


def by(log: Log, caller: str, *operations: Operation, **fields: Any) -> list[str]:
    """Judge each operation as a write of a token, and leave the entries in the tail."""
    tokens = ((hash_token(caller),) if caller else (),) * len(operations)
    return codes(judged(log.store, *zip(operations), tokens=tokens, **fields))


def test_tokens_of_accounts_leave_room_for_those_of_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "TOKENS_MAX", 7)
    monkeypatch.setattr(quotas, "TOKENS_RESERVED", 2)
    log, other = shop(tokens=2), AccountId(b"C" * 16)
    log.write(token("root", ACCOUNT), token("shop", SHOP), token("other", other))
    assert by(log, "shop", token("a", SHOP), token("b", SHOP)) == ["", OVER]
    revocation = Delete(SYSTEM_NAMESPACE, token("a", SHOP).key)
    assert by(log, "shop", token("b", SHOP), revocation, token("b", SHOP)) == [OVER, "", ""]
    assert by(log, "other", token("c", other), token("d", other)) == ["", OVER]
    assert by(log, "root", *(token(name, SHOP) for name in "efg")) == ["", "", OVER]
    assert by(log, "", token("recovered", ACCOUNT)) == [""]


def test_account_with_all_its_tokens_can_change_one() -> None:
    log, made = shop(tokens=1), token("shop", SHOP)
    version = log.outcome(made).version
    changed = structs.replace(made, condition=Condition.VERSION_IS, if_version=version)
    assert by(log, "shop", token("more", SHOP), changed) == [OVER, ""]


def test_cluster_changes_tokens_and_quotas_on_a_full_disk() -> None:
    log, full = shop(), refused("disk_full", "full")
    log.write(token("root", ACCOUNT), token("shop", SHOP))
    revocation = Delete(SYSTEM_NAMESPACE, token("shop", SHOP).key)
    assert by(log, "shop", token("a", SHOP), revocation, no_room=full) == ["disk_full", ""]
    assert by(log, "root", token("b", SHOP), quota(keys=1), no_room=full) == ["", ""]
    assert by(log, "", token("recovered", ACCOUNT), no_room=full) == [""]


def test_invalid_system_rows_have_no_owner_and_no_quota() -> None:
    log = shop(keys=0)
    log.write(Put(SYSTEM_NAMESPACE, system_rows.namespace_key(GOODS), b"not JSON"))
    log.write(Put(GOODS, b"k", b""))
    assert usage(log) == Usage(namespaces=1)
    log.write(structs.replace(quota(), value=b"not JSON"))
    log.write(Put(MORE, b"k", b""))
