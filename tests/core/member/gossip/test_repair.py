"""Repair: a damaged store becomes equal to those of the majority, and no other store changes."""

from collections.abc import Callable

import pytest
from msgspec import structs

from kvp2p.core.data.messages import (
    ChunkPart,
    Digest,
    Lane,
    LaneFragment,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import Delete, Ending, Put
from kvp2p.core.data.row import Kind, chunk_id, encode_row, row_version
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, NodeId
from kvp2p.core.member.gossip.repair import ROUND_MS, RepairState
from kvp2p.core.member.gossip.state_hashes import STATE_HASHES_MAX
from kvp2p.core.state import key_range_hashes, repair_rows
from kvp2p.core.state.batches import HashBatch, RecountBatch, RepairBatch
from kvp2p.core.state.store_port import NamespaceTotals, Usage
from kvp2p.store.checks.salvage import rebuild
from kvp2p.store.tables import layout
from tests.core.harness import (
    ACCOUNT,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    all_rows,
    apply,
    chunks_in,
    chunks_of_value,
    digest_of,
    log_entry,
    put,
    shown_value,
    value_at,
    value_row,
    version,
)
from tests.core.member.gossip.repairs import LARGE, REPAIR_MS, assert_repaired, filled, scrub

Change = Callable[[bytes], bytes | None]
KEYS = (b"plain", b"deleted", b"expiring", b"large")


def flip(at: int, bits: int = 1) -> Change:
    def change(row: bytes) -> bytes:
        changed = bytearray(row)
        changed[at] ^= bits
        return bytes(changed)

    return change


CHANGES: dict[str, Change] = {
    "last byte": flip(-1),
    "kind": flip(0),
    "expiry": flip(11),
    "checksum": flip(40),
    "greater version": flip(13),
    "lower version": flip(15),
    "missing": lambda _: None,
    "truncated": lambda row: row[:9],
    "empty": lambda _: b"",
}


def damage(node: Node, key: bytes, change: Change, namespace: NamespaceId = SPACE) -> None:
    """Change a row as a disk would: indexes and totals stay as they are."""
    with node.store.write() as txn:
        row = change(txn.row(namespace, key) or b"")
        if row is None:
            txn.tables.delete(layout.ROWS, namespace + key)
        else:
            txn.tables.put(layout.ROWS, namespace + key, row)


def diverge(node: Node, key: bytes, change: Change) -> None:
    """Change a row and the totals, as a bug would. Only the state hash shows that."""
    damage(node, key, change)
    batch: RecountBatch | None = RecountBatch()
    while isinstance(batch, RecountBatch):
        rest = apply(node.store, batch).rest
        batch = rest if isinstance(rest, RecountBatch) else None
    node.cluster.crash(node)
    node.cluster.restart(node)


def salvage(node: Node) -> None:
    """Restart a node as after a report of damage. It loses the rows with wrong checksums."""
    node.cluster.crash(node)
    with node.store.write() as txn:
        rebuild(txn, [], txn.disk)
    node.cluster.restart(node)


def repair(node: Node) -> None:
    """Do what `kvp2p scrub` does, and wait."""
    if "row" in scrub(node):
        salvage(node)
    assert node.replies[node.repair()].ending is Ending.ACKED
    assert node.machine.repair.state is RepairState.RUNNING
    node.cluster.pass_ms(REPAIR_MS)


@pytest.fixture
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair_rows, "RECOUNT_ROWS_MAX", 1)
    monkeypatch.setattr(repair_rows, "SNAPSHOT_ROWS_COMPARED_MAX", 3)
    monkeypatch.setattr(key_range_hashes, "RUN_ROWS_MAX", 2)
    monkeypatch.setattr(key_range_hashes, "RUNS_MAX", 2)


# --- kinds of damage


@pytest.mark.long
@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize("change", CHANGES)
def test_damaged_row_is_repaired_after_a_scrub(key: bytes, change: str) -> None:
    a, b, _ = filled()
    before = all_rows(b.store)
    damage(b, key, CHANGES[change])
    repair(b)
    assert_repaired(b)
    assert (all_rows(b.store), b.machine.repair.replaced_rows) == (before, 1)
    assert (shown_value(b.store, b"large"), chunks_in(b.store)) == (LARGE, chunks_in(a.store))


