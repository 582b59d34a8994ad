"""What batches do to a store: frames in any order, gaps, conditions, namespaces, sweeps,
snapshots.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import Kind, encode_row, row_version
from kvp2p.core.data.messages import Frame, RowKey, SnapshotPart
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
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.transaction.apply import apply_batch, summarize
from kvp2p.core.transaction.batches import (
    BatchResult,
    FrameBatch,
    NamespaceSweep,
    NodeStateBatch,
    SnapshotBatch,
    StampedWrite,
    WriteGroup,
)
from kvp2p.core.transaction.system_state import is_namespace_deleted
from kvp2p.ids import SYSTEM_NAMESPACE, AccountId, DiskId, NamespaceId, Stamp, version_stamp
from kvp2p.limits import NAMESPACES_PER_ACCOUNT_MAX
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SPACE,
    all_rows,
    apply,
    designated,
    frame_of,
    issuer_of,
    member,
    new_store,
    node_id,
    put,
    recounted_hash,
    tombstone_row,
    value_at,
    value_row,
    vector,
    version,
)

OTHER = NamespaceId(b"T" * 16)


class Writer:
    """The store of a leader, and the frames of all its writes."""

    def __init__(self, issuer: str = "x", store: MemoryStore | None = None, term: int = 1) -> None:
        self.store = store or new_store()
        self.issuer = issuer_of(issuer)
        self.term = term
        self.stamp = 0
        self.frames: list[Frame] = []

    def group(self, *writes: tuple[Operation, ...]) -> BatchResult:
        stamped = []
        for operations in writes:
            stamped.append(StampedWrite(Stamp(self.stamp + 1), operations))
            self.stamp += len(operations)
        result = apply(self.store, WriteGroup(self.term, self.issuer, tuple(stamped), EPOCH_MS))
        if result.frame is not None:
            self.frames.append(result.frame)
        assert result.state_hash == recounted_hash(self.store)
        return result

    def write(self, *operations: Operation) -> Outcome:
        return self.group(operations).outcomes[0]

    def with_namespace(self, namespace: NamespaceId = SPACE, title: str = "t") -> Writer:
        assert self.write(CreateNamespace(namespace, ACCOUNT, title)).created
        return self


def part(
    rows: tuple[tuple[NamespaceId, bytes, bytes], ...],
    has: VersionVector,
    after: RowKey | None = None,
    upto: RowKey | None = None,
) -> SnapshotPart:
    return SnapshotPart(1, after, upto, rows, has)


# --- frames

keys = st.sampled_from([b"a", b"b", b"c"])
operations = st.one_of(
    st.builds(put, keys, st.binary(max_size=2), st.sampled_from([SPACE, OTHER])),
    keys.map(lambda key: Delete(SPACE, key)),
)


@pytest.mark.slow
@settings(max_examples=25)
@given(
    st.lists(st.lists(operations, min_size=1, max_size=3), min_size=1, max_size=5),
    st.lists(st.lists(operations, min_size=1, max_size=3), min_size=1, max_size=5),
    st.integers(0, 3),
    st.randoms(use_true_random=False),
)
def test_frames_in_any_order_and_number_give_the_same_state(
    first: list[list[Operation]], second: list[list[Operation]], deleted_at: int, random: Random
) -> None:
    """One leader deletes a namespace while another leader, which is cut off, writes to it."""
    one = Writer("x").with_namespace(SPACE, "s").with_namespace(OTHER, "o")
    other = Writer("y", term=2)
    for frame in one.frames:
        apply(other.store, FrameBatch(frame))
    for index, writes in enumerate(first):
        if index == deleted_at:
            one.write(DeleteNamespace(SPACE))
        one.group(tuple(writes))
    for writes in second:
        other.group(tuple(writes))
    frames = (one.frames + other.frames) * 2
    random.shuffle(frames)
    stores = [new_store(), one.store, other.store]
    for store in stores:
        has, had = EMPTY_VECTOR, None
        while has != had:  # frames behind a gap were dropped, so apply all frames again
            had, has = has, [apply(store, FrameBatch(frame)) for frame in frames][-1].vector
        with store.read() as txn:
            assert summarize(txn).state_hash == recounted_hash(store)
            assert dict(txn.vector.items()).get(issuer_of("x"), 0) == one.frames[-1].upto
            assert not len(txn.uncovered)
    assert all_rows(stores[0]) == all_rows(stores[1]) == all_rows(stores[2])
    assert len({recounted_hash(store) for store in stores}) == 1


def test_frame_behind_a_gap_changes_nothing() -> None:
    store = new_store()
    result = apply(store, FrameBatch(frame_of(5, 6)))
    assert result.vector == EMPTY_VECTOR
    assert result.rows_changed == 0
    assert all_rows(store) == []


def test_covered_entry_is_dropped() -> None:
    """Otherwise a late frame could bring back a row that was removed."""
    store = new_store()
    with store.write() as txn:
        txn.set_vector(vector(x=9))
    result = apply(store, FrameBatch(frame_of(0, 3)))
    assert result.rows_changed == 0
    assert all_rows(store) == []


def test_log_has_the_positions_of_the_frame() -> None:
    writer = Writer()
    writer.group((put(b"k", b"1"), put(b"k", b"2")), (put(b"l"),))
    (frame,) = writer.frames
    assert [index for _, index in frame.positions] == [0, 1, 2]
    follower = new_store()
    apply(follower, FrameBatch(frame))
    apply(follower, FrameBatch(frame))
    with follower.read() as txn:
        assert [stamp for stamp, _ in txn.positions(issuer_of("x"), Stamp(0))] == [1, 2, 3]
        assert txn.position(issuer_of("x"), Stamp(1)) == (SYSTEM_NAMESPACE, b"k")


def test_uncovered_is_kept_until_the_vector_covers_it() -> None:
    store = new_store()
    newer = value_row(7, issuer="y", term=2)
    frame = Frame(
        1, issuer_of("x"), Stamp(0), Stamp(1), ((Stamp(1), 0),), ((SYSTEM_NAMESPACE, b"k", newer),)
    )
    assert apply(store, FrameBatch(frame)).uncovered == VersionVector([version(7, "y", 2)])
    same = Frame(
        2, issuer_of("y"), Stamp(0), Stamp(7), ((Stamp(7), 0),), ((SYSTEM_NAMESPACE, b"k", newer),)
    )
    assert apply(store, FrameBatch(same)).uncovered == EMPTY_VECTOR


# --- writes

PUT, DELETE = put(b"k", b"new"), Delete(SYSTEM_NAMESPACE, b"k")


@pytest.mark.parametrize("state", ["value", "expired", "tombstone", "nothing"])
@pytest.mark.parametrize("condition", Condition)
def test_conditions_see_what_readers_see(state: str, condition: Condition) -> None:
    writer = Writer()
    if state != "nothing":
        writer.write(
            Put(
                SYSTEM_NAMESPACE,
                b"k",
                b"old",
                expires_at=EPOCH_MS // 1000 if state == "expired" else 0,
            )
        )
    if state == "tombstone":
        writer.write(DELETE)
    with writer.store.read() as txn:
        row = txn.row(SYSTEM_NAMESPACE, b"k")
    if_version = row_version(row) if row is not None else version(1)
    outcome = writer.write(Put(SYSTEM_NAMESPACE, b"k", b"new", None, 0, condition, if_version))
    is_there = state == "value"
    may = condition == Condition.ALWAYS or is_there != (condition == Condition.ABSENT)
    assert outcome.ending == (Ending.ACKED if may else Ending.REFUSED)
    if not may:
        assert outcome.code == "precondition_failed"
        assert outcome.version == (if_version if is_there else None)
    assert (value_at(writer.store, b"k") == b"new") == may


def test_condition_on_another_version_fails() -> None:
    writer = Writer()
    writer.write(put(b"k"))
    delete = Delete(SYSTEM_NAMESPACE, b"k", Condition.VERSION_IS, version(9))
    assert writer.write(delete).code == "precondition_failed"
    assert (
        writer.write(Delete(SYSTEM_NAMESPACE, b"k", Condition.VERSION_IS, version(1))).ending
        == Ending.ACKED
    )
    assert value_at(writer.store, b"k") is None


def test_write_applies_all_of_its_operations_or_none() -> None:
    writer = Writer()
    writer.write(put(b"k", b"old"))
    refused = Put(SYSTEM_NAMESPACE, b"k", b"new", condition=Condition.ABSENT)
    result = writer.group((put(b"l"), refused), (put(b"m"), put(b"n")))
    assert [outcome.ending for outcome in result.outcomes] == [Ending.REFUSED, Ending.ACKED]
    assert value_at(writer.store, b"l") is None
    assert value_at(writer.store, b"n") == b"value"
    assert result.outcomes[1].version == version(5)
    assert result.vector == vector(x=5)


def test_group_of_refused_writes_has_no_frame() -> None:
    result = Writer().group(
        (Put(SPACE, b"k", b"v"),), (DeleteNamespace(SPACE),), (DeleteNamespace(SYSTEM_NAMESPACE),)
    )
    assert [outcome.code for outcome in result.outcomes] == ["namespace_not_found"] * 3
    assert result.frame is None
    assert result.vector == EMPTY_VECTOR


@pytest.mark.parametrize("is_applied", [True, False])
def test_first_group_of_a_log_stores_its_designation_if_it_is_applied(is_applied: bool) -> None:
    store = new_store()
    row = put(b"k") if is_applied else put(b"k")._replace(condition=Condition.PRESENT)
    write = StampedWrite(Stamp(1), (row,))
    apply(store, WriteGroup(2, issuer_of("x"), (write,), EPOCH_MS, designated("a", 2)))
    with store.read() as txn:
        assert summarize(txn).designation == (designated("a", 2) if is_applied else None)


# --- namespaces


def test_creation_with_an_existing_title_returns_the_existing_namespace() -> None:
    writer = Writer().with_namespace()
    again = writer.write(CreateNamespace(OTHER, ACCOUNT, "t"))
    assert (again.ending, again.namespace, again.created) == (Ending.ACKED, SPACE, False)
    assert again.version == version(1)
    elsewhere = writer.write(CreateNamespace(OTHER, AccountId(b"B" * 16), "t"))
    assert elsewhere.namespace == OTHER


def test_two_creations_with_one_title_in_one_write_create_one_namespace() -> None:
    writer = Writer()
    outcome = writer.write(
        CreateNamespace(SPACE, ACCOUNT, "t"), CreateNamespace(OTHER, ACCOUNT, "t")
    )
    assert outcome.namespace == SPACE


def test_write_returns_the_greatest_version_that_it_wrote_or_found() -> None:
    """A reader that waits for this version sees the whole write."""
    writer = Writer().with_namespace()
    outcome = writer.write(put(b"a"), put(b"b"), CreateNamespace(OTHER, ACCOUNT, "t"))
    assert (outcome.version, outcome.namespace, outcome.created) == (version(3), SPACE, False)
    outcome = writer.write(CreateNamespace(OTHER, ACCOUNT, "u"), put(b"c"))
    assert (outcome.version, outcome.namespace, outcome.created) == (version(6), OTHER, True)
    follower = Writer("y", writer.store, term=0)
    assert follower.write(CreateNamespace(OTHER, ACCOUNT, "t")).version == version(1), (
        "the namespace has a version of a higher term"
    )


def test_namespace_id_is_never_used_again() -> None:
    writer = Writer().with_namespace()
    writer.write(DeleteNamespace(SPACE))
    assert writer.write(CreateNamespace(SPACE, ACCOUNT, "u")).code == "bad_request"
    assert writer.write(CreateNamespace(SYSTEM_NAMESPACE, ACCOUNT, "u")).code == "bad_request"


def test_rename_changes_only_the_title() -> None:
    writer = Writer()
    writer.write(CreateNamespace(SPACE, ACCOUNT, "t", "eu"))
    writer.write(Put(SPACE, b"k", b"v"))
    key = system_rows.namespace_key(SPACE)
    before = system_rows.decode_namespace(key, value_at(writer.store, key) or b"")
    assert writer.write(RenameNamespace(SPACE, "u")) == Outcome(Ending.ACKED, version=version(3))
    after = system_rows.decode_namespace(key, value_at(writer.store, key) or b"")
    assert (before.jurisdiction, after) == ("eu", replace(before, title="u"))
    assert value_at(writer.store, b"k", SPACE) == b"v"
    assert writer.write(CreateNamespace(OTHER, ACCOUNT, "t")).created, (
        "the old title can be used again"
    )


def test_title_is_unique_in_an_account() -> None:
    writer = Writer().with_namespace().with_namespace(OTHER, "u")
    assert writer.write(RenameNamespace(SPACE, "u")).code == "title_taken"
    assert writer.write(RenameNamespace(SPACE, "t")).ending is Ending.ACKED, "its own title"
    elsewhere = NamespaceId(b"E" * 16)
    writer.write(CreateNamespace(elsewhere, AccountId(b"B" * 16), "v"))
    assert writer.write(RenameNamespace(elsewhere, "u")).ending is Ending.ACKED, (
        "another account may use the title"
    )


def test_first_of_two_renames_to_one_title_wins() -> None:
    writer = Writer().with_namespace().with_namespace(OTHER, "u")
    result = writer.group((RenameNamespace(SPACE, "v"),), (RenameNamespace(OTHER, "v"),))
    assert [outcome.code for outcome in result.outcomes] == ["", "title_taken"]


def test_missing_or_invalid_namespace_cannot_be_renamed() -> None:
    writer = Writer().with_namespace()
    writer.write(put(system_rows.namespace_key(OTHER), b"not JSON"))
    writer.write(DeleteNamespace(SPACE))
    for namespace in (SPACE, OTHER, SYSTEM_NAMESPACE, NamespaceId(b"N" * 16)):
        assert writer.write(RenameNamespace(namespace, "u")).code == "namespace_not_found"


def test_rename_is_refused_beside_other_operations() -> None:
    """The leader checks all operations of a write before it applies the first. So two renames in
    one write could give two namespaces the same title.
    """
    writer = Writer().with_namespace().with_namespace(OTHER, "u")
    assert (
        writer.write(RenameNamespace(SPACE, "v"), RenameNamespace(OTHER, "v")).code == "bad_request"
    )


def test_number_of_namespaces_is_limited_and_ignores_invalid_rows() -> None:
    writer = Writer()
    writer.group((put(system_rows.namespace_key(OTHER), b"not JSON"), put(b"zzz")))
    creations = tuple(
        CreateNamespace(NamespaceId(n.to_bytes(16, "big")), ACCOUNT, f"{n}")
        for n in range(1, NAMESPACES_PER_ACCOUNT_MAX)
    )
    writer.group(*[(creation,) for creation in creations[:2]])
    with writer.store.write() as txn:
        for creation in creations[2:]:
            key, text = system_rows.encode_namespace(
                system_rows.Namespace(creation.namespace, ACCOUNT, creation.title, 1)
            )
            txn.put_row(SYSTEM_NAMESPACE, key, encode_row(Kind.VALUE, text, None, 0, version(9)))
    more = [NamespaceId(b"Y" * 16), NamespaceId(b"Z" * 16)]
    result = apply(
        writer.store,
        WriteGroup(
            1,
            issuer_of("x"),
            tuple(
                StampedWrite(Stamp(5_000 + n), (CreateNamespace(one, ACCOUNT, f"more{n}"),))
                for n, one in enumerate(more)
            ),
            EPOCH_MS,
        ),
    )
    assert [outcome.code for outcome in result.outcomes] == ["", "namespace_limit"]


def test_tombstone_of_a_namespace_wins_over_late_and_newer_entries() -> None:
    leader = Writer("x").with_namespace()
    other = Writer("y", term=9)
    apply(other.store, FrameBatch(leader.frames[0]))
    other.write(Put(SPACE, b"newer", b"v"))
    other.write(Put(SPACE, b"with metadata", b"v", b"{}"))
    leader.write(Put(SPACE, b"k", b"v"))
    deleted = leader.group((DeleteNamespace(SPACE),))
    assert deleted.namespaces_to_sweep == (SPACE,)
    assert leader.write(Put(SPACE, b"k", b"v")).code == "namespace_not_found"
    for store, frames in ((leader.store, other.frames), (other.store, leader.frames)):
        for frame in frames:
            apply(store, FrameBatch(frame))
    assert all_rows(leader.store) == all_rows(other.store)
    assert recounted_hash(leader.store) == recounted_hash(other.store)
    # The tombstone also wins over a newer system row of the namespace, from a leader of a higher
    # term.
    newer = value_row(99, issuer="z", term=99)
    row_key = system_rows.namespace_key(SPACE)
    late = Frame(
        1,
        issuer_of("z"),
        Stamp(0),
        Stamp(99),
        ((Stamp(99), 0),),
        ((SYSTEM_NAMESPACE, row_key, newer),),
    )
    apply(leader.store, FrameBatch(late))
    with leader.store.read() as txn:
        assert is_namespace_deleted(txn, SPACE)
        assert summarize(txn).namespaces_to_sweep == (SPACE,)
    # The tombstone also wins when the newer system row was stored first.
    fresh = new_store()
    apply(fresh, FrameBatch(late))
    for frame in leader.frames:
        apply(fresh, FrameBatch(frame))
    assert all_rows(fresh) == all_rows(leader.store)


def test_frame_has_the_tombstone_of_a_deleted_namespace_once() -> None:
    writer = Writer().with_namespace()
    frame = writer.group(
        (Put(SPACE, b"a", b"v"), Put(SPACE, b"b", b"v")), (DeleteNamespace(SPACE),)
    ).frame
    assert frame is not None
    assert [index for _, index in frame.positions] == [0, 0, 0]
    assert [key for _, key, _ in frame.rows] == [system_rows.namespace_key(SPACE)]


def test_sweep_removes_a_limited_number_of_rows() -> None:
    writer = Writer().with_namespace()
    writer.write(*[Put(SPACE, b"%d" % n, b"v") for n in range(5)])
    assert apply(writer.store, NamespaceSweep(SPACE, 9)).rows_changed == 0, (
        "the namespace is not deleted"
    )
    hash_before = writer.group((DeleteNamespace(SPACE),)).state_hash
    first = apply(writer.store, NamespaceSweep(SPACE, 3))
    assert (first.rows_changed, first.namespaces_to_sweep) == (3, (SPACE,))
    second = apply(writer.store, NamespaceSweep(SPACE, 3))
    assert (second.rows_changed, second.namespaces_to_sweep) == (2, ())
    assert second.state_hash == hash_before
    with writer.store.read() as txn:
        assert next(txn.rows(SPACE), None) is None
        assert summarize(txn).namespaces_to_sweep == ()


def test_summary_lists_only_deleted_namespaces_for_the_sweep() -> None:
    writer = Writer().with_namespace()
    writer.write(put(b"namespace/x"), put(b"zzz"))
    with writer.store.read() as txn:
        assert summarize(txn).namespaces_to_sweep == ()


def test_system_namespace_cannot_be_deleted() -> None:
    writer = Writer()
    writer.write(Delete(SYSTEM_NAMESPACE, system_rows.namespace_key(SYSTEM_NAMESPACE)), put(b"k"))
    assert value_at(writer.store, b"k") == b"value"


def test_result_has_the_voters_when_their_row_changes() -> None:
    writer = Writer()
    row = put(system_rows.VOTERS_KEY, system_rows.encode_voters([VoterId(node_id("a"))]))
    only_a = Voters((frozenset({VoterId(node_id("a"))}),), version(1))
    assert writer.group((row,)).voters == only_a
    assert writer.group((put(b"k"),)).voters is None
    deletion = Delete(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY)
    assert writer.group((deletion,)).voters == Voters((frozenset(),), version(3)), (
        "no node can be elected"
    )


def test_result_has_the_voters_when_a_snapshot_removes_their_row() -> None:
    writer = Writer()
    writer.write(put(system_rows.VOTERS_KEY, system_rows.encode_voters([VoterId(node_id("a"))])))
    assert apply(writer.store, SnapshotBatch(part((), vector(x=9)), None)).voters == Voters()


def test_result_has_all_issuers_when_one_row_changes() -> None:
    writer = Writer()
    begun = system_rows.IssuerRow(issuer_of("x"), node_id("a"), 1, None)
    other = system_rows.IssuerRow(issuer_of("y"), node_id("b"), 2, Stamp(9))
    assert writer.group((put(*system_rows.encode_issuer(other)),)).issuers == (other,)
    assert writer.group((put(*system_rows.encode_issuer(begun)), put(b"k"))).issuers == (
        begun,
        other,
    )
    assert writer.group((put(b"k"),)).issuers is None
    assert writer.group((put(b"issuer/", b"not one"),)).issuers == (begun, other)
    assert writer.group(
        (Delete(SYSTEM_NAMESPACE, system_rows.issuer_key(issuer_of("y"))),)
    ).issuers == (begun,)
    with writer.store.read() as txn:
        assert summarize(txn).issuers == (begun,)


# --- snapshots


def test_snapshot_removes_missing_rows_that_its_vector_covers() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2, 3)))
    apply(store, FrameBatch(frame_of(0, 5, issuer="y")))
    after, upto = (SYSTEM_NAMESPACE, b"key1"), (SYSTEM_NAMESPACE, b"key5")
    snapshot = part(((SYSTEM_NAMESPACE, b"key3", value_row(3)),), vector(x=9), after, upto)
    result = apply(store, SnapshotBatch(snapshot, None))
    assert [key for _, key, _ in all_rows(store)] == [b"key1", b"key3", b"key5"]
    assert result.state_hash == recounted_hash(store)
    last = part((), vector(x=9, y=9), after=(SYSTEM_NAMESPACE, b"key2"))
    result = apply(store, SnapshotBatch(last, None))
    assert [key for _, key, _ in all_rows(store)] == [b"key1"]
    assert result.state_hash == recounted_hash(store)


def test_part_of_a_snapshot_removes_no_rows_behind_its_end() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2)))
    apply(store, SnapshotBatch(part((), vector(x=9), None, (SYSTEM_NAMESPACE, b"key1")), None))
    assert [key for _, key, _ in all_rows(store)] == [b"key2"]


def test_vector_rises_at_the_end_of_a_snapshot_to_that_of_the_first_part() -> None:
    store = new_store(bootstrapped=False)
    first = part(
        ((SYSTEM_NAMESPACE, b"a", value_row(1)),), vector(x=5), None, (SYSTEM_NAMESPACE, b"a")
    )
    result = apply(store, SnapshotBatch(first, None))
    assert (result.vector, result.uncovered, result.bootstrapped) == (
        EMPTY_VECTOR,
        vector(x=5),
        False,
    )
    last = part(((SYSTEM_NAMESPACE, b"b", value_row(7)),), vector(x=8), (SYSTEM_NAMESPACE, b"a"))
    result = apply(store, SnapshotBatch(last, vector(x=5)))
    assert (result.vector, result.log_start, result.bootstrapped) == (
        vector(x=5),
        vector(x=5),
        True,
    )
    assert result.uncovered == vector(x=8), "a later part may have uncovered rows of the first part"
    assert apply(store, FrameBatch(frame_of(5, 8))).uncovered == EMPTY_VECTOR


def test_rows_above_the_senders_vector_are_above_the_receivers_vector_too() -> None:
    """Another replica with an equal vector may lack these rows. `uncovered` shows this, so
    different state hashes do not count as damage.
    """
    store = new_store(bootstrapped=False)
    fetched = part(((SYSTEM_NAMESPACE, b"a", value_row(9)),), vector(x=5))
    assert apply(store, SnapshotBatch(fetched, vector(x=5))).uncovered == vector(x=9)
    assert apply(store, FrameBatch(frame_of(5, 9))).uncovered == EMPTY_VECTOR


def test_snapshot_does_not_restore_covered_rows_and_keeps_the_log() -> None:
    store = new_store()
    with store.write() as txn:
        txn.set_vector(vector(x=9))
    result = apply(
        store,
        SnapshotBatch(part(((SYSTEM_NAMESPACE, b"a", value_row(3)),), vector(x=5)), vector(x=5)),
    )
    assert all_rows(store) == []
    assert (result.vector, result.log_start) == (vector(x=9), EMPTY_VECTOR)


def test_snapshot_also_removes_tombstones_and_rows_of_deleted_namespaces() -> None:
    writer = Writer().with_namespace()
    writer.write(Put(SPACE, b"k", b"v"), Delete(SYSTEM_NAMESPACE, b"gone"))
    writer.write(DeleteNamespace(SPACE))
    with writer.store.read() as txn:
        tombstone = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE))
    assert tombstone is not None
    kept = (SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE), tombstone)
    result = apply(writer.store, SnapshotBatch(part((kept,), vector(x=99)), None))
    with writer.store.read() as txn:
        assert list(txn.all_rows()) == [kept]
        totals = txn.totals(SYSTEM_NAMESPACE)
    assert totals is not None
    assert (totals.rows, totals.live) == (1, 0)
    assert result.state_hash == recounted_hash(writer.store)


# --- state of the node, and totals


def test_node_state_is_stored() -> None:
    store = new_store()
    apply(
        store,
        NodeStateBatch(
            designation=designated("a"),
            promise=designated("b", 2),
            disk=DiskId(b"new disk"),
            members=(member("a"),),
            clock_offset_ms=5,
            restored=True,
        ),
    )
    apply(store, NodeStateBatch())
    with store.read() as txn:
        summary = summarize(txn)
    assert (summary.designation, summary.members) == (designated("a"), (member("a"),))
    assert (summary.promise, summary.disk) == (designated("b", 2), b"new disk")
    assert (summary.clock_offset_ms, summary.restored) == (5, True)


def test_batch_that_raises_changes_nothing() -> None:
    writer = Writer()
    with pytest.raises(ZeroDivisionError), writer.store.write() as txn:
        apply_batch(txn, WriteGroup(1, issuer_of("x"), (StampedWrite(Stamp(1), (PUT,)),), EPOCH_MS))
        _ = 1 // 0
    assert all_rows(writer.store) == []


def test_totals_count_rows_and_live_rows() -> None:
    writer = Writer().with_namespace()
    writer.write(Put(SPACE, b"a", b"v"), Put(SPACE, b"b", b"v"))
    writer.write(Delete(SPACE, b"a"), Delete(SPACE, b"c"))
    with writer.store.read() as txn:
        totals = txn.totals(SPACE)
    assert totals is not None
    assert (totals.rows, totals.live) == (3, 1)
    assert version_stamp(row_version(tombstone_row(4))) == 4
