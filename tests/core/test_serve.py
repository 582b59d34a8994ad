"""Answers to peers: how a node splits a log and the rows of its store into messages."""

from __future__ import annotations

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import (
    ChunkPull,
    Frame,
    Message,
    Pull,
    PullEnd,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.transaction.batches import FrameBatch, SnapshotBatch
from kvp2p.core.transaction.serve import next_snapshot_request, split_frame
from kvp2p.ids import SYSTEM_NAMESPACE, NamespaceId, Stamp
from kvp2p.limits import FRAME_BYTES_MAX, FRAME_POSITIONS_MAX, PULL_BYTES_MAX
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    SPACE,
    all_rows,
    answer,
    apply,
    frame_of,
    issuer_of,
    new_store,
    tombstone_row,
    value_row,
    vector,
    version,
)

X = issuer_of("x")
BIG = 100 * 1024


def pull(
    store: MemoryStore, after: int = 0, bytes_max: int = PULL_BYTES_MAX
) -> tuple[list[Frame], PullEnd]:
    *frames, end = answer(store, Pull(1, X, Stamp(after), bytes_max))
    assert isinstance(end, PullEnd)
    return [frame for frame in frames if isinstance(frame, Frame)], end


def snapshot(store: MemoryStore) -> list[SnapshotPart]:
    parts: list[SnapshotPart] = []
    while not parts or parts[-1].upto is not None:
        (part,) = answer(store, SnapshotRequest(1, parts[-1].upto if parts else None))
        assert isinstance(part, SnapshotPart)
        parts.append(part)
    return parts


def big_store(count: int) -> MemoryStore:
    store = new_store()
    for stamp in range(1, count + 1):
        row = value_row(stamp, bytes(BIG))
        positions = ((Stamp(stamp), 0),)
        apply(
            store,
            FrameBatch(
                Frame(
                    1,
                    X,
                    Stamp(stamp - 1),
                    Stamp(stamp),
                    positions,
                    ((SYSTEM_NAMESPACE, b"%d" % stamp, row),),
                )
            ),
        )
    return store


def damage(store: MemoryStore, key: bytes) -> None:
    with store.write() as txn:
        row = txn.row(SYSTEM_NAMESPACE, key)
        assert row is not None
        txn.put_row(SYSTEM_NAMESPACE, key, row[:-1] + b"!")


def test_pull_returns_consecutive_frames() -> None:
    frames, end = pull(big_store(5))
    assert [(frame.after, frame.upto) for frame in frames] == [(0, 2), (2, 4), (4, 5)]
    assert end == PullEnd(X, Stamp(5), trimmed=False)
    follower = new_store()
    for frame in frames:
        apply(follower, FrameBatch(frame))
    assert len(all_rows(follower)) == 5


def test_pull_ends_at_the_requested_size() -> None:
    frames, end = pull(big_store(5), after=1, bytes_max=1)
    assert [(frame.after, frame.upto) for frame in frames] == [(1, 3)]
    assert end == PullEnd(X, Stamp(3), trimmed=False)


def test_pull_behind_the_end_of_a_log_returns_no_frame() -> None:
    assert pull(big_store(1), after=1) == ([], PullEnd(X, Stamp(1), trimmed=False))


def test_frame_has_each_row_once_and_a_limited_number_of_positions() -> None:
    count = FRAME_POSITIONS_MAX + 1
    positions = tuple((Stamp(stamp), 0) for stamp in range(1, count + 1))
    frame = Frame(
        1, X, Stamp(0), Stamp(count), positions, ((SYSTEM_NAMESPACE, b"k", value_row(count)),)
    )
    first, second = split_frame(frame)
    assert (len(first.positions), len(first.rows)) == (FRAME_POSITIONS_MAX, 1)
    assert (second.after, second.upto, len(second.rows)) == (FRAME_POSITIONS_MAX, count, 1)


