"""Questions find a member over any chain of links, end by themselves, and are limited."""

from itertools import combinations, pairwise
from random import Random

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import MemberAnswer, Question
from kvp2p.core.ids import EpochId
from kvp2p.core.limits import QUESTION_MS_MAX, QUESTIONS_MAX, ROSTER_ROWS_MAX
from kvp2p.core.member.events import DocumentMade
from tests.core.harness import Cluster, Node, digest_of, node_id, put_removal, version


def linked(names: str, pairs: list[tuple[str, str]]) -> tuple[Cluster, list[Node]]:
    cluster = Cluster()
    nodes = [cluster.add(name, leads=name == "a") for name in names]
    for pair in pairs:
        cluster.link(*pair)
    return cluster, nodes


def found(cluster: Cluster, asker: Node, member: str) -> bytes:
    """Return the answer to a question. It must come without a timeout."""
    request = asker.ask(member)
    cluster.settle()
    return asker.documents[request]


def sent(nodes: list[Node], kind: type) -> int:
    return sum(isinstance(message, kind) for node in nodes for _, message in node.sent)


def test_linked_member_costs_one_question_and_nothing_is_sent_while_nobody_asks() -> None:
    cluster, nodes = linked("abcd", list(combinations("abcd", 2)))
    assert found(cluster, nodes[0], "c") == b"status of c"
    cluster.pass_ms(10 * QUESTION_MS_MAX)
    assert (sent(nodes, Question), sent(nodes, MemberAnswer)) == (1, 1)


def test_question_follows_a_chain() -> None:
    cluster, nodes = linked("abcdefgh", list(pairwise("abcdefgh")))
    assert found(cluster, nodes[0], "h") == b"status of h"
    assert sent(nodes, Question) == 7


def test_search_for_a_dead_member_asks_each_node_of_a_full_mesh_once() -> None:
    cluster, nodes = linked("abcde", list(combinations("abcde", 2)))
    assert found(cluster, nodes[0], "z") == b""
    assert (sent(nodes, Question), sent(nodes, MemberAnswer)) == (4, 4)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_exactly_the_members_with_a_path_are_found(seed: int) -> None:
    random, names = Random(seed), "abcdefgh"
    pairs = random.sample(list(combinations(names, 2)), random.randrange(4, 14))
    cluster, nodes = linked(names, pairs)
    reached = {"a"}
    for _ in names:
        reached |= {name for pair in pairs if reached & set(pair) for name in pair}
    for name in names:
        before = sent(nodes, Question)
        expected = f"status of {name}".encode() if name in reached else b""
        assert found(cluster, nodes[0], name) == expected
        assert sent(nodes, Question) - before <= 2 * len(pairs)
    assert sent(nodes, MemberAnswer) == sent(nodes, Question)


def test_hung_peer_does_not_delay_the_answer_over_another_path() -> None:
    cluster, (a, b, *_) = linked("abcd", [("a", "b"), ("a", "c"), ("b", "d"), ("c", "d")])
    b.pause()
    assert found(cluster, a, "d") == b"status of d"


def test_question_to_a_hung_member_ends_at_the_timeout_and_its_late_answer_is_dropped() -> None:
    cluster, (a, _, c) = linked("abc", list(pairwise("abc")))
    c.pause()
    request = a.ask("c")
    cluster.settle()
    cluster.pass_ms(QUESTION_MS_MAX - 1)
    assert not a.documents
    cluster.pass_ms(1)
    c.go_on()
    cluster.settle()
    assert a.documents == {request: b""}


def test_question_ends_when_its_link_ends() -> None:
    cluster, (a, b, c) = linked("abc", list(pairwise("abc")))
    c.pause()
    request = a.ask("c")
    cluster.settle()
    cluster.cut("a", "b")
    assert a.documents == {request: b""}
    c.go_on()
    cluster.settle()
    assert not b.sent_to("a", MemberAnswer)


def test_peer_of_another_epoch_is_answered() -> None:
    _, (a,) = linked("a", [])
    a.connect_peer("z", digest_of(epoch=Epoch(EpochId(b"else"), (version(1),))))
    assert a.machine.shared.peers[node_id("z")].foreign is not None
    a.receive("z", Question(7, a.id, "status", ()))
    assert a.sent_to("z", MemberAnswer) == [MemberAnswer(7, b"status of a")]


def test_removed_member_is_neither_asked_nor_answered() -> None:
    cluster, (a,) = linked("a", [])
    a.commit(put_removal("z"))
    a.connect_peer("z", digest_of())
    a.receive("z", Question(7, a.id, "status", ()))
    assert found(cluster, a, "z") == b""
    assert sent([a], Question) == sent([a], MemberAnswer) == 0


def test_only_a_node_that_was_asked_can_answer() -> None:
    _, (a,) = linked("a", [])
    for name in "yz":
        a.connect_peer(name, digest_of())
    request = a.ask("z")
    (question,) = a.sent_to("z", Question)
    a.receive("y", MemberAnswer(question.number, b"invented"))
    a.handle(DocumentMade(question.number, b"invented"))
    a.receive("z", MemberAnswer(question.number, b"true"))
    assert a.documents == {request: b"true"}


def test_question_with_a_full_list_is_not_passed_on() -> None:
    _, (a,) = linked("a", [])
    for name in "yz":
        a.connect_peer(name, digest_of())
    a.receive("y", Question(7, node_id("z"), "status", (node_id("y"),) * ROSTER_ROWS_MAX))
    assert (a.sent_to("z", Question), a.sent_to("y", MemberAnswer)) == ([], [MemberAnswer(7, b"")])


@pytest.mark.long
def test_questions_above_the_limit_find_nothing_until_older_ones_are_forgotten() -> None:
    cluster, (a, _) = linked("ab", [("a", "b")])
    answers = [found(cluster, a, "b") for _ in range(QUESTIONS_MAX + 1)]
    assert answers == [b"status of b"] * QUESTIONS_MAX + [b""]
    cluster.pass_ms(QUESTION_MS_MAX)
    assert found(cluster, a, "b") == b"status of b"
