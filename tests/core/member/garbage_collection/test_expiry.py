"""Expiry at the leader: which expiry times it accepts, which clock decides, and how conditions
treat expired values [I7].
"""

from typing import Any

import pytest

from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    Ending,
    Operation,
    Outcome,
    Put,
)
from kvp2p.core.data.row import ChunkList, chunk_id, encode_chunk_list, row_expires_at, row_version
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version, version_ms, version_stamp
from kvp2p.core.limits import TTL_SECONDS_MIN
from kvp2p.core.member.settings import ReplicaSettings
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SPACE,
    Cluster,
    Node,
    all_rows,
    new_store,
    put,
    value_at,
    write,
)

NOW_S = EPOCH_MS // 1_000
HOUR_MS = 3_600_000
KEY = b"key"


class Leader:
    """The store and the clock of a leader."""

    def __init__(self) -> None:
        self.store = new_store()
        self.wall_ms = EPOCH_MS

    def write(self, *operations: Operation) -> Outcome:
        return write(self.store, *operations, clock_ms=self.wall_ms)

    def put(
        self, *, expires_in: int = 0, expires_at: int = 0, condition: Condition = Condition.ALWAYS
    ) -> Outcome:
        put = Put(SYSTEM_NAMESPACE, KEY, b"v", None, expires_at, condition, expires_in=expires_in)
        return self.write(put)

    def expires_at(self) -> int:
        with self.store.read() as txn:
            row = txn.row(SYSTEM_NAMESPACE, KEY)
        assert row is not None
        return row_expires_at(row)


# --- which expiries are accepted


@pytest.mark.parametrize(
    ("more_ms", "expires_at"),
    [
        (0, NOW_S + 60),
        (1, NOW_S + 61),
        (999, NOW_S + 61),
        (1_000, NOW_S + 61),
    ],
)
def test_lifetime_starts_at_the_leaders_clock_and_is_rounded_up(
    more_ms: int, expires_at: Any
) -> None:
    leader = Leader()
    leader.wall_ms = EPOCH_MS + more_ms
    assert leader.put(expires_in=60).ending is Ending.ACKED
    assert leader.expires_at() == expires_at


def test_expiry_that_has_passed_is_refused() -> None:
    leader = Leader()
    for at in (1, NOW_S - 1, NOW_S):
        outcome = leader.put(expires_at=at)
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "bad_expiry")
        assert f"at {at}, but the time is {NOW_S} already" in outcome.message
    assert all_rows(leader.store) == []
    assert leader.put(expires_at=NOW_S + TTL_SECONDS_MIN).ending is Ending.ACKED
    assert leader.expires_at() == NOW_S + TTL_SECONDS_MIN


def test_lifetime_wins_over_an_absolute_expiry() -> None:
    leader = Leader()
    assert leader.put(expires_in=100, expires_at=NOW_S + 5_000).ending is Ending.ACKED
    assert leader.expires_at() == NOW_S + 100
    assert leader.put(expires_in=100, expires_at=1).ending is Ending.ACKED, "expires_at is ignored"


def test_value_without_an_expiry_never_expires() -> None:
    leader = Leader()
    leader.put(expires_in=60)
    assert leader.put().ending is Ending.ACKED
    assert leader.expires_at() == 0
    with leader.store.read() as txn:
        assert list(txn.expiring()) == []


def test_write_with_one_bad_expiry_changes_nothing() -> None:
    leader = Leader()
    good, bad = put(b"good"), Put(SYSTEM_NAMESPACE, b"bad", b"v", expires_at=1)
    assert leader.write(good, bad).code == "bad_expiry"
    assert all_rows(leader.store) == []


@pytest.mark.parametrize("seconds", [0, 100])
def test_write_with_missing_chunks_is_refused_with_and_without_an_expiry(seconds: int) -> None:
    leader = Leader()
    leader.write(CreateNamespace(SPACE, ACCOUNT, "space"))
    body = encode_chunk_list(ChunkList(1, 1, (chunk_id(b"c"),)))
    outcome = leader.write(Put(SPACE, KEY, body, expires_in=seconds, is_chunked=True))
    why = "the leader lacks 1 chunks of the write; nothing was applied"
    assert (outcome.code, outcome.message) == ("bad_request", why)