def test_pull_below_the_log_start_returns_trimmed() -> None:
    store = new_store(bootstrapped=False)
    assert pull(store)[1].trimmed, "a replica that is not bootstrapped does not serve its log"
    row = (SYSTEM_NAMESPACE, b"k", value_row(5))
    apply(store, SnapshotBatch(SnapshotPart(1, None, None, (row,), vector(x=5)), vector(x=5)))
    assert pull(store, after=4) == ([], PullEnd(X, Stamp(4), trimmed=True))
    assert pull(store, after=5) == ([], PullEnd(X, Stamp(5), trimmed=False))


def test_frame_ends_before_a_missing_or_damaged_row() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2, 3)))
    damage(store, b"key2")
    frames, end = pull(store)
    assert [frame.upto for frame in frames] == [1]
    assert end == PullEnd(X, Stamp(1), trimmed=True)
    with store.write() as txn:
        txn.delete_row(SYSTEM_NAMESPACE, b"key2")
    assert pull(store)[1] == PullEnd(X, Stamp(1), trimmed=True)


def test_peers_get_the_tombstone_instead_of_a_deleted_namespace() -> None:
    store = new_store()
    namespace_row = (SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE), tombstone_row(3))
    rows = ((SPACE, b"a", value_row(1)), (SPACE, b"b", value_row(2)), namespace_row)
    positions = ((Stamp(1), 0), (Stamp(2), 1), (Stamp(3), 2))
    apply(store, FrameBatch(Frame(1, X, Stamp(0), Stamp(3), positions, rows)))
    ((frame,), _) = pull(store)
    assert frame.rows == (namespace_row,)
    assert frame.positions == ((1, 0), (2, 0), (3, 0))
    (part,) = snapshot(store)
    assert part.rows == (namespace_row,)


def test_snapshot_returns_every_row_once_in_order() -> None:
    store = big_store(5)
    parts = snapshot(store)
    assert [len(part.rows) for part in parts] == [2, 2, 1]
    assert [row for part in parts for row in part.rows] == all_rows(store)
    assert all(part.vector == vector(x=5) for part in parts)


def test_number_of_rows_in_a_part_of_a_snapshot_is_limited() -> None:
    """A part has a limit only for its bytes. This also limits its rows, because even the smallest
    row takes more than 80 bytes.
    """
    store = new_store()
    with store.write() as txn:
        for n in range(FRAME_POSITIONS_MAX):
            txn.put_row(
                NamespaceId(b"N" * 16), b"%d" % n, encode_row(Kind.VALUE, b"", None, 0, version(1))
            )
    parts = snapshot(store)
    assert sum(len(part.rows) for part in parts) == FRAME_POSITIONS_MAX
    assert all(sum(len(row) for _, _, row in part.rows) <= FRAME_BYTES_MAX for part in parts)
    assert len(parts) == 2


def test_snapshot_of_an_empty_store_is_one_empty_part() -> None:
    assert [part.rows for part in snapshot(new_store())] == [()]


def test_snapshot_ends_before_a_damaged_row() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2, 3)))
    damage(store, b"key2")
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    assert part.upto == (SYSTEM_NAMESPACE, b"key1")
    assert answer(store, SnapshotRequest(1, part.upto)) == []


def test_request_for_several_parts_goes_on_after_each_part() -> None:
    store = big_store(5)
    whole = snapshot(store)
    request: Pull | SnapshotRequest | ChunkPull | None = SnapshotRequest(1, None, 2)
    parts: list[Message] = []
    while request is not None:
        messages = answer(store, request)
        parts += messages
        request = next_snapshot_request(request, messages)
    assert parts == whole[:2]
    assert next_snapshot_request(SnapshotRequest(1, None, 8), whole[-1:]) is None, (
        "it was the last part"
    )
    assert next_snapshot_request(SnapshotRequest(1, None, 8), []) is None, (
        "the request was not answered"
    )
    assert next_snapshot_request(Pull(1, X, Stamp(0), 1), whole) is None
