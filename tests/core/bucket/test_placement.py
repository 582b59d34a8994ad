"""Moves of namespaces, and the copy of the objects that an epoch inherits."""

from dataclasses import replace

import pytest

from kvp2p.core.bucket.housekeeping_state import CopyObject, HousekeepingAction, MoveValue
from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import (
    CreateNamespace,
    DeleteNamespace,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    refused,
)
from kvp2p.core.data.row import Kind
from kvp2p.core.errors import BucketError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import TTL_SECONDS_MIN
from kvp2p.core.state.store_port import RECOUNT_DUE
from tests.core.bucket.world import LARGE, THRESHOLD, World
from tests.core.harness import ACCOUNT, SPACE

OTHER = NamespaceId(b"T" * 16)


def moves(world: World) -> list[bytes]:
    return [action.put.key for action in world.sent if isinstance(action, MoveValue)]


def test_move_there_and_back_changes_only_the_versions_of_large_values() -> None:
    world = World(slice_items=2, batch_bytes=1)
    world.log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    world.log.write(Put(OTHER, b"a", LARGE), Put(SPACE, b"small", bytes(THRESHOLD)))
    world.log.write(Put(SPACE, b"a", LARGE, b"[1]", expires_in=900), Put(SPACE, b"b", LARGE))
    world.log.delete(b"deleted")
    before = world.decoded_row(b"a")
    world.set_storage(THRESHOLD)
    world.until(world.has_moved)
    assert (world.decoded_row(b"a").kind, moves(world)) == (Kind.OBJECT, [b"a", b"b"])
    world.set_storage(0)
    world.until(world.has_moved)
    assert replace(world.decoded_row(b"a"), version=before.version) == before
    assert (world.progress.moved_values, world.progress.moved_bytes) == (2, 2 * len(LARGE))


def test_write_and_delete_during_a_move_win() -> None:
    world = World(batch_values_max=2)
    for key in (b"a", b"b", b"c", b"d"):
        world.put_object(key)

    def overtake(action: HousekeepingAction) -> None:
        if isinstance(action, MoveValue) and action.put.key == b"a":
            world.log.put(b"a", b"newer")
            world.log.put(b"c", b"newer")
            world.log.delete(b"d")
            world.log.purge()
            world.log.delete(b"b")

    world.instead = overtake
    world.set_storage(0)
    world.until(world.has_moved)
    assert (world.decoded_row(b"a").value, world.decoded_row(b"b").kind) == (
        b"newer",
        Kind.TOMBSTONE,
    )
    assert (moves(world), world.progress.moved_values) == ([b"a", b"b"], 0)


@pytest.mark.parametrize("retried_keys_max", [0, 100])
def test_missing_object_delays_neither_other_values_nor_other_moves(retried_keys_max: int) -> None:
    world = World(retried_keys_max=retried_keys_max)
    world.bucket.delete([world.put_object(b"a"), world.put_object(b"b")])
    world.put_object(b"c")
    world.set_storage(0)
    world.run(10)
    assert (world.decoded_row(b"c").value, world.has_moved()) == (LARGE, False)
    assert "an object is missing; `kvp2p scrub --bucket`" in world.progress.problem
    world.log.write(CreateNamespace(OTHER, ACCOUNT, "empty"))
    world.set_storage(THRESHOLD, OTHER)
    assert world.until(lambda: not world.namespace(OTHER).is_moving) < 1
    world.log.delete(b"a")
    world.log.delete(b"b")
    world.until(lambda: world.has_moved() and not world.progress.problem)


@pytest.mark.parametrize(
    ("failure", "problem"),
    [
        (BucketError("it is gone"), "it is gone"),
        (refused("disk_full", "the disk is full"), "the disk is full"),
        (refused("too_many_writes", "wait"), ""),
    ],
)
def test_move_is_repeated_after_a_failure(failure: BucketError, problem: str) -> None:
    world = World()
    world.put_object(b"a")
    world.instead = lambda action: failure if isinstance(action, MoveValue) else None
    world.set_storage(0)
    world.run(10)
    assert world.progress.problem.partition(": ")[2] == problem
    assert 2 < len(moves(world)) < 8
    world.instead = lambda _: None
    world.until(world.has_moved)
    assert world.decoded_row(b"a").value == LARGE


