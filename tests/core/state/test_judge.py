"""The leader judges writes against its store and its tail: conditions, versions and namespaces."""

from typing import Any

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import AUTHORITY_KEY, admission
from kvp2p.core.data.edges import (
    SIGNING_KEY,
    EdgeRow,
    SigningRow,
    Succession,
    edge_key,
    edge_put,
    signing_occasion,
)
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
    named_by,
    refused,
)
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId, NodeId
from kvp2p.core.limits import ENTRY_BYTES_MAX, MEMBERS_MAX, NAMESPACES_PER_ACCOUNT_DEFAULT
from kvp2p.core.state.system_state import occasion_for_new_signing_key
from tests.core.harness import ACCOUNT, EPOCH_MS, SPACE, all_rows, new_store, put, value_at, version
from tests.core.logs import Log, keys_in, state
from tests.core.state.judging import OTHER, codes, judged


def two_namespaces() -> Log:
    log = Log()
    log.write(CreateNamespace(OTHER, ACCOUNT, "u"))
    return log


@pytest.mark.parametrize("held", ["value", "expired", "tombstone", "nothing"])
@pytest.mark.parametrize("condition", Condition)
def test_conditions_see_what_readers_see(held: str, condition: Condition) -> None:
    log, old = Log(), version(1)
    if held != "nothing":
        old = log.put(b"k", b"old", expires_at=EPOCH_MS // 1_000 + 60 if held == "expired" else 0)
    if held == "tombstone":
        old = log.delete(b"k")
    log.clock_ms += 60_000
    outcome = log.outcome(Put(SPACE, b"k", b"new", None, 0, condition, old))
    is_there = held == "value"
    may = condition == Condition.ALWAYS or is_there != (condition == Condition.ABSENT)
    assert outcome.code == ("" if may else "precondition_failed")
    assert may or outcome.version == (old if is_there else None)
    assert (value_at(log.store, b"k", SPACE) == b"new") == may


def test_condition_on_another_version_fails() -> None:
    log = Log()
    written = log.put(b"k")
    assert log.outcome(Delete(SPACE, b"k", Condition.VERSION_IS, version(9))).version == written
    log.write(Delete(SPACE, b"k", Condition.VERSION_IS, written))
    assert value_at(log.store, b"k", SPACE) is None


def test_write_applies_all_of_its_operations_or_none() -> None:
    log = Log(new_store())
    log.write(put(b"k", b"old"))
    failing = structs.replace(put(b"k"), condition=Condition.ABSENT)
    first, second = log.group((put(b"l"), failing), (put(b"m"), put(b"n")))
    assert (first.ending, second.version) == (Ending.REFUSED, log.position)
    assert keys_in(log.store) == [b"k", b"m", b"n"]


def test_group_of_refused_writes_and_reads_has_no_entry() -> None:
    writes = (
        Put(SPACE, b"k", b"v"),
        Delete(SPACE, b"k"),
        DeleteNamespace(SPACE),
        DeleteNamespace(SYSTEM_NAMESPACE),
    )
    judgement = judged(new_store(), *((operation,) for operation in writes), ())
    assert (codes(judgement), judgement.entries) == (["namespace_not_found"] * 4 + [""], ())


def test_write_is_judged_against_the_tail_and_the_earlier_writes_of_its_group() -> None:
    store, create = (
        new_store(),
        structs.replace(put(b"k", namespace=SPACE), condition=Condition.ABSENT),
    )
    judged(store, (CreateNamespace(SPACE, ACCOUNT, "t"),))
    first = judged(store, (create,), (create,), (put(b"l", namespace=SPACE),))
    assert codes(first) == ["", "precondition_failed", ""]
    again, twin, read = judged(
        store, (create,), (CreateNamespace(OTHER, ACCOUNT, "t"),), ()
    ).outcomes
    assert (again.code, again.version) == ("precondition_failed", first.outcomes[0].version)
    assert (twin.namespace, twin.created) == (SPACE, False)
    assert read.version == state(store).tail.last
    judged(store, (DeleteNamespace(SPACE),))
    assert codes(judged(store, (put(b"k", namespace=SPACE),))) == ["namespace_not_found"]
    assert all_rows(store) == [], "readers see nothing of the tail"


def test_large_group_is_cut_into_entries_between_its_writes() -> None:
    value = bytes(ENTRY_BYTES_MAX // 5)
    writes = [(put(b"a%d" % n, value), put(b"b%d" % n, value)) for n in range(3)]
    first, second = judged(new_store(), *writes).entries
    assert (len(first.rows), len(second.rows), second.after) == (4, 2, first.position)


def test_only_deletes_and_reads_are_accepted_without_room() -> None:
    delete = Delete(SPACE, b"k")
    writes = ((put(b"l"),), (delete, put(b"m")), (delete,), (DeleteNamespace(SPACE),), ())
    log = Log()
    log.put(b"k")
    judgement = judged(log.store, *writes, no_room=refused("disk_full", "full"))
    assert codes(judgement) == ["disk_full", "disk_full", "", "", ""]


def test_deletes_of_missing_keys_cannot_use_up_the_reserve() -> None:
    log = Log()
    log.put(b"k")
    k, x, y = (Delete(SPACE, key) for key in (b"k", b"x", b"y"))
    writes = ((x,), (k, x, y), (k, k, k), (k, x), (k,))
    judgement = judged(log.store, *writes, no_room=refused("disk_full", "full"))
    assert codes(judgement) == ["disk_full", "disk_full", "disk_full", "", "disk_full"]


def test_creation_with_an_existing_title_returns_the_existing_namespace() -> None:
    log = Log()
    made = log.position
    again = log.outcome(CreateNamespace(OTHER, ACCOUNT, "space"))
    assert again == Outcome(Ending.ACKED, version=made, namespace=SPACE)
    assert log.outcome(CreateNamespace(OTHER, AccountId(b"B" * 16), "space")).namespace == OTHER


def test_write_returns_the_greatest_version_that_it_wrote_or_found() -> None:
    """A reader that waits for this version sees the whole write."""
    log = Log()
    outcome = log.outcome(put(b"a"), put(b"b"), CreateNamespace(OTHER, ACCOUNT, "space"))
    assert (outcome.version, outcome.namespace, outcome.created) == (log.position, SPACE, False)
    outcome = log.outcome(CreateNamespace(OTHER, ACCOUNT, "u"), put(b"c"))
    assert (outcome.version, outcome.namespace, outcome.created) == (log.position, OTHER, True)


def test_two_creations_with_one_title_in_one_write_create_one_namespace() -> None:
    log = Log(new_store())
    outcome = log.outcome(
        CreateNamespace(SPACE, ACCOUNT, "t"), CreateNamespace(OTHER, ACCOUNT, "t")
    )
    assert outcome.namespace == SPACE


def test_namespace_id_is_never_used_again() -> None:
    log = Log()
    log.outcome(DeleteNamespace(SPACE))
    assert log.outcome(CreateNamespace(SPACE, ACCOUNT, "u")).code == "bad_request"
    assert log.outcome(CreateNamespace(SYSTEM_NAMESPACE, ACCOUNT, "u")).code == "bad_request"


def test_rename_changes_only_the_title() -> None:
    log = Log(new_store())
    log.outcome(CreateNamespace(SPACE, ACCOUNT, "t", "eu"))
    log.outcome(Put(SPACE, b"k", b"v"))
    key = system_rows.namespace_key(SPACE)
    before = system_rows.decode_namespace(key, value_at(log.store, key) or b"")
    assert log.outcome(RenameNamespace(SPACE, "u")) == Outcome(Ending.ACKED, version=log.position)
    after = system_rows.decode_namespace(key, value_at(log.store, key) or b"")
    assert (before.jurisdiction, after) == ("eu", structs.replace(before, title="u"))
    assert value_at(log.store, b"k", SPACE) == b"v"
    assert log.outcome(CreateNamespace(OTHER, ACCOUNT, "t")).created, (
        "the old title can be used again"
    )


def test_title_is_unique_in_an_account() -> None:
    log = two_namespaces()
    assert log.outcome(RenameNamespace(SPACE, "u")).code == "title_taken"
    assert log.outcome(RenameNamespace(SPACE, "space")).ending is Ending.ACKED, "its own title"
    elsewhere = NamespaceId(b"E" * 16)
    log.outcome(CreateNamespace(elsewhere, AccountId(b"B" * 16), "v"))
    assert log.outcome(RenameNamespace(elsewhere, "u")).ending is Ending.ACKED, (
        "another account may use the title"
    )


def test_first_of_two_renames_to_one_title_wins() -> None:
    log = two_namespaces()
    outcomes = log.group((RenameNamespace(SPACE, "v"),), (RenameNamespace(OTHER, "v"),))
    assert [outcome.code for outcome in outcomes] == ["", "title_taken"]


@pytest.mark.parametrize(
    "namespace",
    [SPACE, OTHER, SYSTEM_NAMESPACE, NamespaceId(b"N" * 16)],
    ids=["deleted", "invalid", "system", "unknown"],
)
def test_missing_or_invalid_namespace_cannot_be_renamed(namespace: Any) -> None:
    log = Log()
    log.outcome(put(system_rows.namespace_key(OTHER), b"not JSON"))
    log.outcome(DeleteNamespace(SPACE))
    assert log.outcome(RenameNamespace(namespace, "u")).code == "namespace_not_found"


def test_rename_is_refused_beside_other_operations() -> None:
    """The leader checks all operations of a write before it applies the first. So two renames in
    one write could give two namespaces the same title.
    """
    log = two_namespaces()
    assert (
        log.outcome(RenameNamespace(SPACE, "v"), RenameNamespace(OTHER, "v")).code == "bad_request"
    )


def test_number_of_namespaces_is_limited_and_ignores_invalid_rows() -> None:
    log = Log()
    log.write(put(system_rows.namespace_key(OTHER), b"not JSON"))
    made = (
        system_rows.StoredNamespace(NamespaceId(n.to_bytes(16, "big")), ACCOUNT, f"{n}", 1)
        for n in range(2, NAMESPACES_PER_ACCOUNT_DEFAULT)
    )
    log.write(*(put(*system_rows.encode_namespace(record)) for record in made))
    more = [(CreateNamespace(NamespaceId(name.encode() * 16), ACCOUNT, name),) for name in "YZ"]
    assert [outcome.code for outcome in log.group(*more)] == ["", "namespace_limit"]


def joining(number: int) -> tuple[Operation, ...]:
    return (admission(NodeId(bytes([number]) * 16), b"key"),)


def with_members(count: int) -> Log:
    """Return a log with this many members."""
    log = Log()
    for number in range(count):
        log.write(*joining(number))
    return log


def test_limit_of_members_counts_the_store_the_tail_and_the_group() -> None:
    first = MEMBERS_MAX - 2
    store = with_members(first).store
    assert codes(judged(store, joining(first))) == [""]
    judgement = judged(store, joining(first + 1), joining(first + 2), joining(first + 3))
    assert codes(judgement) == ["", "member_limit", "member_limit"]
    assert "kvp2p join-token create --site" in judgement.outcomes[1].message


def test_refused_machine_joins_when_a_member_was_removed() -> None:
    log = with_members(MEMBERS_MAX)
    assert log.outcome(*joining(MEMBERS_MAX)).code == "member_limit"
    log.write(put(system_rows.removed_key(NodeId(bytes(16))), system_rows.encode_removed("a", 0)))
    log.write(*joining(MEMBERS_MAX))
    assert log.outcome(*joining(MEMBERS_MAX + 1)).code == "member_limit"


def test_limit_of_members_holds_for_puts_without_a_condition() -> None:
    log = with_members(MEMBERS_MAX)
    admissions = (admission(NodeId(bytes([n]) * 16), b"key") for n in (0, 255))
    known, new = (put(admitted.key, admitted.value) for admitted in admissions)
    assert [log.outcome(operation).code for operation in (known, new)] == ["", "member_limit"]


def new_edge(name: str) -> tuple[Operation, ...]:
    return (edge_put(name, EdgeRow(bytes(32), "shop"), None),)


def test_limit_of_edges_counts_the_store_the_tail_and_the_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvp2p.core.state.judge.EDGES_MAX", 20)
    log = Log()
    for number in range(18):
        log.write(*new_edge(f"e{number}"))
    assert codes(judged(log.store, new_edge("a"))) == [""]
    assert codes(judged(log.store, *map(new_edge, "bcd"))) == ["", "edge_limit", "edge_limit"]


def test_edges_can_be_changed_and_replaced_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.state.judge.EDGES_MAX", 1)
    log = Log()
    log.write(*new_edge("a"))
    assert log.outcome(*new_edge("b")).code == "edge_limit"
    log.write(put(edge_key("a"), b"{}"))
    log.write(Delete(SYSTEM_NAMESPACE, edge_key("a")))
    log.write(*new_edge("b"))
    assert log.outcome(*new_edge("a")).code == "edge_limit"


def test_new_signing_key_is_due_when_a_removed_member_is_no_voter_any_more() -> None:
    log, gone, other = Log(), NodeId(b"g" * 16), NodeId(b"o" * 16)

    def due() -> bytes | None:
        with log.store.read() as txn:
            return occasion_for_new_signing_key(txn)

    def sign(occasion: bytes | None) -> None:
        assert occasion is not None
        row = SigningRow(bytes(32), (Succession(0, bytes(32), bytes(64)),), occasion)
        log.write(put(SIGNING_KEY, system_rows.encode_value(row)))

    def remove(node: NodeId) -> None:
        log.write(put(system_rows.removed_key(node), system_rows.encode_removed("a", 0)))

    assert due() is None
    log.write(put(AUTHORITY_KEY, b"first"))
    sign(signing_occasion(b"first", ()))
    assert due() is None
    log.write(put(AUTHORITY_KEY, b"second"))
    sign(due())
    log.write(put(system_rows.VOTERS_KEY, system_rows.encode_voters([VoterId(gone)])))
    assert due() is None
    remove(gone)
    assert due() is None, "a voter would get the key"
    both = system_rows.encode_voters([VoterId(gone)], [VoterId(NodeId(b"v" * 16))])
    log.write(put(system_rows.VOTERS_KEY, both))
    assert due() is None
    log.write(put(system_rows.VOTERS_KEY, system_rows.encode_voters([VoterId(NodeId(b"v" * 16))])))
    decided = due()
    remove(other)
    sign(decided)
    sign(due())  # the removal came between the decision and the write
    assert due() is None
    with log.store.read() as txn:
        me = txn.identity.node
    remove(me)
    assert due() is None, "a removed leader makes no key"


def log_of_flags() -> Log:
    log = two_namespaces()
    marked = system_rows.StoredNamespace(SPACE, ACCOUNT, "flags", 1, has_flags=True)
    log.write(Put(SYSTEM_NAMESPACE, *system_rows.encode_namespace(marked)))
    return log


def test_namespace_of_flags_accepts_only_valid_flags() -> None:
    good, bad = Put(SPACE, b"a", b"true"), Put(SPACE, b"b", b"yes")
    judgement = judged(
        log_of_flags().store,
        (good, Delete(SPACE, b"c"), structs.replace(bad, namespace=OTHER)),
        (good, bad),
        (structs.replace(bad, condition=Condition.ABSENT),),
    )
    assert codes(judgement) == ["", "bad_flag", "bad_flag"]
    assert judgement.outcomes[1].message.startswith("the flag 'b' is invalid")


def test_leader_checks_only_two_full_writes_of_flags_in_one_group() -> None:
    full = tuple(
        Put(SPACE, b"%d" % number, b"true".ljust(ENTRY_BYTES_MAX // 8)) for number in range(7)
    )
    judgement = judged(log_of_flags().store, full, full, full, (Put(OTHER, b"k", b""),))
    assert codes(judgement) == ["", "", "overloaded", ""]


def test_costly_flags_block_neither_a_switch_nor_a_delete() -> None:
    costly = (Put(SPACE, b"a", b"[%b1]" % (b"[]," * 9_197)),)
    small = (Put(SPACE, b"b", b"false"),), (Delete(SPACE, b"c"),)
    judgement = judged(log_of_flags().store, *[costly] * 4, *small)
    assert codes(judgement) == ["", "", "", "overloaded", "", ""]


@pytest.mark.parametrize(
    "write", [Put(OTHER, b"k", b"v"), Delete(OTHER, b"k"), DeleteNamespace(OTHER)]
)
@pytest.mark.parametrize(
    "change",
    [RenameNamespace(OTHER, "v"), DeleteNamespace(OTHER), DeleteNamespace(OTHER, is_undoable=True)],
)
def test_write_by_title_is_refused_when_the_namespace_has_lost_the_title(
    write: Operation, change: Operation
) -> None:
    by_title = (named_by(Put(SPACE, b"k", b"v"), ""), named_by(write, "u"))
    assert codes(judged(two_namespaces().store, by_title)) == [""]
    store = two_namespaces().store
    assert codes(judged(store, (change,), by_title)) == ["", "title_changed"]
    against_the_tail = judged(store, by_title)
    assert (codes(against_the_tail), against_the_tail.entries) == (["title_changed"], ())