# --- what conditions see


def expired() -> tuple[Leader, Version]:
    """Return a leader with a value that has just expired, and the version of the value."""
    leader = Leader()
    written = leader.put(expires_in=60).version
    assert written is not None
    leader.wall_ms += 60_000
    return leader, written


def test_key_with_an_expired_value_can_be_created() -> None:
    leader, written = expired()
    leader.wall_ms -= 1
    outcome = leader.put(condition=Condition.ABSENT)
    assert (outcome.code, outcome.version) == ("precondition_failed", written), (
        "the value is visible for one more millisecond"
    )
    leader.wall_ms += 1
    assert leader.put(condition=Condition.ABSENT).ending is Ending.ACKED


@pytest.mark.parametrize("condition", [Condition.PRESENT, Condition.VERSION_IS])
def test_condition_that_needs_a_value_fails_after_its_expiry(
    condition: Condition,
) -> None:
    leader, written = expired()
    if_version = written if condition is Condition.VERSION_IS else None
    for operation in (
        Put(SYSTEM_NAMESPACE, KEY, b"new", None, 0, condition, if_version),
        Delete(SYSTEM_NAMESPACE, KEY, condition, if_version),
    ):
        outcome = leader.write(operation)
        assert (outcome.code, outcome.version) == ("precondition_failed", None)
        assert outcome.message.endswith("the key does not exist")
    leader.wall_ms -= 1
    assert leader.write(Delete(SYSTEM_NAMESPACE, KEY, condition, if_version)).ending is Ending.ACKED


def test_expired_value_stays_in_the_store_until_a_delete() -> None:
    leader, written = expired()
    with leader.store.read() as txn:
        row = txn.row(SYSTEM_NAMESPACE, KEY)
        assert row is not None
        assert row_version(row) == written
    assert leader.write(Delete(SYSTEM_NAMESPACE, KEY)).ending is Ending.ACKED
    with leader.store.read() as txn:
        assert list(txn.expiring()) == []
        assert txn.tombstones == 1


# --- which clock decides


def pair() -> tuple[Cluster, Node, Node]:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    return cluster, a, b


def stored_expiry(node: Node) -> int:
    with node.store.read() as txn:
        row = txn.row(SYSTEM_NAMESPACE, KEY)
    return 0 if row is None else row_expires_at(row)


def test_leaders_clock_decides_for_forwarded_writes_too() -> None:
    cluster, a, b = pair()
    b.wall_offset_ms = HOUR_MS
    request = b.write(Put(SYSTEM_NAMESPACE, KEY, b"v", expires_in=60))
    cluster.settle()
    assert b.replies[request].ending is Ending.ACKED
    assert stored_expiry(a) == stored_expiry(b) == NOW_S + 60
    too_near = b.write(Put(SYSTEM_NAMESPACE, KEY, b"v", expires_at=NOW_S))
    cluster.settle()
    assert b.replies[too_near].code == "bad_expiry"


def test_leaders_clock_does_not_go_back_with_its_wall_clock() -> None:
    cluster, a, _ = pair()
    a.write(Put(SYSTEM_NAMESPACE, KEY, b"v", expires_in=60))
    cluster.pass_ms(60_000)
    a.wall_offset_ms = -HOUR_MS
    assert (
        a.replies[a.write(Put(SYSTEM_NAMESPACE, KEY, b"v", condition=Condition.ABSENT))].ending
        is Ending.ACKED
    ), "the expired value does not return"
    a.write(Put(SYSTEM_NAMESPACE, KEY, b"v", expires_in=60))
    assert stored_expiry(a) == NOW_S + 120


def test_expired_value_does_not_return_under_a_new_leader_with_a_slow_clock() -> None:
    cluster, a, b = pair()
    b.wall_offset_ms = -HOUR_MS
    a.write(Put(SYSTEM_NAMESPACE, KEY, b"v", expires_in=60))
    cluster.pass_ms(61_000)
    a.move_leader("b")
    cluster.pass_ms(2_000)
    assert cluster.elect() is b
    b.commit(Put(SYSTEM_NAMESPACE, KEY, b"v", condition=Condition.ABSENT))


