"""Which member uploads, when, and what happens if the bucket or a member fails."""

import pytest
from msgspec import structs

from kvp2p.core.archive.objects import SnapshotManifest
from kvp2p.core.archive.uploader import (
    ARCHIVE_GAPS_MAX,
    BucketAction,
    DeleteObjects,
    ListFolder,
    PutObject,
    UploaderSettings,
    settings_for_retention,
)
from kvp2p.core.data.archive_row import ARCHIVE_KEY, archive_put
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.row import chunk_id, row_version
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.errors import ArchiveError
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId, EpochId, version_ms
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW
from kvp2p.core.state.batches import ForkBatch
from kvp2p.core.state.store_port import RECOUNT_DUE
from tests.core.archive.world import HOUR_S, World, started
from tests.core.harness import apply


def is_put(_name: str, action: BucketAction) -> bool:
    return isinstance(action, PutObject)


def never(_name: str, _action: BucketAction) -> bool:
    return False


def test_new_archive_begins_with_a_snapshot_by_the_leader() -> None:
    world = World("abc")
    world.log.put(b"k")
    assert world.waiting_since_ms
    assert world.settle() < 2
    assert world.uploader == "a"
    assert world.restored() == world.rows()
    assert isinstance(world.sent[-1], PutObject)
    assert isinstance(world.sent[-1].content, SnapshotManifest), "the manifest comes last"


def test_idle_cluster_uploads_nothing_and_writes_nothing() -> None:
    world = started("abc")
    before = (len(world.sent), world.log.position)
    world.run(600, tick_ms=1_000)
    assert (len(world.sent), world.log.position) == before


def test_steady_writes_are_uploaded_once_a_second_and_within_two() -> None:
    world = started("ab")
    before = len(world.sent)
    for number in range(100):
        world.log.put(b"%d" % number)
        world.run(0.1)
        assert world.log.clock_ms - (world.waiting_since_ms or world.log.clock_ms) < 2_000
    assert len(world.sent) - before == 10
    world.settle()
    world.deliver()
    for store in world.stores.values():
        with store.read() as txn:
            kept = {key for entry in txn.backlog(txn.log_start) for _, key, _ in entry.rows}
        assert kept == {ARCHIVE_KEY}, "each member drops what is uploaded"


def test_stopping_member_uploads_without_waiting_for_the_next_second() -> None:
    world = started()
    world.log.put(b"first")
    world.run(0.3)
    world.log.put(b"last")
    world.is_stopping = True
    world.run(0.2)
    assert world.restored() == world.rows()


def test_stopping_member_uploads_what_the_stopped_uploader_has_left() -> None:
    world = started("abc")
    world.down = {"a"}
    world.log.put(b"k")
    world.run(3)
    world.is_stopping = True
    world.run(0.2)
    assert world.restored() == world.rows()


def test_large_backlog_is_uploaded_in_segments_without_pauses() -> None:
    world = started(object_bytes=1_000)
    for number in range(8):
        world.log.put(b"%d" % number, bytes(1_000))
    assert world.settle() < 1.5
    assert world.restored() == world.rows()


def test_failed_put_is_repeated_under_a_new_name_and_shown_until_it_succeeds() -> None:
    world = started()
    world.fails = is_put
    written_ms = version_ms(world.log.put(b"k"))
    world.run(40)
    assert world.progress.problem == "a: it fails"
    assert world.uploader == "a", "the only member does not resign"
    assert world.waiting_since_ms == written_ms
    world.fails = never
    assert world.settle() <= 5
    assert world.progress.problem == ""
    names = [action.name for action in world.sent if isinstance(action, PutObject)]
    assert len(names) == len(set(names)) < 25


def test_problem_of_a_list_ends_when_an_idle_bucket_answers_again() -> None:
    world = started(check_ms=5_000)
    world.fails = lambda _name, action: isinstance(action, ListFolder)
    world.until(lambda: world.progress.problem)
    world.fails = never
    world.until(lambda: not world.progress.problem)


