"""Large values whose chunks are lost with the machine of the leader."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import ChunkMissing, ChunkPart, ChunkPull
from kvp2p.core.data.operations import CreateNamespace
from kvp2p.core.transaction.batches import RevertBatch
from tests.core.harness import (
    ACCOUNT,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    chunked_row,
    digest_of,
    frame_with,
    put,
    put_removal,
    shown_value,
)

OLD, NEW = b"old" * 100, b"new" * 100


def leader_lost_with_chunks(*, has_old: bool) -> tuple[Cluster, Node, Node]:
    """Return two nodes that have the row of a large value, but not its chunks. Their leader, which
    had them, is gone.
    """
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    a.write(CreateNamespace(SPACE, ACCOUNT, "space"))
    cluster.settle()
    if has_old:
        a.write_large(b"k", OLD)
        cluster.settle()
        cluster.pass_ms(1_000)
    cluster.lost = (ChunkPart,)
    a.write_large(b"k", NEW)
    cluster.settle()
    assert b.machine.shared.pending.versions
    cluster.crash(a)
    cluster.lost = ()
    cluster.pass_ms(4_000)
    return cluster, b, c


def test_key_gets_its_previous_value_back_when_the_lost_machine_is_removed() -> None:
    cluster, b, c = leader_lost_with_chunks(has_old=True)
    leader = cluster.leader()
    assert leader is not None
    cluster.pass_ms(3 * SETTINGS.pull_timeout_ms)
    assert leader.machine.shared.pending.versions, "the missing member may have the chunks"
    leader.write(put_removal("a"))
    cluster.settle()
    cluster.pass_ms(3 * SETTINGS.pull_timeout_ms)
    for node in (b, c):
        assert not node.machine.shared.pending.versions
        assert shown_value(node.store, b"k") == OLD
    assert "value_lost" in leader.notices


def test_new_key_is_absent_when_its_first_value_is_lost() -> None:
    cluster, b, c = leader_lost_with_chunks(has_old=False)
    leader = cluster.leader()
    assert leader is not None
    leader.write(put_removal("a"))
    cluster.settle()
    cluster.pass_ms(4 * SETTINGS.pull_timeout_ms)
    for node in (b, c):
        assert not node.machine.shared.pending.versions
        assert shown_value(node.store, b"k") is None


def test_last_node_of_a_cluster_gives_up_lost_values_too() -> None:
    cluster, b, c = leader_lost_with_chunks(has_old=True)
    cluster.crash(c)
    cluster.pass_ms(4_000)
    b.force_leader()
    cluster.pass_ms(4_000)
    for name in "ac":
        b.write(put_removal(name))
    cluster.pass_ms(4 * SETTINGS.pull_timeout_ms)
    assert shown_value(b.store, b"k") == OLD
    assert not b.machine.shared.pending.versions


def leader_without_chunks(others: str) -> tuple[Node, ChunkPull]:
    """Return a leader that has the row of a large value, and its request for the only chunk.

    The member b has answered that it lacks the chunk.
    """
    a = Cluster().add("a", leads=True, knows=others)
    a.connect_peer("b", digest_of())
    a.make_space()
    a.receive("b", frame_with(0, 5, key=b"k", row=chunked_row(5, b"new")))
    (pull,) = a.sent_to("b", ChunkPull)
    a.receive("b", ChunkMissing(pull.chunk))
    return a, pull


def test_lost_value_is_given_up_later_if_the_disk_is_full() -> None:
    a, _ = leader_without_chunks("b")
    a.hold_disk()
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert isinstance(a.disk[-1].batch, RevertBatch)
    while a.disk:
        a.fail()
    a.release_disk()
    assert a.machine.shared.pending.versions
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    a.receive("b", ChunkMissing(a.sent_to("b", ChunkPull)[-1].chunk))
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert not a.machine.shared.pending.versions
    assert a.notices.count("value_lost") == 1


def test_value_that_was_just_written_is_not_replaced_by_the_previous_one() -> None:
    a, _ = leader_without_chunks("b")
    a.receive("b", frame_with(5, 6, key=b"other", row=chunked_row(6, b"other")))
    a.hold_disk()
    a.write(put(b"k", b"newer", SPACE), deadline_ms=60_000)
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert isinstance(a.disk[-1].batch, RevertBatch)
    a.release_disk()
    assert shown_value(a.store, b"k") == b"newer"
    assert "value_lost" not in a.notices


@pytest.mark.parametrize("loss", ["machine", "disk"])
def test_value_is_kept_if_a_member_has_got_its_chunks_since_it_was_asked(loss: str) -> None:
    """The member b got them from c, which has lost its machine or its disk since."""
    a, pull = leader_without_chunks("bc")
    if loss == "machine":
        a.write(put_removal("c"))
    else:
        a.connect_peer("c")
        a.disconnect_peer("c")
        a.connect_peer("c", digest_of())
        a.receive("c", ChunkMissing(pull.chunk))
    a.cluster.pass_ms(2 * SETTINGS.pull_timeout_ms)
    assert a.sent_to("b", ChunkPull) == [pull, pull], "b is asked again"
    a.receive("b", ChunkPart(pull.chunk, 0, 3, b"new"))
    assert shown_value(a.store, b"k") == b"new"
