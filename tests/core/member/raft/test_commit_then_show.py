"""A leader fails in the middle of a write. No node shows a write that is not committed [I5]."""

from collections.abc import Callable
from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Ack, Append, Digest, Heartbeat
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Outcome,
    Put,
)
from kvp2p.core.data.system_rows import token_key
from kvp2p.core.ids import FIRST_DISK, SYSTEM_NAMESPACE, NamespaceId
from tests.core.harness import (
    ACCOUNT,
    MS,
    SPACE,
    Cluster,
    Node,
    chunks_in,
    digest_of,
    fix_voters,
    log_entry,
    put,
    staged_in,
    value_at,
)
from tests.core.plays import (
    append,
    deliver_one,
    mend,
    outcome_of,
    played_voter,
    shown,
    started,
    stored,
    tail_of,
    version_at,
    win,
)

OTHER = NamespaceId(b"O" * 16)
TWIN = NamespaceId(b"T" * 16)
LARGE = bytes(range(250))


def cut_off(old: Node, *operations: Put | Delete | CreateNamespace | DeleteNamespace) -> Node:
    """Cut the leader off, send it a write at once, and return the next leader."""
    cluster = old.cluster
    cluster.isolate(old)
    request = old.write(*operations)
    assert tail_of(old)
    cluster.pass_ms(5_300)
    assert old.replies[request].ending is Ending.UNKNOWN
    new = cluster.elect()
    assert new is not old
    return new


def test_atomic_write_of_a_cut_off_leader_is_not_torn() -> None:
    cluster, (a, *_) = started()
    first = a.commit(stored(b"a", b"0"))

    def transfer(other: bytes, value: bytes) -> list[Put]:
        checked = Put(SPACE, b"a", value, condition=Condition.VERSION_IS, if_version=first)
        return [
            structs.replace(operation, is_atomic=True)
            for operation in (checked, stored(other, value))
        ]

    new = cut_off(a, *transfer(b"b", b"1"))
    assert shown(cluster, b"a") == {b"0"}
    new.commit(*transfer(b"c", b"2"))
    mend(cluster)
    assert [shown(cluster, key) for key in (b"a", b"b", b"c")] == [{b"2"}, {None}, {b"2"}]
    assert tail_of(a) == []
    cluster.assert_equal()


def test_namespace_that_a_cut_off_leader_deletes_keeps_later_writes() -> None:
    cluster, (a, *_) = started()
    cut_off(a, DeleteNamespace(SPACE)).commit(stored(b"k"))
    mend(cluster)
    assert shown(cluster, b"k") == {b"value"}


def test_write_that_a_412_has_ruled_out_never_takes_effect() -> None:
    cluster, (a, *_) = started()
    a.commit(stored(b"old"))
    new = cut_off(a, stored(b"new"), Delete(SPACE, b"old"))
    refusal = outcome_of(new, structs.replace(stored(b"new"), condition=Condition.PRESENT))
    assert refusal.code == "precondition_failed"
    cluster.crash(a)
    cluster.crash(new)
    cluster.restart(a)
    cluster.elect()
    cluster.restart(new)
    mend(cluster)
    assert (shown(cluster, b"new"), shown(cluster, b"old")) == ({None}, {b"value"})


def test_namespace_that_is_created_twice_has_no_twin() -> None:
    cluster, (a, *_) = started()
    new = cut_off(a, CreateNamespace(TWIN, ACCOUNT, "title"))
    new.commit(CreateNamespace(OTHER, ACCOUNT, "title"))
    mend(cluster)
    assert outcome_of(a, CreateNamespace(TWIN, ACCOUNT, "title")).namespace == OTHER
    assert outcome_of(a, Put(TWIN, b"k", b"v")).code == "namespace_not_found"


def test_key_that_is_created_twice_has_one_owner() -> None:
    cluster, (a, *_) = started()
    new = cut_off(a, structs.replace(stored(b"lock", b"first"), condition=Condition.ABSENT))
    assert shown(cluster, b"lock") == {None}
    assert outcome_of(a).code == "no_leader", "a linearizable read cannot settle the write here"
    new.commit(structs.replace(stored(b"lock", b"second"), condition=Condition.ABSENT))
    mend(cluster)
    assert shown(cluster, b"lock") == {b"second"}


