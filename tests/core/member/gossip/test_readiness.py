"""Readiness after a removal or a change of the epoch. `test_machine.py` has the usual start."""

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import Roster
from kvp2p.core.ids import EpochId, first_stamp_at
from tests.core.harness import (
    EPOCH_MS,
    Cluster,
    digest_of,
    follower,
    log_entry,
    member,
    new_store,
    snapshot_part,
    version,
)
from tests.core.logs import receive

HOUR_MS = 3_600_000


def test_stamps_a_day_ahead_are_logged_once_for_each_link() -> None:
    a = Cluster().add("a")
    ahead = digest_of(first_stamp_at(EPOCH_MS + 25 * HOUR_MS))
    a.connect_peer("z", ahead)
    a.receive("z", ahead)
    assert a.notices.count("stamps_ahead") == 1


def test_node_that_loses_rows_with_its_epoch_is_unready_until_its_snapshot_is_stored() -> None:
    a = Cluster().add("a", store=receive(new_store(), log_entry(0, 1, 2)))
    theirs = digest_of(1, epoch=Epoch(EpochId(b"else"), (version(1),)))
    a.connect_peer("z", theirs)
    a.rejoin("z")
    a.disconnect_peer("z")
    a.connect_peer("z", theirs)
    assert not a.machine.readiness.is_ready
    a.receive("z", snapshot_part(1, b"key1", last=True, position=version(1)))
    assert a.machine.readiness.is_ready


def test_removed_node_is_unready() -> None:
    a = follower()
    a.receive("z", Roster((member("z"),), removed=True))
    a.receive("z", digest_of())
    assert not a.machine.readiness.is_ready


def test_leader_lags_while_no_majority_answers_it() -> None:
    cluster = Cluster()
    a, *others = cluster.add_three()
    cluster.pass_ms(10_000)
    assert (a.machine.shared.leads, a.machine.readiness.lag_ms()) == (True, 0)
    for name in "bc":
        cluster.cut("a", name)
    cluster.pass_ms(20_000)
    assert a.machine.shared.leads, "it cannot know of its successor"
    assert 19_000 < a.machine.readiness.lag_ms() < 21_000
    assert [other.machine.readiness.lag_ms() for other in others] == [0, 0]