def test_moves_of_two_namespaces_take_turns() -> None:
    world = World(batch_values_max=1)
    world.log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    for namespace in (SPACE, OTHER):
        world.log.write(*(Put(namespace, namespace[:1] + b"%d" % n, LARGE) for n in range(6)))
        world.set_storage(THRESHOLD, namespace)
    world.until(lambda: len(moves(world)) == 12)
    assert b"STST" in b"".join(key[:1] for key in moves(world))


def test_move_skips_a_value_that_has_expired() -> None:
    world = World()
    world.put_object(b"a", world.log.clock_ms // 1_000 + TTL_SECONDS_MIN)
    world.run(2)
    world.set_storage(0)
    assert world.until(world.has_moved) < 5
    assert (moves(world), world.notices) == ([], [])


def test_move_follows_a_new_direction_a_deleted_namespace_and_a_restart() -> None:
    world = World(batch_values_max=1)
    keys = [b"%d" % number for number in range(12)]
    world.log.write(*(Put(SPACE, key, LARGE) for key in keys))
    world.set_storage(THRESHOLD)
    world.until(lambda: len(moves(world)) == 8)
    world.set_storage(0)
    world.until(lambda: len(moves(world)) == 11)
    world.log.write(DeleteNamespace(SPACE, is_undoable=True))
    world.run(5)
    assert (len(moves(world)), world.progress.problem) == (12, "")
    world.log.write(UndeleteNamespace(SPACE, "space"))
    world.until(lambda: len(moves(world)) == 14)
    world.restart()
    world.until(world.has_moved)
    assert {world.decoded_row(key).value for key in keys} == {LARGE}


def test_move_does_not_end_while_the_store_is_repaired() -> None:
    world = World()
    with world.log.store.write() as txn:
        txn.set_recount(RECOUNT_DUE)
    world.set_storage(0)
    world.run(5)
    assert not world.has_moved()
    with world.log.store.write() as txn:
        txn.set_recount(None)
    world.until(world.has_moved)


def test_rows_that_only_look_like_a_move_are_ignored() -> None:
    world = World()
    world.put_object(b"a")
    world.log.write(RenameNamespace(SPACE, "is_moving"))
    world.log.write(Put(SYSTEM_NAMESPACE, system_rows.namespace_key(OTHER), b"is_moving"))
    world.run(2)
    assert not [
        action for action in world.sent if isinstance(action, Put) and action.key != b"bucket"
    ]


def test_epoch_that_forks_again_during_its_copy_gets_all_objects_and_changes_no_others() -> None:
    world = World(keep_s=5, batch_values_max=1)
    names = [world.put_object(b"%d" % number) for number in range(4)]
    assert world.progress.is_copied
    world.fork(b"2nd.")
    assert world.until(lambda: len(world.names("objects")) == 2)
    world.bucket.delete(names[:1])  # now only the second epoch has it
    world.fork(b"3rd.")
    earlier = dict(world.bucket.objects)
    world.until(lambda: world.progress.is_copied)
    assert [name[-32:] for name in world.names("objects")] == sorted(name[-32:] for name in names)
    assert world.progress.copied_objects == 4
    for number in range(4):
        world.log.delete(b"%d" % number)
    world.until(lambda: not world.names(""))
    assert earlier.items() <= world.bucket.objects.items()


def test_copy_reports_a_missing_object_and_asks_again_only_for_that() -> None:
    world = World()
    world.bucket.delete([world.put_object(b"a")])
    world.put_object(b"b")
    world.fork(b"2nd.")
    world.run(10)
    assert (world.progress.is_copied, world.progress.copied_objects) == (False, 1)
    assert "an object is missing" in world.progress.problem
    (copied,) = world.names("objects")
    assert [action.name for action in world.sent if isinstance(action, CopyObject)].count(
        copied
    ) == 1
    world.put_object(b"a")
    world.until(lambda: world.progress.is_copied and not world.progress.problem)