def test_another_member_takes_over_from_a_lost_one_without_a_gap() -> None:
    world = started("abc")
    world.down = {"a"}
    times = []
    for value in (b"one" * 100, b"two" * 100):
        world.put_large(b"k", value)
        times.append((world.log.clock_ms, world.rows()))
        world.run(0.1)
    assert 4 < world.settle() < 7
    assert world.uploader in "bc"
    assert (world.progress.gaps, len(world.objects("snapshots"))) == ((), 1)
    assert all(world.restored(at_ms) == rows for at_ms, rows in times)


def test_uploader_keeps_its_role_while_a_put_is_slow() -> None:
    world = started("abc")
    world.hangs = is_put
    world.log.put(b"k")
    world.run(20)
    assert world.uploader == "a"
    assert world.notices.count("archive_upload_began") == 1


def test_role_passes_on_until_a_member_reaches_the_bucket() -> None:
    world = started("abc", resign_ms=3_000)
    world.fails = lambda name, _action: name != "c"
    world.log.put(b"k")
    world.settle()
    assert (world.uploader, world.progress.problem) == ("c", "")


def test_member_without_a_leader_uploads_what_the_lost_uploader_has_left() -> None:
    world = started("ab")
    world.log.put(b"k")
    world.down, world.has_leader = {"a"}, False
    world.run(8)
    assert world.restored() == world.rows()
    sent = len(world.sent)
    world.run(20)
    assert len(world.sent) == sent


def test_uploader_goes_on_while_it_cannot_record_its_progress() -> None:
    world = started()
    world.has_leader = False
    for key in (b"one", b"two"):
        world.log.put(key)
        world.run(1.5)
        assert world.restored() == world.rows()


def test_restarted_uploader_keeps_the_progress_of_a_write_that_was_still_on_its_way() -> None:
    world = World()
    world.until(lambda: world.machines["a"].progress.earliest_ms)
    world.has_leader = False
    late = structs.replace(world.archive, progress=world.machines["a"].progress)
    world.restart("a")
    world.hangs = is_put
    world.run(0.5)
    assert not world.progress.earliest_ms
    with world.log.store.read() as txn:
        version = row_version(txn.row(*ARCHIVE_ROW) or b"")
    world.log.write(archive_put(late, version))
    world.has_leader = True
    world.run(5)
    assert world.progress.earliest_ms == late.progress.earliest_ms


def test_member_that_is_behind_does_not_take_the_role() -> None:
    world = started("ab")
    world.log.put(b"k")
    world.deliver()
    world.behind = {"b"}
    world.run(20)
    assert world.uploader == "a"
    assert len(world.objects("log")) == 2


def test_two_uploaders_at_once_leave_a_log_that_can_be_restored() -> None:
    world = started("ab")
    world.log.put(b"one")
    world.run(0.1)  # the first member has sent a PUT, and stops
    world.down, world.hangs = {"a"}, lambda name, _action: name == "a"
    world.log.put(b"two")
    world.settle()
    world.down, world.hangs = set(), never
    world.log.put(b"three")
    world.settle()
    afters = [segment.after for segment in world.objects("log")]
    assert len(afters) > len(set(afters)), "two segments overlap"
    assert world.restored() == world.rows()


def test_leader_takes_the_role_back_in_an_idle_cluster() -> None:
    world = started("ab", check_ms=20_000)
    world.down = {"a"}
    world.log.put(b"k")
    world.settle()
    world.down = {"b"}
    assert 19 < world.until(lambda: world.uploader == "a") < 22


def overflow(world: World, names: str = "a") -> int:
    """Let members drop a write from their backlogs. Return a time of which it is the last write."""
    for name in names:
        world.stores[name].backlog_bytes_max = 0
    lost = world.log.put(b"dropped", b"%d" % world.log.clock_ms)
    world.deliver()
    for name in names:
        world.stores[name].backlog_bytes_max = 1 << 20
    return version_ms(lost)


def test_member_with_the_whole_backlog_takes_over_from_one_with_a_hole() -> None:
    world = started("ab")
    lost_ms, rows = overflow(world), world.rows()
    world.settle()
    assert (world.uploader, world.progress.gaps) == ("b", ())
    assert world.restored(lost_ms) == rows


