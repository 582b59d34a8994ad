"""An undoable delete hides a namespace, until an undelete, a final delete or a Purge."""

from typing import Any

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Operation,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    refused,
)
from kvp2p.core.data.row import row_expires_at
from kvp2p.core.data.system_rows import ClusterSettings, encode_settings, namespace_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, Stamp
from kvp2p.core.limits import KEEP_DELETED_S, STAMP_MAX
from kvp2p.core.state import quotas
from kvp2p.core.state.batches import NamespaceSweep, PurgeLimits, SnapshotBatch
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.store_port import LostRange, Usage
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SETTINGS,
    SPACE,
    Cluster,
    all_rows,
    apply,
    new_store,
    value_at,
)
from tests.core.logs import Log, apply_all, keys_in, receive, snapshot, state
from tests.core.state.judging import (
    GOODS,
    MORE,
    OTHER,
    OVER,
    SHOP,
    codes,
    judged,
    quota,
    shop,
    usage,
)

NOT_FOUND = "namespace_not_found"
END_S = EPOCH_MS // 1_000 + KEEP_DELETED_S
BACK = UndeleteNamespace(SPACE, "space")
DUE = PurgeLimits(Stamp(STAMP_MAX), END_S, 10)


def hide(namespace: NamespaceId = SPACE) -> DeleteNamespace:
    return DeleteNamespace(namespace, is_undoable=True)


def keep_for(seconds: int) -> Put:
    settings = encode_settings(ClusterSettings(keep_deleted_s=seconds))
    return Put(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, settings)


def hidden_log() -> Log:
    log = Log()
    log.put(b"k", b"kept")
    log.write(hide())
    return log


def hidden_in(log: Log) -> dict[NamespaceId, int]:
    """Return the hidden namespaces, each with the end of its time."""
    with log.store.read() as txn:
        return {
            namespace: row_expires_at(row)
            for key, row in txn.rows(SYSTEM_NAMESPACE)
            if (namespace := system_rows.namespace_of_key(key)) and system_rows.hides_namespace(row)
        }


def test_hidden_namespace_takes_no_writes_until_it_is_undeleted() -> None:
    log = hidden_log()
    assert hidden_in(log) == {SPACE: END_S}
    for operation in (Put(SPACE, b"k", b""), Delete(SPACE, b"k"), RenameNamespace(SPACE, "x")):
        assert log.outcome(operation).code == NOT_FOUND
    assert log.outcome(hide()).code == NOT_FOUND
    assert log.outcome(CreateNamespace(SPACE, ACCOUNT, "space")).code == "bad_request"
    log.write(BACK)
    assert (hidden_in(log), value_at(log.store, b"k", SPACE)) == ({}, b"kept")
    log.put(b"k")
    assert log.outcome(BACK).code == NOT_FOUND


def test_delete_of_an_empty_namespace_counts_keys_that_are_not_stored_yet() -> None:
    log, drop, has_keys = Log(), structs.replace(hide(), if_empty=True), "namespace_not_empty"
    put, delete = Put(SPACE, b"k", b""), Delete(SPACE, b"k")

    def code_after(*earlier: Operation) -> str:
        writes = tuple((operation,) for operation in (*earlier, drop))
        with log.store.read() as txn:
            return codes(judge(txn, WriteGroup(1, txn.tail, writes, EPOCH_MS)))[-1]

    assert (code_after(), code_after(keep_for(9)), code_after(put)) == ("", "", has_keys)
    log.write(put)
    assert (code_after(), code_after(put), code_after(delete)) == (has_keys, has_keys, "")
    assert code_after(Delete(SPACE, b"missing")) == has_keys
    log.write(delete)
    assert (code_after(), code_after(put)) == ("", has_keys)
    with log.store.write() as txn:
        txn.set_lost_ranges((LostRange(SPACE, b"a", b"b"),))
    assert code_after() == has_keys


def test_title_of_a_hidden_namespace_is_free() -> None:
    log = hidden_log()
    assert log.outcome(CreateNamespace(OTHER, ACCOUNT, "space")).created
    assert log.outcome(BACK).code == "title_taken"
    log.write(UndeleteNamespace(SPACE, "old"))
    assert log.outcome(CreateNamespace(GOODS, ACCOUNT, "old")).namespace == SPACE


@pytest.mark.parametrize("operation", [hide(), BACK])
def test_undoable_delete_and_undelete_must_be_alone_in_their_write(operation: Operation) -> None:
    outcome = Log().outcome(operation, CreateNamespace(OTHER, ACCOUNT, "space"))
    assert "must be the only operation of its write" in outcome.message


def test_both_work_on_a_full_disk() -> None:
    no_room = refused("disk_full", "")
    assert codes(judged(Log().store, (hide(),), (BACK,), no_room=no_room)) == ["", ""]


@pytest.mark.parametrize("end", ["purge", "final delete"])
def test_hidden_namespace_ends_with_all_its_rows(end: str) -> None:
    log = hidden_log()
    log.group(purge=DUE._replace(expired_by_s=END_S - 1))
    assert hidden_in(log) == {SPACE: END_S}
    if end == "purge":
        log.purge(END_S)
    else:
        log.write(DeleteNamespace(SPACE))
    assert log.result.namespaces_to_sweep == (SPACE,)
    apply(log.store, NamespaceSweep(SPACE, 10))
    assert (keys_in(log.store, SPACE), usage(log, ACCOUNT)) == ([], Usage())
    assert log.outcome(BACK).code == log.outcome(DeleteNamespace(SPACE)).code == NOT_FOUND
    assert state(receive(new_store(), *log.entries)).state_hash == state(log.store).state_hash