# --- a leader with a wrong clock


def test_node_with_a_wrong_clock_is_not_forced_to_lead() -> None:
    settings = ReplicaSettings(leader_skew_ms_max=60_000)
    cluster = Cluster()
    a, b, _ = cluster.add_three(settings)
    cluster.crash(a)
    for offset_ms, where in ((24 * HOUR_MS, "ahead of"), (-24 * HOUR_MS, "behind")):
        b.wall_offset_ms = offset_ms
        cluster.pass_ms(5_000)
        refused = b.replies[b.force_leader()]
        assert (refused.ending, refused.code) == (Ending.REFUSED, "bad_request")
        assert f"ms {where} its peers' clocks; the limit is 60000 ms" in refused.message
        assert b.role == "follower"
    b.wall_offset_ms = 50_000
    cluster.pass_ms(5_000)
    accepted = b.force_leader()
    cluster.pass_ms(settings.first_contact_ms)
    assert b.replies[accepted].ending is Ending.ACKED, "within the limit"


def test_jump_of_the_leaders_clock_is_reported_and_changes_neither_expiry_nor_stamps() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_three()
    cluster.pass_ms(5_000)
    a.wall_offset_ms = HOUR_MS
    a.write(put(KEY, b"during the jump"))
    cluster.pass_ms(5_000)
    true_ms = c.now().wall_ms
    for node in (a, b, c):
        assert "clock_skewed" in node.notices
        node.machine.shared.now = node.now()
        assert abs(node.machine.shared.clock_ms() - true_ms) < 10
    # The median of its peers' clocks. The age of a digest is rounded down to whole milliseconds.
    assert a.machine.shared.peers_skew_ms() in (-HOUR_MS, -HOUR_MS - 1)
    assert b.machine.shared.leader_clock_ahead_ms() is None
    ahead_ms = a.machine.shared.leader_clock_ahead_ms()
    assert ahead_ms is not None
    assert abs(ahead_ms + HOUR_MS) < 10
    latest_ms = version_ms(a.position)
    assert abs(latest_ms - true_ms) < 10_000


def test_clocks_a_day_ahead_are_reported_by_all_nodes_and_later_stamps_stay_above_them() -> None:
    """The clock of the cluster follows the leader's clock, because another node confirms it."""
    cluster = Cluster()
    a, b, c = cluster.add_three()
    a.wall_offset_ms = b.wall_offset_ms = 24 * HOUR_MS
    cluster.pass_ms(5_000)
    a.write(put(KEY, b"a day ahead"))
    cluster.pass_ms(5_000)
    assert "clock_skewed" in c.notices
    assert "stamps_ahead" in c.notices
    ahead = version_stamp(a.position)
    a.wall_offset_ms = b.wall_offset_ms = 0
    a.write(put(KEY, b"set right"))
    cluster.settle()
    assert version_stamp(a.position) > ahead
    assert value_at(c.store, KEY) == b"set right"
    cluster.pass_ms(60_000)
    assert "clock_skew_over" in c.notices
    a.move_leader("b")
    cluster.pass_ms(2_000)
    assert cluster.elect() is b
    b.commit(put(KEY, b"of the next leader"))
    assert value_at(a.store, KEY) == b"of the next leader"
    assert version_stamp(b.position) > ahead


def test_leader_ignores_the_wrong_clock_of_one_peer() -> None:
    cluster = Cluster()
    nodes = [cluster.add(name, leads=name == "a") for name in "abcd"]
    for first, other in ("ab", "ac", "ad"):
        cluster.link(first, other)
    nodes[3].wall_offset_ms = 24 * HOUR_MS
    cluster.pass_ms(5_000)
    assert "clock_skewed" not in nodes[0].notices
    assert "clock_skewed" in nodes[3].notices
    assert nodes[0].machine.shared.peers_skew_ms() == 0


def test_leader_without_peers_has_no_skew() -> None:
    a = Cluster().add("a", leads=True)
    assert a.machine.shared.peers_skew_ms() is None