@pytest.mark.long
@pytest.mark.parametrize("steps", range(0, 24, 2))
def test_acknowledged_value_survives_a_leader_that_dies_while_it_is_overwritten(steps: int) -> None:
    cluster, (a, b, c) = started()
    a.commit(stored(b"k", b"oldest"))
    cluster.crash(c)
    kept = LARGE[::-1]
    request = a.write_large(b"k", kept)
    cluster.settle()
    assert a.replies[request].ending is Ending.ACKED
    request = a.write_large(b"k", LARGE)
    for _ in range(steps):
        if cluster.messages:
            deliver_one(cluster)
    allowed = [{LARGE}] if request in a.replies else [{kept}, {LARGE}]
    cluster.crash(a)
    cluster.restart(c)
    new = cluster.elect()
    cluster.pass_ms(1_000)
    assert shown(cluster, b"k") in allowed
    checked = Put(SPACE, b"k", b"v", condition=Condition.VERSION_IS, if_version=version_at(c, b"k"))
    later = new.commit(checked)
    assert [node.machine.shared.visible for node in (b, c)] == [later] * 2, "watchers go on"


def test_large_value_in_a_tail_keeps_its_chunks_across_restarts() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(c)
    cluster.lost = (Ack,)
    a.write_large(b"k", LARGE)
    cluster.settle()
    cluster.crash(a)
    cluster.crash(b)
    cluster.lost = ()
    cluster.restart(b)
    assert (len(tail_of(b)), len(chunks_in(b.store))) == (1, 3)
    cluster.restart(c)
    cluster.elect()
    cluster.pass_ms(1_000)
    assert shown(cluster, b"k") == {LARGE}
    assert staged_in(b.store) == staged_in(c.store) == []


def test_chunks_of_a_dropped_tail_are_released() -> None:
    cluster, (a, *_) = started()
    cluster.lost = (Append,)
    request = a.write_large(b"k", LARGE)
    cluster.settle()
    cluster.isolate(a)
    cluster.lost = ()
    cluster.pass_ms(6_000)
    a.end_upload(request)
    assert len(chunks_in(a.store)) == 3
    mend(cluster)
    assert [chunks_in(node.store) for node in cluster.nodes.values()] == [[]] * 3


def test_tail_survives_the_restart_of_all_nodes_and_is_then_committed() -> None:
    cluster, nodes = started("abc", "d")
    cluster.lost = (Ack,)
    nodes[0].write(stored(b"k"))
    cluster.pass_ms(500)
    cluster.lost = ()
    for node in nodes:
        cluster.crash(node)
    for node in nodes:
        cluster.restart(node)
    assert shown(cluster, b"k") == {None}
    assert [len(tail_of(node)) for node in nodes] == [1, 1, 1, 0]
    cluster.elect()
    cluster.pass_ms(1_000)
    assert shown(cluster, b"k") == {b"value"}


def test_entry_of_an_earlier_term_is_not_committed_by_counting_its_copies() -> None:
    """This is figure 8 of the Raft paper: the entry is on a majority, and is replaced anyway."""
    b = played_voter()
    before = b.position
    old = log_entry(before, 1, term=2)
    b.receive("a", append(old))
    b.receive("c", digest_of(before, term=3))
    win(b)
    assert b.machine.election.leader is not None
    b.receive(
        "a",
        Ack(4, FIRST_DISK, old.position, b.machine.election.leader.replication.read_index.round),
    )
    assert b.position == before
    other = log_entry(before, 2, term=3)
    first = log_entry(other.position, 3, term=5)
    b.receive("c", append(other, 5))
    b.receive("c", append(first, 5))
    b.receive("c", Heartbeat(5, 2, first.position, is_healthy=True))
    assert [value_at(b.store, key) for key in (b"key1", b"key2")] == [None, b"value"]


# --- linearizable reads