def test_undelete_wins_against_a_later_purge_and_loses_against_one_in_the_tail() -> None:
    log = hidden_log()
    log.group((BACK,), purge=DUE)
    assert log.entries[-1].purge is not None
    assert value_at(log.store, b"k", SPACE) == b"kept"
    log.put(b"k")

    log = hidden_log()
    judged(log.store, purge=DUE)
    assert codes(judged(log.store, (BACK,))) == [NOT_FOUND]


def test_snapshot_and_pull_bring_a_hidden_namespace() -> None:
    log, copy = hidden_log(), new_store(bootstrapped=False)
    (part,) = snapshot(log.store)
    apply_all(copy, SnapshotBatch(part, part.position))
    for store in (copy, receive(new_store(), *log.pulled())):
        assert all_rows(store) == all_rows(log.store)
        assert value_at(store, b"k", SPACE) == b"kept"


def test_setting_of_zero_makes_each_delete_final() -> None:
    log = Log()
    log.group((keep_for(0),), (hide(),))
    assert log.result.namespaces_to_sweep == (SPACE,)


def test_namespace_with_an_invalid_row_is_deleted_at_once() -> None:
    log = Log()
    log.write(Put(SYSTEM_NAMESPACE, namespace_key(SPACE), b"{}"))
    log.write(hide())
    assert log.result.namespaces_to_sweep == (SPACE,)


@pytest.mark.long
def test_leader_removes_a_hidden_namespace_by_itself() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    for operation in (keep_for(5), CreateNamespace(SPACE, ACCOUNT, "t"), Put(SPACE, b"k", b"")):
        a.write(operation)
    a.write(hide())
    cluster.pass_ms(4_000)
    assert keys_in(a.store, SPACE) == [b"k"]
    waits_ms = SETTINGS.purge_after_ms + SETTINGS.purge_skew_ms + SETTINGS.purge_interval_ms
    cluster.pass_ms(2_000 + waits_ms)
    assert keys_in(a.store, SPACE) == []


# --- quotas


def test_hidden_namespace_counts_for_no_quota_until_it_is_undeleted() -> None:
    log, back = shop(keys=2, namespaces=2), UndeleteNamespace(GOODS, "goods")
    log.write(Put(GOODS, b"a", b""), Put(GOODS, b"b", b""))
    log.write(hide(GOODS))
    assert usage(log) == Usage(namespaces=1)
    log.write(Put(MORE, b"a", b""), CreateNamespace(OTHER, SHOP, "other"))
    assert log.outcome(back).code == "namespace_limit"
    log.write(DeleteNamespace(OTHER))
    assert log.outcome(back).code == OVER
    assert "use --forever, or it may push this one out" in log.outcome(back).message
    log.write(Delete(MORE, b"a"))
    log.write(back)
    assert (usage(log).keys, usage(log).namespaces) == (2, 2)


def test_keys_of_an_undelete_in_the_tail_count() -> None:
    log = shop(keys=9)
    log.write(*(Put(GOODS, b"%d" % number, b"") for number in range(9)))
    log.write(hide(GOODS))
    judged(log.store, (UndeleteNamespace(GOODS, "goods"),))
    assert codes(judged(log.store, (Put(MORE, b"a", b""),))) == [OVER]


def test_undelete_counts_the_keys_that_are_still_in_the_tail() -> None:
    writes: list[Operation] = [Put(GOODS, b"a", b""), hide(GOODS), Put(MORE, b"a", b"")]
    writes.append(UndeleteNamespace(GOODS, "goods"))
    assert codes(judged(shop(keys=1).store, *zip(writes))) == ["", "", "", OVER]


@pytest.mark.parametrize(
    ("limits", "operation"),
    [
        ({"keys": 2}, Put),
        ({"bytes": 120}, Put),
        ({"bytes": 120}, Delete),
        ({"namespaces": 2}, Put),
    ],
)
def test_oldest_hidden_namespaces_go_when_they_exceed_the_quota(
    limits: dict[str, Any], operation: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, "QUOTA_DELETED_BYTES_MIN", 0)
    log, ids = hidden_log(), [NamespaceId(bytes([number]) * 16) for number in (2, 4, 1, 3)]
    log.write(quota(**limits))
    for namespace in ids:
        log.write(CreateNamespace(namespace, SHOP, "again"))
        log.write(Put(namespace, b"k", b"") if operation is Put else Delete(namespace, b"k"))
        assert log.write(hide(namespace)) == log.position
    assert hidden_in(log).keys() == {SPACE, *ids[-2:]}, "that of another account stays"


def test_last_deleted_namespace_is_kept_even_above_the_quota() -> None:
    log = shop()
    log.write(Put(GOODS, b"a", b""))
    log.write(hide(MORE))
    log.write(quota(keys=0))
    log.write(hide(GOODS))
    assert hidden_in(log).keys() == {GOODS}
