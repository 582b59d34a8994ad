"""When a leader purges: by the age of the garbage alone [I8]."""

import pytest
from msgspec import structs

from kvp2p.core.data.messages import Append
from kvp2p.core.data.operations import Delete
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.member.events import Stop
from kvp2p.core.member.garbage_collection import purge_schedule
from kvp2p.core.member.settings import ReplicaSettings
from tests.core.harness import EPOCH_MS, Cluster, Node, put
from tests.core.logs import keys_in, state

SETTINGS = ReplicaSettings(purge_interval_ms=1_000, purge_after_ms=2_000, purge_skew_ms=500)
OLD_MS = SETTINGS.purge_after_ms + SETTINGS.purge_interval_ms
DELETE = Delete(SYSTEM_NAMESPACE, b"k")


def leader(settings: ReplicaSettings = SETTINGS) -> Node:
    return Cluster().add("a", leads=True, settings=settings)


def tombstones(node: Node) -> int:
    return state(node.store).garbage.tombstones


def test_old_tombstone_is_removed_everywhere_and_an_absent_voter_loses_the_key_later() -> None:
    cluster = Cluster()
    a, b, c, d = cluster.add_voters("abc", "d", settings=SETTINGS)
    a.commit(put(b"k"))
    cluster.crash(c)
    a.commit(DELETE)
    cluster.pass_ms(SETTINGS.purge_after_ms)
    assert list(map(tombstones, (a, b, d))) == [1, 1, 1]
    cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert list(map(tombstones, (a, b, d))) == [0, 0, 0]
    cluster.restart(c)
    cluster.pass_ms(1_000)
    assert b"k" not in keys_in(c.store)
    cluster.assert_equal()


def test_expired_value_is_kept_as_long_as_a_tombstone() -> None:
    a = leader()
    a.commit(structs.replace(put(b"k"), expires_in=60))
    a.cluster.pass_ms(60_000 + SETTINGS.purge_after_ms - 1)
    assert b"k" in keys_in(a.store)
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert b"k" not in keys_in(a.store)


def test_leader_writes_no_purge_when_there_is_nothing_to_remove() -> None:
    a = leader()
    last = a.commit(put(b"k"))
    a.cluster.pass_ms(3 * OLD_MS)
    assert (a.position, a.machine.purge_schedule.purges) == (last, 0)


@pytest.mark.parametrize("kind", ["tombstones", "expired values"])
def test_next_purge_follows_soon_when_rows_are_left(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(purge_schedule, "PURGE_ROWS_MAX", 2)
    a = leader()
    operation = DELETE if kind == "tombstones" else structs.replace(put(b"k"), expires_in=60)
    a.commit(*(structs.replace(operation, key=b"k%d" % n) for n in range(24)))
    a.cluster.pass_ms(OLD_MS + 6_000 + (0 if kind == "tombstones" else 60_000))
    assert not [key for key in keys_in(a.store) if key.startswith(b"k")]
    assert a.machine.purge_schedule.purges == 12


def test_purge_is_repeated_after_it_has_failed() -> None:
    a = leader()
    a.commit(DELETE)
    a.hold_disk()
    a.cluster.pass_ms(OLD_MS)
    while a.disk:
        a.fail()
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert tombstones(a) == 0


def test_next_purge_waits_until_the_last_one_is_committed() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters(settings=SETTINGS)
    a.commit(DELETE)
    cluster.lost = (Append,)
    cluster.pass_ms(2 * OLD_MS)
    assert (len(a.machine.log.tail.entries), tombstones(a)) == (1, 1)


def test_stopping_leader_purges_nothing() -> None:
    a = leader()
    a.commit(DELETE)
    a.handle(Stop())
    a.cluster.pass_ms(OLD_MS)
    assert tombstones(a) == 1


def test_leader_purges_nothing_if_the_age_of_garbage_reaches_back_before_1970() -> None:
    a = leader()
    a.wall_offset_ms = -EPOCH_MS
    a.start()
    a.commit(DELETE)
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert tombstones(a) == 1