def test_backlog_beyond_its_limit_leads_to_a_snapshot_and_a_gap_that_is_shown() -> None:
    world = started("ab")
    before_ms, before = version_ms(world.progress.uploaded), world.rows()
    lost_ms = overflow(world, "ab")
    world.settle()
    ((start_ms, end_ms),) = world.progress.gaps
    assert start_ms == before_ms < lost_ms < end_ms
    assert world.restored(start_ms) == before
    assert world.restored(end_ms) == world.restored() == world.rows()
    with pytest.raises(ArchiveError, match=r"The archive has a gap there.* --at .* or --at "):
        world.restored(lost_ms)


def test_oldest_gaps_are_merged_when_there_are_too_many() -> None:
    world = started(takeover_ms=200)
    lost = []
    for _ in range(ARCHIVE_GAPS_MAX + 2):
        lost.append(overflow(world))
        world.settle()
        world.run(0.2)
    gaps = world.progress.gaps
    assert len(gaps) == ARCHIVE_GAPS_MAX
    assert all(any(start < at_ms < end for start, end in gaps) for at_ms in lost)


def test_snapshot_does_not_make_the_next_one_due() -> None:
    world = started(request_cost_bytes=100_000, replay_bytes_min=1, object_bytes=2_000)
    for number in range(20):  # the uploader records its progress between the parts
        world.log.put(b"%d" % number, bytes(2_000))
    world.run(30)
    before = world.objects("snapshots")
    world.run(10)
    assert world.objects("snapshots") == before


def test_snapshot_is_taken_when_replaying_would_cost_more() -> None:
    world = started(request_cost_bytes=1_000, replay_bytes_min=1)
    world.log.put(b"large", bytes(20_000))
    world.run(5)
    before = len(world.objects("snapshots"))
    for number in range(30):  # each segment costs about 1 600 bytes
        world.log.put(b"k", b"%d" % number)
        world.run(1)
    assert len(world.objects("snapshots")) - before == 2


@pytest.mark.parametrize("fault", ["chunk", "repair"])
def test_snapshot_waits_for_a_damaged_store_and_says_so(fault: str) -> None:
    world = World()
    world.put_large(b"large", b"x" * 100)
    world.log.put(b"small")
    with world.log.store.write() as txn:
        txn.put_chunk(chunk_id(b"x" * 100), b"x" * (100 - (fault == "chunk")))
        txn.set_recount(RECOUNT_DUE if fault == "repair" else None)
    world.run(5)
    assert ("being repaired" if fault == "repair" else "kvp2p scrub") in world.progress.problem
    assert not world.objects("snapshots")
    with world.log.store.write() as txn:
        txn.put_chunk(chunk_id(b"x" * 100), b"x" * 100)
        txn.set_recount(None)
    world.settle()
    assert world.restored() == world.rows()


def test_emptied_bucket_is_noticed_and_filled_again() -> None:
    world = started(check_ms=5_000)
    world.bucket.objects.clear()
    world.until(lambda: "archive_snapshot_missing" in world.notices)
    world.run(3)
    assert world.restored() == world.rows()
    assert world.progress.earliest_ms == version_ms(world.objects("snapshots")[0].position)


@pytest.mark.long
@pytest.mark.parametrize("index", [-3, -1])
def test_lost_segment_leads_to_a_snapshot_and_a_gap_within_a_day(index: int) -> None:
    world = started()
    live_for(world, 2)
    lost = world.objects("log")[index]
    del world.bucket.objects[lost.name]
    world.run(24 * HOUR_S, tick_ms=120_000)
    assert world.restored() == world.rows()
    assert [start_ms for start_ms, _ in world.progress.gaps] == [version_ms(lost.after)]


def test_whole_log_passes_its_daily_check() -> None:
    world = started(replay_bytes_min=300_000)
    live_for(world, 4)
    before = dict(world.bucket.objects)
    world.run(21 * HOUR_S, tick_ms=120_000)
    assert (world.bucket.objects, world.progress.problem) == (before, "")


@pytest.mark.parametrize("lost_terms", [0, 3])
def test_directory_that_was_replaced_by_an_older_copy_is_reported(lost_terms: int) -> None:
    world = started()
    copy, term = world.log.store.copy(), world.log.term
    world.log.term += lost_terms
    world.log.put(b"lost")
    world.run(3)
    world.log.store = world.stores["a"] = copy
    world.log.term = term + 1
    world.restart("a")
    for key in (b"one", b"two"):
        world.run(3)
        world.log.put(key)
    for _ in range(50):
        world.run(HOUR_S / 2, tick_ms=300_000)
        assert "replaced by an older copy" in world.progress.problem


