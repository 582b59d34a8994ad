"""Which objects a sweep removes, and when."""

from collections.abc import Callable

import pytest
from msgspec import structs

from kvp2p.core.archive.uploader import DeleteObjects, ListFolder
from kvp2p.core.bucket.housekeeping import ActionResult
from kvp2p.core.bucket.housekeeping_state import HousekeepingAction, HousekeepingSettings, PutList
from kvp2p.core.data.bucket_row import BUCKET_KEY, bucket_put
from kvp2p.core.data.operations import DeleteNamespace, Ending, Outcome, Put, refused, unknown
from kvp2p.core.errors import BucketError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.state.store_port import RECOUNT_DUE, WriteTransaction
from tests.core.bucket.world import KEEP_S, LARGE, World
from tests.core.harness import SPACE, version

DAY_S = 86_400


def seconds_until_gone(world: World, name: str) -> float:
    return world.until(lambda: name not in world.bucket.objects)


def test_unused_objects_go_after_the_grace_period_and_all_others_stay() -> None:
    world = World(history_ms=20_000, list_ids_max=2, slice_items=2)
    replaced, deleted = world.put_object(b"a"), world.put_object(b"b")
    world.run(10)
    others = [
        f"{world.folder}{folder}/notes" for folder in ("objects", "objects/0000000", "unused")
    ]
    world.bucket.objects.update(dict.fromkeys(others, b""))
    kept, _ = world.put_object(b"a"), world.orphan()
    world.log.delete(b"b")
    world.log.write(DeleteNamespace(SPACE, is_undoable=True))
    world.run(KEEP_S + 20)
    assert {replaced, deleted} < world.bucket.objects.keys()
    assert (world.progress.objects, world.progress.stored_bytes) == (4, 4 * len(LARGE))
    assert (world.progress.unused_objects, world.progress.unused_bytes) == (3, 3 * len(LARGE))
    assert sum(len(action.ids) for action in world.sent if isinstance(action, PutList)) == 3
    world.until(lambda: world.progress.objects == 1 and not world.progress.lists, 30)
    assert world.bucket.objects.keys() == {kept, *others}


def test_folder_of_another_program_is_not_listed() -> None:
    world = World()
    world.bucket.objects[f"{world.folder}objects/notes/note"] = b""
    seconds_until_gone(world, world.orphan())
    assert ListFolder(f"{world.folder}objects/notes/") not in world.sent


def test_row_cannot_name_an_upload_that_a_sweep_has_listed() -> None:
    world = World()
    _, late = world.upload(Put(SPACE, b"late", LARGE))
    world.until(lambda: world.progress.unused_objects)
    assert world.log.outcome(late).code == "deadline_passed"


def test_longer_grace_period_counts_until_the_decision_is_committed() -> None:
    world = World()
    name = world.orphan()

    def before_the_decision(action: HousekeepingAction) -> None:
        if isinstance(action, Put) and b"removed_ms" in action.value:
            world.instead = lambda _: None
            world.set_keep(2 * KEEP_S)

    world.instead = before_the_decision
    assert seconds_until_gone(world, name) > 2 * KEEP_S


@pytest.mark.parametrize("jump_s", [-365 * DAY_S, 365 * DAY_S])
def test_jump_of_the_clock_does_not_change_the_grace_period(jump_s: int) -> None:
    world = World()
    name = world.orphan()
    listed_s = world.until(lambda: world.progress.lists)
    world.log.clock_ms += 1_000 * jump_s
    assert KEEP_S < listed_s + seconds_until_gone(world, name) < KEEP_S + 15


def test_follower_does_nothing_but_counts_time_for_its_turn() -> None:
    world = World()
    name = world.orphan()
    world.until(lambda: world.progress.unused_objects)
    world.until(lambda: not isinstance(world.sent[-1], Put))
    world.let_lead("b")
    world.run(1)
    world.sent.clear()
    world.run(KEEP_S)
    assert world.sent == []
    world.let_lead("a")
    assert seconds_until_gone(world, name) < 3


def test_object_that_a_row_names_after_a_repair_stays_although_it_was_listed() -> None:
    world = World()
    name = world.put_object(b"key")
    with world.log.store.write() as txn:
        row = txn.row(SPACE, b"key") or b""
        txn.delete_row(SPACE, b"key")
    world.until(lambda: world.names("unused"))
    with world.log.store.write() as txn:
        txn.put_row(SPACE, b"key", row)
    world.until(lambda: not world.names("unused"))
    assert name in world.bucket.objects


@pytest.mark.parametrize(
    ("spoil", "problem"),
    [
        (lambda txn: txn.set_recount(RECOUNT_DUE), "is being repaired"),
        (lambda txn: txn.set_uncovered(version(1, term=2)), "is catching up"),
        (lambda txn: txn.set_bootstrapped(False), ""),
    ],
)
def test_store_that_may_lack_rows_removes_nothing(
    spoil: Callable[[WriteTransaction], None], problem: str
) -> None:
    world = World(keep_s=5)
    name = world.orphan()
    world.until(lambda: world.progress.unused_objects)
    with world.log.store.write() as txn:
        spoil(txn)
    world.run(20)
    assert name in world.bucket.objects
    assert problem in world.progress.problem
    with world.log.store.write() as txn:
        txn.set_recount(None)
        txn.set_uncovered(VERSION_ZERO)
        txn.set_bootstrapped(True)
    seconds_until_gone(world, name)
    world.until(lambda: not world.progress.problem)