@pytest.mark.long
@pytest.mark.usefixtures("_small_slices")
@pytest.mark.parametrize("damaged", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("key", [*KEYS, b"extra"])
@pytest.mark.parametrize("newer", [0, 1, 1 << 60])
def test_row_that_only_the_state_hash_shows_is_repaired_without_a_command(
    damaged: int, key: bytes, newer: int
) -> None:
    nodes = filled()
    before = all_rows(nodes[0].store)

    def change(row: bytes) -> bytes:
        number = int.from_bytes(row_version(row or before[-1][2]), "big") + (newer << 64)
        return encode_row(
            Kind.VALUE, b"wrong", None, 0, row_version(bytes(12) + number.to_bytes(20))
        )

    diverge(nodes[damaged], key, change)
    nodes[0].cluster.pass_ms(SETTINGS.digest_idle_ms + REPAIR_MS)
    assert_repaired(nodes[damaged])
    assert [row for row in all_rows(nodes[damaged].store) if row[0] == SPACE] == before[-12:]


@pytest.mark.parametrize("change", ["missing", "greater version"])
def test_namespace_keeps_its_rows_when_its_own_row_is_repaired(change: str) -> None:
    _, b, _ = filled()
    damage(b, namespace_key(SPACE), CHANGES[change], SYSTEM_NAMESPACE)
    repair(b)
    assert_repaired(b)
    assert b.machine.repair.replaced_rows == 1


def test_namespace_that_only_a_damaged_node_has_is_swept() -> None:
    _, b, _ = filled()
    other = NamespaceId(b"T" * 16)
    damage(b, namespace_key(other), lambda _: value_row(1), SYSTEM_NAMESPACE)
    damage(b, b"key", lambda _: value_row(1), other)
    repair(b)
    assert_repaired(b)
    assert value_at(b.store, b"key", other) is None


def test_row_whose_key_has_changed_gets_its_chunks_back() -> None:
    a, b, _ = filled()
    with b.store.read() as txn:
        row = txn.row(SPACE, b"large")
    damage(b, b"large", lambda _: None)
    damage(b, b"larve", lambda _: row)
    repair(b)
    assert_repaired(b)
    assert (shown_value(b.store, b"large"), chunks_in(b.store)) == (LARGE, chunks_in(a.store))


@pytest.mark.long
@pytest.mark.parametrize("content", [b"wrong", None])
def test_damaged_chunk_is_pulled_again_and_its_key_never_looks_absent(
    content: bytes | None,
) -> None:
    _, b, _ = filled()
    place = chunk_id(chunks_of_value(LARGE)[1]) + layout.CONTENT_MARK
    with b.store.write() as txn:
        txn.tables.delete(layout.CHUNKS, place)
        txn.tables.put_many(layout.CHUNKS, [(place, content)] if content else [])
    b.cluster.lost = (ChunkPart,)
    repair(b)
    b.cluster.pass_ms(600_000)
    assert shown_value(b.store, b"large") not in (None, LARGE)
    assert b.machine.repair.state is RepairState.WAITING
    b.cluster.lost = ()
    b.cluster.isolate(b)
    b.cluster.heal()
    b.cluster.pass_ms(SETTINGS.pull_timeout_ms + REPAIR_MS)
    assert_repaired(b)
    assert shown_value(b.store, b"large") == LARGE


def test_lost_chunk_counts_while_readers_see_its_value_in_place_of_a_pending_one() -> None:
    a, b = filled("ab")
    b.cluster.lost = (ChunkPart,)
    a.write_large(b"large", b"another value".ljust(len(LARGE), b"!"))
    b.cluster.pass_ms(SETTINGS.digest_idle_ms)
    lost = chunk_id(chunks_of_value(LARGE)[1])
    with b.store.write() as txn:
        assert any(txn.pending_rows())
        txn.tables.delete(layout.CHUNKS, lost + layout.CONTENT_MARK)
    repair(b)
    assert list(b.machine.repair.chunks.damaged) == [lost]


def test_repair_ends_soon_if_the_value_with_the_lost_chunk_is_overwritten() -> None:
    a, b, _ = filled()
    with b.store.write() as txn:
        txn.tables.delete(layout.CHUNKS, chunk_id(chunks_of_value(LARGE)[1]) + layout.CONTENT_MARK)
    b.cluster.lost = (ChunkPart,)
    repair(b)
    a.commit(put(b"large", namespace=SPACE))
    b.cluster.pass_ms(30_000)
    assert b.machine.repair.state is RepairState.NONE


@pytest.mark.usefixtures("_small_slices")
def test_wrong_totals_usage_and_indexes_are_repaired_without_a_request_for_rows() -> None:
    a, b = filled("ab")
    with b.store.write() as txn:
        for namespace in (SPACE, NamespaceId(b"T" * 16)):
            txn.set_totals(namespace, NamespaceTotals(1, 2, 3))
        txn.set_usage(ACCOUNT, Usage(keys=99))
        for table in (layout.EXPIRY, layout.TOMBSTONES):
            txn.tables.delete_many(table, [place for place, _ in txn.tables.scan(table)])
            txn.tables.put(table, b"\x01" * 24, SPACE + b"plain")
    a.commit(put(b"any"))
    a.cluster.pass_ms(SETTINGS.digest_idle_ms + REPAIR_MS)
    assert_repaired(b)
    assert a.sent_to("b", SnapshotRequest) == b.sent_to("a", SnapshotRequest) == []


def test_purge_of_missing_rows_ends_in_a_repair() -> None:
    a, _, _ = filled()
    a.commit(Put(SPACE, b"expiring", b"value", expires_in=60))
    for key in (b"deleted", b"expiring"):
        damage(a, key, lambda _: None)
    a.cluster.mono_ns += 2 * SETTINGS.purge_after_ms * 1_000_000
    a.cluster.pass_ms(2 * SETTINGS.purge_interval_ms + REPAIR_MS)
    assert_repaired(a)


# --- choosing the source of a repair


@pytest.mark.long
def test_two_nodes_with_different_hashes_keep_their_rows_and_report_it() -> None:
    a, b = filled("ab")
    diverge(b, b"plain", lambda _: None)
    before = all_rows(a.store), all_rows(b.store)
    a.cluster.pass_ms(600_000)
    assert (all_rows(a.store), all_rows(b.store)) == before
    for node in (a, b):
        assert node.machine.repair.state is RepairState.WAITING
        assert node.machine.readiness.is_diverged


def test_without_a_majority_only_lost_rows_are_replaced() -> None:
    a, b = filled("ab")
    diverge(a, b"key1", lambda _: None)
    damage(b, b"key2", lambda _: None)
    damage(b, b"plain", CHANGES["last byte"])
    repair(b)
    found = [value_at(b.store, key, SPACE) for key in (b"plain", b"key1", b"key2")]
    assert found == [b"value", b"value", None]
    assert b.machine.repair.state is not RepairState.NONE


@pytest.mark.long
def test_members_without_a_link_count_against_a_majority() -> None:
    a, b, c, d, e = filled("abcde")
    for node in (d, e):
        diverge(node, b"plain", lambda _: None)
    for node in (b, c):
        a.cluster.crash(node)
    a.cluster.pass_ms(10 * REPAIR_MS)
    assert [value_at(node.store, b"plain", SPACE) for node in (a, d, e)] == [b"value", None, None]
    for node in (b, c):
        a.cluster.restart(node)
    a.cluster.pass_ms(3 * REPAIR_MS)
    assert_repaired(d, e)


@pytest.mark.parametrize("source", [0, 2])
def test_node_tries_another_source_if_one_has_unknown_damage(source: int) -> None:
    nodes = filled()
    before = all_rows(nodes[1].store)
    damage(nodes[source], b"key1", CHANGES["missing"])
    damage(nodes[1], b"plain", CHANGES["missing"])
    repair(nodes[1])
    nodes[1].cluster.pass_ms(SETTINGS.snapshot_timeout_ms + REPAIR_MS)
    assert (all_rows(nodes[1].store), nodes[1].machine.repair.state) == (before, RepairState.NONE)


def test_source_is_kept_while_its_part_is_arriving() -> None:
    _, b, _ = filled()
    damage(b, b"plain", CHANGES["missing"])
    b.cluster.lost = (SnapshotPart,)
    repair(b)
    (source,) = (name for name in "ac" if b.sent_to(name, SnapshotRequest))
    for _ in range(6):
        b.receive(source, LaneFragment(Lane.DATA, False, b"some bytes"))
        b.cluster.pass_ms(SETTINGS.snapshot_timeout_ms // 2)
    assert sum(len(b.sent_to(name, SnapshotRequest)) for name in "ac") == 1


def test_only_member_refuses_a_repair() -> None:
    a = Cluster().add("a", leads=True)
    assert "no other member" in a.replies[a.repair()].message
    assert a.machine.repair.state is RepairState.NONE


# --- while other things happen


@pytest.mark.long
@pytest.mark.usefixtures("_small_slices")
@pytest.mark.parametrize("damaged", [0, 1], ids=["leader", "follower"])
def test_writes_go_on_between_all_transactions_of_a_repair(damaged: int) -> None:
    nodes = filled()
    a, node = nodes[0], nodes[damaged]
    damage(node, b"key1", CHANGES["greater version"])
    damage(node, b"plain", CHANGES["missing"])
    node.hold_disk()
    node.repair()
    writes = []
    for number in range(150):
        key = b"key%d" % (number % 11)
        writes.append(
            a.write(put(key, b"%d" % number, SPACE) if number % 3 else Delete(SPACE, key))
        )
        a.cluster.pass_ms(40)
        for _ in range(len(node.disk)):
            node.finish()
        a.cluster.settle()
    assert value_at(node.store, b"plain", SPACE) == b"value", "the repair did not wait for a pause"
    node.release_disk()
    a.cluster.pass_ms(2 * REPAIR_MS)
    assert {a.replies[write].ending for write in writes} == {Ending.ACKED}
    assert_repaired(node)


def at_batch(kind: type) -> tuple[Node, Node, Node]:
    """Damage b, and hold its disk at the first batch of a kind."""
    a, b, c = filled()
    damage(b, b"plain", CHANGES["missing"])
    b.hold_disk()
    b.repair()
    while not (b.disk and isinstance(b.disk[0].batch, kind)):
        b.finish() if b.disk else a.cluster.pass_ms(10)
    return a, b, c


@pytest.mark.long
@pytest.mark.parametrize("kind", [RecountBatch, HashBatch, RepairBatch])
@pytest.mark.parametrize("trouble", ["full disk", "lost links", "lost request", "command"])
def test_repair_goes_on_after_trouble(kind: type, trouble: str) -> None:
    a, b, _ = at_batch(kind)
    if trouble == "full disk":
        b.fail()
    elif trouble == "lost links":
        a.cluster.isolate(b)
    elif trouble == "command":
        b.repair()
    a.cluster.lost = (SnapshotRequest,)
    b.release_disk()
    if trouble == "lost request":
        a.cluster.isolate(b)
    a.cluster.lost = ()
    a.cluster.heal()
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms + 2 * REPAIR_MS)
    assert_repaired(b)


@pytest.mark.usefixtures("_small_slices")
def test_node_that_stops_during_a_recount_begins_it_again() -> None:
    a, b, _ = at_batch(RecountBatch)
    b.finish()
    a.cluster.crash(b)
    b.is_disk_held = False
    a.cluster.restart(b)
    a.cluster.pass_ms(REPAIR_MS)
    assert_repaired(b)


@pytest.mark.parametrize("change", ["last byte", "missing"])
def test_node_remembers_damage_that_it_could_not_repair_before_a_restart(change: str) -> None:
    a, b, _ = filled()
    damage(b, b"plain", CHANGES[change])
    a.cluster.lost = (SnapshotRequest,)
    repair(b)
    a.cluster.lost = ()
    a.cluster.crash(b)
    a.cluster.restart(b)
    a.cluster.pass_ms(SETTINGS.digest_idle_ms + REPAIR_MS)
    assert_repaired(b)


def test_copy_that_finds_no_difference_is_followed_by_another_recount() -> None:
    a, b, _ = at_batch(HashBatch)
    with a.store.read() as txn:
        row = txn.row(SPACE, b"plain")
    damage(b, b"plain", lambda _: row)  # the disk returns the row again
    b.release_disk()
    a.cluster.pass_ms(REPAIR_MS)
    assert_repaired(b)
    assert b.machine.repair.replaced_rows == 0


def test_recount_reads_a_limited_number_of_bytes_in_one_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repair_rows, "RECOUNT_BYTES_MAX", 100)
    rest = apply(filled()[0].store, RecountBatch(namespace=SPACE)).rest
    assert isinstance(rest, RecountBatch)
    assert rest.after == b"expiring"