def test_new_epoch_archives_in_a_folder_of_its_own() -> None:
    world = started()
    old = dict(world.bucket.objects)
    apply(world.log.store, ForkBatch(EpochId(b"new!"), DiskId(bytes(8)), world.log.clock_ms))
    world.log.term += 1
    assert world.waiting_since_ms
    world.settle()
    assert world.restored() == world.rows()
    assert {name for name in world.bucket.objects if not name.startswith(world.folder)} == set(old)


def test_stopped_archive_uploads_nothing_and_keeps_no_backlog() -> None:
    world = started()
    world.log.write(Delete(SYSTEM_NAMESPACE, ARCHIVE_KEY))
    sent = len(world.sent)
    world.log.put(b"k")
    world.run(5)
    assert len(world.sent) == sent
    with world.log.store.read() as txn:
        assert txn.backlog_bytes == 0


def test_age_of_a_write_that_the_backlog_lacks_counts_from_the_last_progress() -> None:
    world = started()
    world.down = {"a"}
    lost_ms = overflow(world)
    assert 0 < world.waiting_since_ms <= lost_ms


def test_age_goes_on_rising_when_the_backlog_drops_its_oldest_writes() -> None:
    world = started()
    world.fails = is_put
    first_ms = version_ms(world.log.put(b"first"))
    world.run(30)
    overflow(world)
    world.log.put(b"last")
    assert 0 < world.waiting_since_ms <= first_ms


# --- retention


def live_for(world: World, hours: int) -> list[tuple[int, object]]:
    """Write every half hour. Return the time and the rows after each write."""
    states: list[tuple[int, object]] = []
    for number in range(2 * hours):
        world.put_large(b"k", b"%d" % number * 200)
        states.append((world.log.clock_ms, world.rows()))
        world.run(3)
        world.run(HOUR_S / 2, tick_ms=60_000)
    return states


@pytest.mark.long
def test_retention_keeps_all_that_a_restore_within_it_needs_and_removes_the_rest() -> None:
    world = started(retention_s=2 * HOUR_S, replay_bytes_min=150_000)
    states = live_for(world, 8)
    now_ms, earliest_ms = world.log.clock_ms, world.progress.earliest_ms
    assert now_ms - 5_000 * HOUR_S < earliest_ms <= now_ms - 3_000 * HOUR_S
    for at_ms, rows in states:
        if at_ms >= earliest_ms:
            assert world.restored(at_ms) == rows
    with pytest.raises(
        ArchiveError, match=r"the archive begins later. The nearest times are: --at"
    ):
        world.restored(earliest_ms - 1)
    floor = world.objects("snapshots")[0].after
    assert min(stored.position for stored in world.objects("log") + world.objects("parts")) == floor
    assert world.progress.stored_bytes == sum(map(len, world.bucket.objects.values()))


def test_only_a_retention_of_under_an_hour_shortens_the_times_of_the_uploader() -> None:
    assert settings_for_retention(HOUR_S) == UploaderSettings()
    assert settings_for_retention(720 * HOUR_S) == UploaderSettings()
    assert settings_for_retention(HOUR_S // 4) == UploaderSettings(
        removal_delay_ms=900_000, check_ms=225_000, replay_bytes_min=16 * 1024 * 1024
    )


def test_append_only_archive_keeps_all_states_until_it_may_delete_again() -> None:
    world = started(retention_s=HOUR_S, replay_bytes_min=150_000)

    def change(*, is_append_only: bool) -> None:
        changed = structs.replace(world.archive, is_append_only=is_append_only)
        world.log.write(Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(changed)))

    change(is_append_only=True)
    at_ms, rows = live_for(world, 5)[0]
    assert at_ms < world.progress.earliest_ms
    assert world.restored(at_ms) == rows
    assert (world.bucket.requests["delete"], world.bucket.overwritten) == (0, [])
    change(is_append_only=False)
    world.until(lambda: world.bucket.requests["delete"])


