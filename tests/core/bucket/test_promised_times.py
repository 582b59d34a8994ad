"""No command shortens the time for which a copy can be restored, unless the operator consents."""

from itertools import permutations

import pytest

from kvp2p.core.bucket.promised_times import change_archive, change_bucket, values_kept_until_ms
from kvp2p.core.data.archive_row import ArchiveRow
from kvp2p.core.data.bucket_row import BucketRow
from kvp2p.core.data.operations import Delete, Operation, refused
from kvp2p.core.errors import RequestError
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW
from kvp2p.core.state.judge import WriteGroup, judge
from tests.core.bucket.world import KEEP_S, World
from tests.core.logs import Log


def keep(log: Log, keep_s: int, *, may_shorten: bool = False) -> list[Operation]:
    with log.store.read() as txn:
        return change_bucket(txn, BucketRow("url", keep_s, is_used=True), may_shorten=may_shorten)


def retain(log: Log, retention_s: int, *, may_shorten: bool = False) -> list[Operation]:
    with log.store.read() as txn:
        return change_archive(txn, ArchiveRow("url", "", retention_s), may_shorten=may_shorten)


def promised_until_ms(log: Log) -> int:
    with log.store.read() as txn:
        return values_kept_until_ms(txn, log.clock_ms)


@pytest.mark.long
@pytest.mark.parametrize("stops", [True, False])
def test_object_of_a_backup_outlives_the_retention_that_has_promised_it(stops: bool) -> None:
    log = (world := World()).log
    log.write(*retain(log, 2 * KEEP_S))
    log.write(*keep(log, KEEP_S))
    name = world.put_object(b"key")
    until_ms = promised_until_ms(log)
    assert until_ms == log.clock_ms + 2_000 * KEEP_S
    log.delete(b"key")
    log.write(*([Delete(*ARCHIVE_ROW)] if stops else retain(log, 1, may_shorten=True)))
    world.until(lambda: name not in world.bucket.objects)
    assert log.clock_ms > until_ms


def test_shorter_times_need_consent() -> None:
    log = Log()
    log.write(*retain(log, 200))
    log.write(*keep(log, 172_800))
    with pytest.raises(RequestError, match="would stay for 200 s instead of 2 days"):
        keep(log, 100)
    with pytest.raises(RequestError, match="would reach back 100 s instead of 200 s"):
        retain(log, 100)
    log.write(*keep(log, 100, may_shorten=True))
    assert promised_until_ms(log) == log.clock_ms + 200_000


def test_append_only_archive_begins_to_delete_only_with_consent() -> None:
    log = Log()
    with log.store.read() as txn:
        start = change_archive(txn, ArchiveRow("url", "", 200, is_append_only=True))
    log.write(*start)
    with pytest.raises(RequestError, match="would no longer be append-only"):
        retain(log, 200)
    log.write(*retain(log, 200, may_shorten=True))


@pytest.mark.parametrize("exist", [False, True])
def test_second_of_two_commands_at_once_must_look_again(exist: bool) -> None:
    for commands in permutations((keep, retain)):
        log = Log()
        for command in commands if exist else ():
            log.write(*command(log, 100))
        first, second = (command(log, 200) for command in commands)
        log.write(*first)
        assert log.outcome(*second).code == "precondition_failed"


def test_settings_can_change_while_the_disk_is_full() -> None:
    log = Log()
    write = tuple(keep(log, 100))
    with log.store.read() as txn:
        group = WriteGroup(
            log.term, txn.tail, (write,), log.clock_ms, no_room=refused("disk_full", "")
        )
        assert judge(txn, group).outcomes[0].code == ""


def test_promise_of_a_stale_store_counts_from_when_it_was_current() -> None:
    log = Log()
    assert promised_until_ms(log) == 0
    log.write(*keep(log, 100))
    log.clock_ms += 70_000
    assert promised_until_ms(log) == log.clock_ms + 30_000