def asked() -> tuple[Node, SnapshotPart]:
    """Return an outvoted node that has asked z for rows, and an answer without rows."""
    a = Cluster().add("a", knows="z")
    a.connect_peer("z", digest_of())
    a.receive("z", log_entry(0, 1))
    a.connect_peer("y", digest_of())
    a.repair()
    while not a.sent_to("z", SnapshotRequest):
        for name in "yz":
            a.receive(name, digest_of(1, state_hash=5))
        a.cluster.pass_ms(100)
    return a, SnapshotPart(a.sent_to("z", SnapshotRequest)[0].snapshot, None, None, (), version(1))


@pytest.mark.long
@pytest.mark.parametrize("lost_ms", [3 * ROUND_MS, 100 * ROUND_MS])
def test_repair_waits_a_while_for_the_hash_of_its_upstream(
    lost_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b, *_ = filled("abcde")
    on_digest, cluster = b.machine.repair.hashes.on_digest, a.cluster
    ends_ns = cluster.mono_ns + lost_ms * 1_000_000

    def late_from_leader(peer: NodeId, digest: Digest) -> None:
        if peer != b.machine.shared.upstream or cluster.mono_ns >= ends_ns:
            on_digest(peer, digest)

    monkeypatch.setattr(b.machine.repair.hashes, "on_digest", late_from_leader)
    damage(b, b"plain", CHANGES["missing"])
    b.repair()
    cluster.pass_ms(2 * REPAIR_MS)
    assert_repaired(b)
    assert bool(b.sent_to("a", SnapshotRequest)) == (lost_ms < REPAIR_MS)


def test_part_that_is_ahead_waits_for_the_log() -> None:
    a, part = asked()
    a.receive("z", structs.replace(part, position=version(2)))
    a.receive("z", part)
    assert a.machine.repair.replaced_rows == 0, "only the first answer counts"
    a.receive("z", log_entry(1, 2))
    assert (a.machine.repair.replaced_rows, all_rows(a.store)) == (2, [])


@pytest.mark.parametrize("reason", ["snapshot", "uncovered sender", "other number"])
def test_part_changes_nothing_if_it_may_be_wrong(reason: str) -> None:
    a, part = asked()
    if reason == "snapshot":
        a.connect_peer("x", digest_of(9, log_start=version(9)))
    elif reason == "uncovered sender":
        part = structs.replace(part, uncovered=version(2))
    else:
        part = structs.replace(part, snapshot=1)
    a.receive("z", part)
    assert a.machine.repair.replaced_rows == 0


# --- comparing hashes


def test_hashes_are_compared_although_no_digest_has_the_position_of_the_store() -> None:
    a = Cluster().add("a", knows="xyz")
    a.connect_peer("x", digest_of(2, state_hash=5))
    a.receive("x", digest_of(9))
    a.receive("x", log_entry(0, 1))
    first = a.machine.shared.store.state_hash
    a.receive("x", log_entry(1, 2))
    offset = 5 - a.machine.shared.store.state_hash
    assert a.notices.count("diverged") == 1
    for name in "xyz":
        a.disconnect_peer(name)
        a.connect_peer(name, digest_of(1, state_hash=(first + offset) % 2**128))
    assert a.machine.repair.hashes.majority() == offset % 2**128


@pytest.mark.long
def test_digest_that_is_older_than_the_remembered_hashes_is_not_compared() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", Digest())
    for stamp in range(STATE_HASHES_MAX + 1):
        a.receive("z", log_entry(stamp, stamp + 1))
    a.receive("z", digest_of(1, state_hash=5))
    assert not a.machine.readiness.is_diverged
    a.receive("z", digest_of(2, state_hash=5))
    assert a.machine.readiness.is_diverged