def test_folders_of_other_programs_are_neither_read_nor_emptied() -> None:
    world = started(retention_s=HOUR_S, replay_bytes_min=150_000)
    epoch = world.objects("snapshots")[0].name.partition("/")[0]
    name = f"{'0' * 40}-{'0' * 40}-{'0' * 16}"
    foreign = {f"{epoch}/log/{folder}/{name}": b"" for folder in (".copy", "copy")}
    world.bucket.objects.update(foreign)
    world.restart("a")
    live_for(world, 5)
    assert world.bucket.requests["delete"]
    assert not any("copy" in str(action[0]) for action in world.sent)
    assert world.restored() == world.rows()


def test_idle_cluster_keeps_its_only_snapshot_for_ever() -> None:
    world = started(retention_s=HOUR_S)
    world.run(10 * HOUR_S, tick_ms=300_000)
    assert world.restored() == world.rows()


@pytest.mark.long
@pytest.mark.parametrize("fault", ["no leader", "own clock ahead", "retention raised"])
def test_nothing_is_removed_unless_the_leader_commits_it(fault: str) -> None:
    world = started(retention_s=HOUR_S, replay_bytes_min=1, check_ms=60_000)
    for key in (b"one", b"two"):
        world.log.put(key)
        world.run(3)
    if fault == "own clock ahead":
        world.wall_ahead_ms = 10_000 * HOUR_S
    else:
        world.has_leader = False
        world.run(3 * HOUR_S, tick_ms=60_000)
    if fault == "retention raised":
        raised = structs.replace(world.archive, retention_s=100 * HOUR_S)
        world.log.write(Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(raised)))
        world.has_leader = True
    world.run(600, tick_ms=1_000)
    assert not any(isinstance(action, DeleteObjects) for action in world.sent)
    world.has_leader = True
    world.run(200 * HOUR_S, tick_ms=1_000 * HOUR_S)
    assert len(world.objects("snapshots")) == 1


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
def test_jump_of_all_clocks_removes_nothing(restarts: bool) -> None:
    world = started(retention_s=24 * HOUR_S, replay_bytes_min=1)
    states = live_for(world, 1)
    world.log.clock_ms += 1_000 * 365 * 24 * HOUR_S
    if restarts:
        world.restart("a")
    world.run(1)
    live_for(world, 4)
    assert all(world.restored(at_ms) == rows for at_ms, rows in states)


def test_jump_that_has_not_settled_removes_nothing_after_a_second_start() -> None:
    world = started(retention_s=24 * HOUR_S, replay_bytes_min=1)
    states = live_for(world, 2)
    with world.log.store.write() as txn:
        txn.set_current_at_ms(world.log.clock_ms)
    world.log.clock_ms += 1_000 * 30 * 24 * HOUR_S
    for _ in range(2):
        world.restart("a")
        world.put_large(b"k", b"ahead" * 200)
        world.run(25)
    assert all(world.restored(at_ms) == rows for at_ms, rows in states)


@pytest.mark.long
def test_member_with_a_hole_does_not_take_over_while_the_bucket_fails_for_all() -> None:
    world = started("cab", resign_ms=2_000)  # c leads, so it would be the first to claim
    world.fails = is_put
    lost_ms, rows = overflow(world, "c"), world.rows()
    world.run(200, tick_ms=500)
    world.fails = never
    world.settle()
    assert (world.progress.gaps, world.restored(lost_ms)) == ((), rows)


@pytest.mark.long
def test_uploader_keeps_its_role_and_reports_it_if_only_deletes_fail() -> None:
    world = started("ab", 5, removal_delay_ms=0, check_ms=5_000, replay_bytes_min=200_000)
    world.fails = lambda _, action: isinstance(action, DeleteObjects)
    for number in range(70):
        world.log.put(b"k", b"%d" % number)
        world.run(1, tick_ms=250)
        assert world.uploader == "a"
    assert world.progress.problem


@pytest.mark.parametrize(("name", "uploads"), [("note?", True), ("legal_hold", False)])
def test_uploader_keeps_an_ignorable_field_and_stops_at_a_critical_one(
    name: str, uploads: bool
) -> None:
    world = started()
    later = structs.replace(world.archive, unknown=((name, "1"),))
    world.log.write(Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(later)))
    world.log.put(b"k", b"v")
    world.run(5)
    assert (world.progress != later.progress, world.archive.unknown) == (uploads, later.unknown)