@pytest.mark.parametrize("reader", range(4))
def test_linearizable_read_at_any_node_waits_for_the_tail_of_the_leader(reader: int) -> None:
    cluster, nodes = started("abc", "d")
    cluster.lost = (Append,)
    nodes[0].write(stored(b"k"))
    request = nodes[reader].write()
    cluster.pass_ms(300)
    assert request not in nodes[reader].replies
    cluster.lost = ()
    cluster.pass_ms(300)
    assert nodes[reader].replies[request].version == version_at(nodes[reader], b"k")


def test_deposed_leader_answers_no_read_and_no_412_from_its_old_state() -> None:
    """The monotonic clock of a suspended machine may hide that a whole election has happened."""
    cluster, (a, *_) = started()
    cluster.isolate(a)
    a.pause()
    cluster.elect().commit(stored(b"k"))
    a.inbox.clear()
    a.slept_ms = -(cluster.mono_ns - a.machine.shared.now.mono_ns) // MS
    a.go_on()
    read, checked = (
        a.write(),
        a.write(structs.replace(stored(b"k", b"2"), condition=Condition.PRESENT)),
    )
    assert a.machine.election.serves
    assert read not in a.replies
    assert checked not in a.replies
    cluster.heal()
    assert [a.replies[request].code for request in (read, checked)] == ["no_leader"] * 2


# --- random schedules


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_nodes_agree_and_keep_acknowledged_writes_under_random_faults(seed: int) -> None:
    random, cluster = Random(seed), Cluster(seed)
    nodes = cluster.add_voters("abc", "d")
    nodes[0].make_space()
    acked: list[bytes] = []
    sent: list[tuple[dict[int, Outcome], int, bytes]] = []
    for number in range(120):
        node, other = random.sample(nodes, 2)
        for writer in (node, other):
            key = b"%d%b" % (number, writer.name.encode())
            sent.append((writer.replies, writer.write(stored(key)), key))
        for _ in range(random.randrange(8)):
            if cluster.messages:
                deliver_one(cluster)
        random.choice(FAULTS)(random, node, other)
        cluster.pass_ms(random.choice((0, 10, 300, 900)))
    cluster.lost = ()
    for node in nodes:
        node.release_disk()
    mend(cluster, 12_000)
    cluster.elect().commit(stored(b"last"))
    cluster.assert_equal()
    for replies, request, key in sent:
        ending = replies[request].ending if request in replies else Ending.UNKNOWN
        if ending is not Ending.UNKNOWN:
            assert shown(cluster, key) == {b"value" if ending is Ending.ACKED else None}
            acked += [key] * (ending is Ending.ACKED)
    assert acked


def reboot(_: Random, node: Node, __: Node) -> None:
    node.cluster.crash(node)
    node.is_disk_held = False
    node.cluster.restart(node)


def lose(random: Random, node: Node, _: Node) -> None:
    node.cluster.lost = random.choice(((), (), (Append,), (Digest,), (LogEntry,)))


def change_voters(random: Random, node: Node, _: Node) -> None:
    node.write(fix_voters(*random.sample("abcd", random.randint(1, 4)))[0])


FAULTS: list[Callable[[Random, Node, Node], object]] = [
    reboot,
    lose,
    change_voters,
    lambda _, node, __: node.cluster.isolate(node),
    lambda _, node, __: node.cluster.heal(),
    lambda _, node, __: node.cluster.heal(),
    lambda _, node, __: node.hold_disk(),
    lambda _, node, __: node.release_disk(),
    lambda _, node, __: node.release_disk(),
    lambda _, node, other: node.move_leader(other.name),
]


def test_leader_refuses_a_write_whose_token_it_has_revoked() -> None:
    cluster, (a, b, _) = started()
    first, second = bytes(32), bytes([1] * 32)
    a.commit(*(put(token_key(token_hash)) for token_hash in (first, second)))
    # Each token revokes itself, at another node, if the other token remains.
    revocations = [
        node.write(Delete(SYSTEM_NAMESPACE, token_key(own)), tokens=(own, other))
        for node, own, other in ((a, first, second), (b, second, first))
    ]
    late = b.write(stored(b"k"), tokens=(first,))
    cluster.settle()
    outcomes = (a.replies[revocations[0]], b.replies[revocations[1]], b.replies[late])
    assert [outcome.code for outcome in outcomes] == ["", "last_admin_token", "unauthorized"]