def test_nothing_is_removed_while_the_decision_cannot_be_committed() -> None:
    world = World(keep_s=5)
    name = world.orphan()
    world.instead = lambda action: (
        refused("no_leader", "") if b"removed_ms" in getattr(action, "value", b"") else None
    )
    world.run(30)
    assert name in world.bucket.objects
    world.instead = lambda _: None
    seconds_until_gone(world, name)


def test_write_with_an_unknown_outcome_leaves_one_name_of_lists() -> None:
    world = World()
    world.orphan()

    def once(action: HousekeepingAction) -> ActionResult:
        if not (isinstance(action, Put) and b"lists" in action.value):
            return None
        world.instead = lambda _: None
        world.log.write(action)
        return unknown("the link has ended")

    world.instead = once
    world.until(lambda: world.names("unused"))
    (name,) = world.names("unused")
    assert [f"{world.folder}unused/{list_name}-1" for list_name in world.progress.lists] == [name]


def test_read_only_bucket_is_reported_once_and_the_sweep_goes_on_later() -> None:
    world = World(keep_s=5)
    name = world.orphan()
    world.instead = lambda action: (
        BucketError("denied") if isinstance(action, DeleteObjects) else None
    )
    world.run(30)
    assert (world.progress.problem, world.notices) == ("the sweep: denied", ["bucket_work_delayed"])
    world.instead = lambda _: None
    seconds_until_gone(world, name)
    world.until(lambda: not world.progress.problem)


def test_list_that_arrives_after_its_removal_is_deleted_without_a_problem() -> None:
    world = World(keep_s=5)
    world.orphan()
    world.until(lambda: world.names("unused"))
    late = {name: world.bucket.objects[name] for name in world.names("unused")}
    world.until(lambda: not world.progress.lists)
    world.bucket.objects.update(late)
    world.until(lambda: not world.bucket.objects)
    assert "bucket_work_delayed" not in world.notices


def test_clone_of_a_store_and_its_original_both_stop_before_either_removes_an_object() -> None:
    world, clone = World(), World()
    clone.bucket = world.bucket
    name = world.put_object(b"only in the original")
    for _ in range(2 * KEEP_S):
        world.run(1, tick_ms=250)
        clone.run(1, tick_ms=250)
    assert name in world.bucket.objects
    assert all(
        "a copy of a data directory" in cluster.progress.problem for cluster in (world, clone)
    )
    world.bucket.delete(world.names("unused"))
    world.until(lambda: not world.progress.problem)


@pytest.mark.long
def test_idle_cluster_sweeps_once_a_day_and_writes_its_row_four_times_an_hour() -> None:
    world = World(keep_s=30 * DAY_S)
    world.settings = HousekeepingSettings()
    world.restart()
    world.run(2)
    entries, world.sent = len(world.log.entries), []
    world.run(DAY_S + 3_600, tick_ms=30_000)
    assert sum(not isinstance(action, Put) for action in world.sent) == 2
    assert 90 < len(world.log.entries) - entries <= 4 * 25 + 2


def test_row_knows_about_thirty_names_of_lists_however_often_it_sweeps() -> None:
    world = World(keep_s=300, sweep_ms_max=1_000)
    for _ in range(40):
        world.orphan()
        world.run(1)
    assert 3 <= len(world.progress.lists) <= 4


def test_scan_begins_only_when_the_store_shows_the_cutoff() -> None:
    world = World()
    world.instead = lambda action: Outcome(Ending.ACKED) if isinstance(action, Put) else None
    world.run(10)
    assert [type(action) for action in world.sent] == [ListFolder, Put]
    world.instead = lambda _: None
    world.log.write(*[action for action in world.sent if isinstance(action, Put)])
    world.until(lambda: world.progress.swept_ms)


def test_large_sweep_works_in_slices_and_writes_lists_of_a_limited_size() -> None:
    world = World(list_ids_max=2, slice_items=2)
    for number in range(5):
        world.orphan()
        world.log.write(Put(SPACE, b"%d" % number, b"v"), Put(SPACE, b"%d." % number, b"v"))
    world.log.clock_ms += 10_000
    world.log.put(b"later", b"v")
    world.until(lambda: world.row.cutoff_ms)
    assert world.until(lambda: not world.housekeeping.is_busy) > 0.6
    world.until(lambda: world.progress.swept_ms)
    assert [len(action.ids) for action in world.sent if isinstance(action, PutList)] == [2, 2, 1]
    assert len(world.progress.lists) == 1


def test_nothing_is_removed_while_the_row_of_the_bucket_has_a_critical_field() -> None:
    world = World()
    name = world.orphan()
    later = structs.replace(world.row, unknown=(("legal_hold", "true"),))
    world.log.write(bucket_put(later, world.decoded_row(BUCKET_KEY, SYSTEM_NAMESPACE).version))
    world.run(3 * KEEP_S)
    assert name in world.bucket.objects
