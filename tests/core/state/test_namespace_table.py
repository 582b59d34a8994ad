"""The table of namespaces agrees with the store, and a change reads only its own rows."""

from random import Random
from typing import Any

import pytest

from kvp2p.core.data.operations import (
    CreateNamespace,
    DeleteNamespace,
    Operation,
    Put,
    RenameNamespace,
    UndeleteNamespace,
)
from kvp2p.core.data.row import row_body
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    Quota,
    StoredNamespace,
    account_key,
    decode_namespace,
    encode_account,
    encode_namespace,
    hides_namespace,
    namespace_key,
    shows_namespace,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import NAMESPACES_PER_ACCOUNT_DEFAULT
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.namespace_table import NamespaceCache, NamespaceTable
from kvp2p.core.state.store_port import system_rows_under
from tests.core.edges.steps import CountingTransaction, Work, shop
from tests.core.edges.world import ACCOUNT, MENU, START_MS, World


def random_change(random: Random) -> Operation:
    namespace, title = shop(random.randrange(30)), random.choice("abcdefgh")
    changes: list[Operation] = [
        CreateNamespace(namespace, ACCOUNT, title),
        RenameNamespace(namespace, title),
        DeleteNamespace(namespace, is_undoable=random.random() < 0.9),
        UndeleteNamespace(namespace, title),
        # An operator can write a title twice.
        Put(SYSTEM_NAMESPACE, *encode_namespace(StoredNamespace(namespace, ACCOUNT, title, 0))),
        Put(SYSTEM_NAMESPACE, b"other", title.encode()),
    ]
    return random.choice(changes)


@pytest.mark.long
def test_table_agrees_with_the_rows_whether_or_not_the_log_has_the_change() -> None:
    world, random, table = World(), Random(1), NamespaceTable()
    for step in range(400):
        earlier, shown_earlier = table, dict(table.shown)
        world.judge(random_change(random))
        if step % 10 == 0:  # as a snapshot or a Purge does
            with world.store.write() as writing:
                rows = RowJoiner(writing, keeps_history=False)
                stored = list(system_rows_under(writing, NAMESPACE_PREFIX))
                rows.remove(SYSTEM_NAMESPACE, *random.choice(stored))
                rows.finish()
        if random.random() < 0.5:
            continue
        with world.store.read() as txn:
            table = table.following(txn)
            stored = list(system_rows_under(txn, NAMESPACE_PREFIX))
        shown, hidden = (
            [decode_namespace(key, row_body(row)) for key, row in stored if selects(row)]
            for selects in (shows_namespace, hides_namespace)
        )
        assert table.ordered == table.ordered == tuple(shown)
        assert table.hidden == {record.namespace: record for record in hidden}
        assert table.titles == {(ACCOUNT, record.title): record.namespace for record in shown}
        assert earlier.shown == shown_earlier


def test_invalid_row_is_listed_until_it_is_replaced() -> None:
    world, cache = World(), NamespaceCache()
    key, valid = encode_namespace(StoredNamespace(MENU, ACCOUNT, "menu", 0))
    for value, invalid in ((b"?", {namespace_key(MENU)}), (valid, set())):
        world.write(Put(SYSTEM_NAMESPACE, key, value))
        with world.store.read() as txn:
            assert cache.table(txn).invalid == invalid
            assert (MENU in cache.table(txn).shown) == (not invalid)


@pytest.mark.long
def test_leader_reads_few_rows_for_a_namespace_beyond_the_default_quota() -> None:
    world, cache, work = World(), NamespaceCache(), Work()
    records = [
        StoredNamespace(shop(index), ACCOUNT, f"shop-{index}", 0)
        for index in range(NAMESPACES_PER_ACCOUNT_DEFAULT)
    ]
    world.write(*(Put(SYSTEM_NAMESPACE, *encode_namespace(record)) for record in records))

    def code_of(operation: Operation) -> str:
        with world.store.read() as txn:
            counting: Any = CountingTransaction(txn, work)
            group = WriteGroup(1, txn.tail, ((operation,),), START_MS)
            return judge(counting, group, cache).outcomes[0].code

    one_more = CreateNamespace(NamespaceId(b"n" * 16), ACCOUNT, "one more")
    assert code_of(one_more) == "namespace_limit"
    raised = encode_account("first", Quota(namespaces=20_000))
    world.write(Put(SYSTEM_NAMESPACE, account_key(ACCOUNT), raised))
    world.write(RenameNamespace(shop(1), "renamed"))
    work.clear()
    assert code_of(one_more) == code_of(DeleteNamespace(shop(2), is_undoable=True)) == ""
    assert code_of(RenameNamespace(shop(2), "renamed")) == "title_taken"
    assert work.total() < 50
