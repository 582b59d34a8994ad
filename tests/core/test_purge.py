"""Purges: what they remove, when they can be applied, and that no removed entry returns [I8]."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import is_tombstone
from kvp2p.core.data.messages import Frame, Message, Pull, PullEnd, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, DeleteNamespace, Ending, Operation, Put
from kvp2p.core.data.vector import EMPTY_VECTOR
from kvp2p.core.transaction import serve as serving
from kvp2p.core.transaction.apply import summarize
from kvp2p.core.transaction.batches import (
    FrameBatch,
    NamespaceSweep,
    SnapshotBatch,
    StampedWrite,
    WriteGroup,
)
from kvp2p.core.transaction.purge_entry import (
    EXPIRY_KEY_BYTES,
    Obstacle,
    decode_purge,
    encode_purge,
    purge_at,
    purge_key,
)
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Stamp
from kvp2p.limits import PULL_BYTES_MAX
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SPACE,
    all_rows,
    answer,
    apply,
    frame_of,
    issuer_of,
    issuer_rows,
    new_store,
    recounted_hash,
    tombstone_row,
    value_at,
    value_row,
    vector,
    version,
)
from tests.core.purges import (
    below,
    filled,
    frame,
    give,
    issuer_row,
    order,
    part_of,
    purge_frame,
    purge_of,
    upto,
    with_gc_horizon,
)

FLOOR = vector(x=10)
ALL = below(11)  # a GC horizon above all entries of `filled`


def keys(store: MemoryStore) -> list[bytes]:
    return [key for _, key, _ in all_rows(store)]


def pull(
    store: MemoryStore, after: int, issuer: str = "x", bytes_max: int = PULL_BYTES_MAX
) -> list[Message]:
    return answer(store, Pull(1, issuer_of(issuer), Stamp(after), bytes_max))


def write(store: MemoryStore, stamp: int, *operations: Operation) -> None:
    """Apply one write to the store, as the leader of issuer x."""
    group = WriteGroup(1, issuer_of("x"), (StampedWrite(Stamp(stamp), operations),), EPOCH_MS)
    assert apply(store, group).outcomes[0].ending is Ending.ACKED


# --- encoding


@given(
    st.binary(min_size=EXPIRY_KEY_BYTES, max_size=EXPIRY_KEY_BYTES),
    st.integers(1, 9),
    st.integers(0, 9),
    st.dictionaries(st.sampled_from("xyz"), st.integers(1, 9)),
)
def test_purge_is_decoded_from_its_key_in_the_log(
    place: bytes, gc_horizon: int, base: int, floor: dict[str, int]
) -> None:
    purge = purge_of(below(base + gc_horizon), vector(**floor), below(base), place)
    assert purge_at(purge_key(purge)) == purge


def test_invalid_purge_is_refused() -> None:
    whole = encode_purge(purge_of(below(5), FLOOR))
    with pytest.raises(RemoteProtocolError, match="cannot have 60 bytes"):
        decode_purge(whole[:60])
    with pytest.raises(RemoteProtocolError, match="not above its base"):
        decode_purge(encode_purge(purge_of(below(5), FLOOR, base=below(5))))


def test_keys_of_rows_contain_no_purge() -> None:
    assert purge_at((SYSTEM_NAMESPACE, system_rows.LEADER_KEY)) is None
    assert purge_at((SPACE, purge_key(purge_of(below(5), FLOOR))[1])) is None


# --- what it removes


def test_purge_removes_only_tombstones_and_expired_rows_below_the_gc_horizon() -> None:
    store = filled(new_store())
    result = give(store, 10, 20, purge_of(below(7), FLOOR, expired_upto=upto(150)))
    assert keys(store) == [b"key1", b"key10", b"key5", b"key7", b"key8", b"key9"], (
        "the tombstones 8 and 10 are above the GC horizon"
    )
    assert result.vector == with_gc_horizon(below(7), x=20)
    assert result.rows_changed == 4
    assert result.state_hash == recounted_hash(store)


def test_row_that_expires_after_the_time_of_the_purge_stays() -> None:
    store = filled(new_store())
    give(store, 10, 20, purge_of(ALL, FLOOR, expired_upto=upto(199)))
    assert b"key9" in keys(store)
    assert b"key3" not in keys(store)


def test_expired_row_above_the_gc_horizon_stays() -> None:
    store = filled(new_store())
    give(store, 10, 20, purge_of(below(9), FLOOR, expired_upto=upto(300)))
    assert b"key9" in keys(store)


def test_purge_updates_totals_and_indexes() -> None:
    store = filled(new_store())
    give(store, 10, 20, purge_of(ALL, FLOOR, expired_upto=upto(300)))
    with store.read() as txn:
        totals = txn.totals(SYSTEM_NAMESPACE)
        assert totals is not None
        assert (totals.rows, totals.live) == (3, 3)
        assert (txn.tombstones, list(txn.expiring()), len(list(txn.all_rows()))) == (0, [], 3)
        garbage = summarize(txn).garbage
        assert (garbage.oldest_tombstone, garbage.first_expiry_s, garbage.tombstones) == (
            None,
            0,
            0,
        )
        assert garbage.log_positions == 11, "the log has ten positions and the Purge"


def test_purge_removes_rows_of_issuers_that_ended_below_the_gc_horizon() -> None:
    store = new_store()
    rows = (
        issuer_row(1, "e", closed=4),
        issuer_row(2, "o", closed=None),
        issuer_row(3, "l", closed=9),
        (SYSTEM_NAMESPACE, system_rows.issuer_key(issuer_of("u")), value_row(4, b"no issuer")),
        (SYSTEM_NAMESPACE, system_rows.issuer_key(issuer_of("d")), tombstone_row(9)),
        (SYSTEM_NAMESPACE, b"issues", value_row(6)),
        issuer_row(10, "n", closed=4),
    )
    stamps = (1, 2, 3, 4, 9, 6, 10)
    positions = tuple(sorted((Stamp(stamp), index) for index, stamp in enumerate(stamps)))
    apply(store, FrameBatch(Frame(1, issuer_of("x"), Stamp(0), Stamp(10), positions, rows)))
    result = give(store, 10, 20, purge_of(below(8), FLOOR))
    # These issuer rows stay: o is open, l ended above the GC horizon, and the row of n itself is
    # above the GC horizon.
    left = {issuer_of(name) for name in "oln"}
    assert set(issuer_rows(store)) == left
    assert result.issuers is not None
    assert {row.issuer for row in result.issuers} == left
    assert system_rows.issuer_key(issuer_of("u")) in keys(store), "an invalid row stays"
    assert b"issues" in keys(store)


# --- when it can be applied


def test_purge_waits_until_the_vector_covers_the_purge_floor() -> None:
    """Otherwise the vector would cover entries below the GC horizon that this replica lacks."""
    store = filled(new_store())
    before = all_rows(store)
    purge = purge_of(ALL, vector(x=10, y=3))
    result = give(store, 10, 20, purge)
    assert result.obstacle is Obstacle.BEHIND
    assert result.vector == vector(x=19), "the vector ends before the Purge"
    assert result.vector.gc_horizon == VERSION_ZERO
    assert all_rows(store) == before
    apply(store, FrameBatch(frame_of(0, 3, issuer="y", key=b"of y %d")))
    result = give(store, 10, 20, purge)
    assert (result.obstacle, result.vector) == (Obstacle.NONE, with_gc_horizon(ALL, x=20))
    assert value_at(store, b"of y 3") == b"value"


def test_purge_waits_for_the_previous_purge() -> None:
    store = filled(new_store())
    assert give(store.copy(), 10, 20, purge_of(ALL, FLOOR)).obstacle is Obstacle.NONE
    later = purge_of(ALL, FLOOR, base=below(5))
    assert give(store.copy(), 10, 20, later).obstacle is Obstacle.BEHIND
    give(store, 10, 15, purge_of(below(5), FLOOR))
    assert give(store, 15, 20, later).obstacle is Obstacle.NONE


def test_purge_waits_while_the_replica_has_unknown_entries_below_the_gc_horizon() -> None:
    """The leader that purges does not know these entries, so all other replicas may lack them."""
    store = filled(new_store())
    apply(store, FrameBatch(frame_of(0, 5, issuer="y", key=b"of y %d")))
    result = give(store, 10, 20, purge_of(ALL, FLOOR))
    assert (result.obstacle, result.vector) == (Obstacle.UNKNOWN_ENTRIES, vector(x=19, y=5))
    assert value_at(store, b"of y 5") == b"value"


def test_purge_ignores_unknown_entries_above_the_gc_horizon() -> None:
    store = filled(new_store())
    apply(store, FrameBatch(frame_of(0, 15, issuer="y", key=b"of y %d")))
    # The leader does not know the entry of y at 15, but this entry is above the GC horizon.
    floor = vector(x=10, y=12)
    apply(store, FrameBatch(Frame(1, issuer_of("x"), Stamp(10), Stamp(15), (), ())))
    result = give(store, 15, 20, purge_of(ALL, floor))
    assert (result.obstacle, result.vector) == (Obstacle.NONE, with_gc_horizon(ALL, x=20, y=15))
    assert value_at(store, b"of y 15") == b"value"


def test_purge_waits_for_an_unknown_row_above_the_vector() -> None:
    """The issuer y has overwritten a key of the issuer w. So the frame of w contains the row of y.
    The replica lacks the log of y.
    """
    store = filled(new_store())
    newer = (SYSTEM_NAMESPACE, b"key", value_row(5, issuer="y"))
    apply(
        store, FrameBatch(Frame(1, issuer_of("w"), Stamp(0), Stamp(1), ((Stamp(1), 0),), (newer,)))
    )
    result = give(store, 10, 20, purge_of(ALL, vector(x=10, w=1)))
    assert result.uncovered == vector(y=5)
    assert result.obstacle is Obstacle.UNKNOWN_ENTRIES


@pytest.mark.parametrize("is_uncovered", [False, True])
def test_abandoned_snapshot_does_not_let_a_purge_pass_unknown_entries(is_uncovered: bool) -> None:
    """The replica takes over the peer's GC horizon only at the end of a snapshot. So the Purge
    still waits when a snapshot was abandoned.
    """
    store = filled(new_store())
    rows = ((SYSTEM_NAMESPACE, b"of y", value_row(5, issuer="y")),)
    issuer, floor = ("w", vector(x=10, w=5)) if is_uncovered else ("y", FLOOR)
    apply(
        store, FrameBatch(Frame(1, issuer_of(issuer), Stamp(0), Stamp(5), ((Stamp(5), 0),), rows))
    )
    purge = purge_of(ALL, floor)
    assert give(store, 10, 20, purge).obstacle is Obstacle.UNKNOWN_ENTRIES
    peers = with_gc_horizon(ALL, x=20)
    living = [row for row in all_rows(store) if not is_tombstone(row[2])]
    apply(store, SnapshotBatch(part_of(peers, living[0], to=living[0][1]), None))
    assert give(store, 10, 20, purge).obstacle is Obstacle.UNKNOWN_ENTRIES
    assert value_at(store, b"of y") == b"value"
    result = apply(store, SnapshotBatch(part_of(peers, *living[:-1]), peers))
    assert (result.vector, result.uncovered) == (peers, EMPTY_VECTOR)
    assert value_at(store, b"of y") is None, (
        "the sender covers it and lacks it, so it was removed there [I6]"
    )


def test_purge_waits_until_a_deleted_namespace_is_swept() -> None:
    """The Purge removes the tombstone of the namespace. Without the tombstone, no sweep would
    remove the other rows of the namespace.
    """
    store = new_store()
    write(store, 1, CreateNamespace(SPACE, ACCOUNT, "t"))
    write(store, 2, Put(SPACE, b"a", b"v"), Put(SPACE, b"b", b"v"))
    write(store, 4, DeleteNamespace(SPACE))
    purge = purge_of(below(5), vector(x=4))
    result = give(store, 4, 20, purge)
    assert (result.obstacle, result.vector) == (Obstacle.SWEEPING, vector(x=19))
    assert order(store, 30, below(5), vector(x=4)).frame is None, "the leader waits too"
    apply(store, NamespaceSweep(SPACE, 1))
    assert give(store, 4, 20, purge).obstacle is Obstacle.SWEEPING
    apply(store, NamespaceSweep(SPACE, 1))
    assert give(store, 4, 20, purge).obstacle is Obstacle.NONE
    with store.read() as txn:
        assert list(txn.all_rows()) == []
        assert list(txn.all_totals()) == [(SYSTEM_NAMESPACE, txn.totals(SYSTEM_NAMESPACE))]


def test_purge_does_not_wait_for_a_namespace_whose_tombstone_stays() -> None:
    store = filled(new_store())
    write(store, 11, CreateNamespace(SPACE, ACCOUNT, "t"))
    write(store, 12, Put(SPACE, b"a", b"v"))
    write(store, 13, DeleteNamespace(SPACE))
    assert give(store, 13, 20, purge_of(ALL, FLOOR)).obstacle is Obstacle.NONE


def test_purge_below_the_present_gc_horizon_removes_its_rows_without_conditions() -> None:
    """This replica has already applied a Purge with a greater GC horizon. It must also remove the
    rows of this Purge, because all other replicas do.
    """
    store = filled(new_store())
    give(store, 10, 20, purge_of(ALL, FLOOR, expired_upto=upto(100)))
    assert b"key9" in keys(store)
    older = purge_of(below(10), vector(z=99), base=VERSION_ZERO, expired_upto=upto(200))
    result = apply(store, FrameBatch(purge_frame(0, 30, older, issuer="y")))
    assert (result.obstacle, result.vector) == (Obstacle.NONE, with_gc_horizon(ALL, x=20, y=30))
    assert keys(store) == [b"key1", b"key5", b"key7"]


def test_covered_purge_is_not_applied_again() -> None:
    store = filled(new_store())
    purge = purge_of(ALL, FLOOR)
    give(store, 10, 20, purge)
    apply(store, FrameBatch(frame(tombstone_row(21), after=20, first=21)))
    before = all_rows(store)
    assert give(store, 10, 20, purge).rows_changed == 0
    assert all_rows(store) == before


def test_purge_behind_a_gap_is_not_applied() -> None:
    store = filled(new_store())
    assert give(store, 12, 20, purge_of(ALL, FLOOR)).vector == vector(x=10)


# --- deleted entries do not return


@pytest.fixture
def purged() -> MemoryStore:
    """Return the store that `filled` makes, after a Purge of all tombstones and expired rows."""
    store = filled(new_store())
    give(store, 10, 20, purge_of(ALL, FLOOR, expired_upto=upto(300)))
    return store


def test_late_copy_of_a_row_below_the_gc_horizon_is_dropped(purged: MemoryStore) -> None:
    before = all_rows(purged)
    late = (SYSTEM_NAMESPACE, b"key2", value_row(1))
    frames = [
        Frame(1, issuer_of("x"), Stamp(0), Stamp(25), ((Stamp(1), 0), (Stamp(25), 0)), (late,)),
        # This is a frame of a deposed leader that this replica does not know.
        Frame(1, issuer_of("y"), Stamp(0), Stamp(4), ((Stamp(4), 0),), (late,)),
    ]
    for one in frames:
        apply(purged, FrameBatch(one))
        assert all_rows(purged) == before
    apply(purged, SnapshotBatch(part_of(vector(x=3), *before, late), vector(x=3)))
    assert all_rows(purged) == before


def test_entry_of_a_deposed_leader_does_not_return_after_its_tombstone_was_purged(
    purged: MemoryStore,
) -> None:
    late = frame(value_row(9, issuer="y"), first=9, issuer="y")
    result = apply(purged, FrameBatch(late))
    assert value_at(purged, b"key9") is None
    assert result.vector.covers(version(9, "y"))


def test_issuer_without_an_entry_is_covered_up_to_the_gc_horizon(
    purged: MemoryStore,
) -> None:
    other = new_store()
    apply(other, FrameBatch(frame_of(0, 4, 6, issuer="y", key=b"of y %d")))
    peers = with_gc_horizon(ALL, x=20)
    assert peers.top_of(issuer_of("y")) is None
    apply(other, SnapshotBatch(part_of(peers), peers))
    assert all_rows(other) == [], (
        "the sender covers them and lacks them, so they were removed there [I6]"
    )
    assert peers.covered_upto(1, issuer_of("y")) == 10
    assert pull(purged, 4, issuer="y") == [PullEnd(issuer_of("y"), Stamp(4), trimmed=True)]


def test_snapshot_replaces_a_covered_row_by_the_senders_older_one() -> None:
    """A leader whose disk was rolled back wrote the newer row below a GC horizon that it no longer
    knew.

    All other replicas have dropped the newer row, so this one must do the same.
    """
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 9, issuer="y")))
    peers = with_gc_horizon(ALL, x=20)
    older = (SYSTEM_NAMESPACE, b"key9", value_row(3, b"older"))
    result = apply(store, SnapshotBatch(part_of(peers, older), peers))
    assert value_at(store, b"key9") == b"older"
    assert result.state_hash == recounted_hash(store)


def test_snapshot_keeps_a_newer_row_that_the_sender_does_not_cover() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 15, issuer="y")))
    older = (SYSTEM_NAMESPACE, b"key15", value_row(3, b"older"))
    apply(
        store, SnapshotBatch(part_of(with_gc_horizon(ALL, x=20), older), with_gc_horizon(ALL, x=20))
    )
    assert value_at(store, b"key15") == b"value"


def test_log_is_not_served_below_a_gc_horizon_from_a_snapshot() -> None:
    store = filled(new_store())
    peers = with_gc_horizon(below(7), x=20)
    living = tuple(row for row in all_rows(store) if not is_tombstone(row[2]))
    result = apply(store, SnapshotBatch(part_of(peers, *living), peers))
    assert result.log_start == with_gc_horizon(below(7), x=20)
    assert pull(store, 8) == [PullEnd(issuer_of("x"), Stamp(8), trimmed=True)]


def test_snapshot_from_a_node_that_is_behind_its_own_snapshot_is_not_comparable() -> None:
    """The sender's own snapshot has removed a row before the Purge of this row arrived.

    So the sender lacks rows that its vector covers, and its state hash may differ without damage.
    """
    fetched = filled(new_store())
    later = with_gc_horizon(ALL, x=20)
    apply(fetched, SnapshotBatch(part_of(vector(x=10), *all_rows(fetched)[:1], to=b"key1"), None))
    rest = SnapshotPart(1, (SYSTEM_NAMESPACE, b"key1"), None, (), later)
    result = apply(fetched, SnapshotBatch(rest, vector(x=10)))
    assert (result.vector, result.uncovered, keys(fetched)) == (
        vector(x=10),
        vector(x=20),
        [b"key1"],
    )
    (part,) = answer(fetched, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    assert (part.vector, part.uncovered) == (vector(x=10), with_gc_horizon(ALL, x=20))
    third = new_store(bootstrapped=False)
    result = apply(third, SnapshotBatch(part, part.vector))
    assert (result.vector, result.uncovered) == (vector(x=10), vector(x=20))
    assert give(third, 10, 20, purge_of(ALL, FLOOR)).uncovered == EMPTY_VECTOR


def test_node_with_too_many_issuers_of_uncovered_rows_serves_no_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(serving, "UNCOVERED_ISSUERS_MAX", 1)
    store = filled(new_store())
    with store.write() as txn:
        txn.set_uncovered(vector(x=10, y=5))
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    assert part.uncovered == vector(y=5), "x is covered already"
    with store.write() as txn:
        txn.set_uncovered(vector(y=5, z=5))
    assert answer(store, SnapshotRequest(1, None)) == []


# --- how a log with Purges is served


def test_pull_returns_purges_at_their_positions() -> None:
    store = filled(new_store())
    first, second = purge_of(below(5), FLOOR), purge_of(below(7), FLOOR, base=below(5))
    give(store, 10, 20, first)
    give(store, 20, 22, second)
    apply(store, FrameBatch(frame(value_row(23), value_row(24), after=22, first=23)))
    *frames, end = pull(store, 8)
    assert all(isinstance(one, Frame) for one in frames)
    told = [
        (one.after, one.upto, one.purge, len(one.rows)) for one in frames if isinstance(one, Frame)
    ]
    assert told == [(8, 10, None, 2), (10, 20, first, 0), (20, 22, second, 0), (22, 24, None, 2)]
    assert end == PullEnd(issuer_of("x"), Stamp(24), trimmed=False)
    follower = filled(new_store())
    for one in frames:
        assert isinstance(one, Frame)
        assert not apply(follower, FrameBatch(one)).obstacle
    assert all_rows(follower) == all_rows(store)


def test_positions_below_the_gc_horizon_are_not_served() -> None:
    """A Purge has removed the rows of some of these positions."""
    store = filled(new_store())
    give(store, 10, 20, purge_of(below(7), FLOOR))
    assert pull(store, 3) == [PullEnd(issuer_of("x"), Stamp(3), trimmed=True)]
    assert isinstance(pull(store, 6)[0], Frame)


def test_frame_ends_before_a_position_whose_row_was_removed() -> None:
    """An abandoned snapshot has removed the row before the Purge of the row arrived here."""
    store = filled(new_store())
    peers = with_gc_horizon(ALL, x=20)
    apply(store, SnapshotBatch(part_of(peers, to=b"key3"), None))
    *frames, end = pull(store, 0)
    assert frames == []
    assert end == PullEnd(issuer_of("x"), Stamp(0), trimmed=True)
    *frames, end = pull(store, 3)
    assert [one.upto for one in frames if isinstance(one, Frame)] == [9], (
        "the row of position 10 is removed too"
    )
    assert end == PullEnd(issuer_of("x"), Stamp(9), trimmed=True)


def test_answer_with_many_purges_has_a_size_limit() -> None:
    store = filled(new_store())
    for number in range(8):
        give(
            store,
            10 + number,
            11 + number,
            purge_of(below(3 + number), FLOOR, base=below(2 + number) if number else VERSION_ZERO),
        )
    *frames, end = pull(store, 10, bytes_max=300)
    assert len(frames) == 3, "a Purge has about a hundred bytes"
    assert end == PullEnd(issuer_of("x"), Stamp(13), trimmed=False)


def test_snapshot_also_copies_the_gc_horizon() -> None:
    store = filled(new_store())
    give(store, 10, 20, purge_of(ALL, FLOOR))
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    empty = new_store(bootstrapped=False)
    result = apply(empty, SnapshotBatch(part, part.vector))
    assert result.vector == with_gc_horizon(ALL, x=20)
    assert result.state_hash == recounted_hash(store)
    assert result.log_start == result.vector
