"""The fuzz target `member`: cases that once failed pass now, and it reports new failures."""

from pathlib import Path

import pytest

from kvp2p.core.data.messages import Digest, Vote
from kvp2p.core.ids import FIRST_DISK
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.wire.mesh_codec import encode_message, pack
from tests.fuzz.container_limits import LIMITS
from tests.fuzz.member_harness import MemberHarness
from tests.fuzz.member_target import dump, load, run_case, run_seed, shorten_case
from tests.simulator.world.network import unpack

CORPUS = Path(__file__).parents[1] / "corpus" / "member"
HEAD = {"seed": 1, "members": [0]}


def test_codec_accepts_the_messages_of_all_saved_cases() -> None:
    for file in CORPUS.glob("*"):
        for word, *arguments in load(file.read_bytes())[1:]:
            if word == "hear":
                assert unpack(bytes.fromhex(arguments[1])), file.name


@pytest.mark.slow
def test_saved_cases_break_the_machine_no_more() -> None:
    assert {
        file.name: failure
        for file in sorted(CORPUS.glob("*"))
        if (failure := run_case(load(file.read_bytes())))
    } == {}


@pytest.mark.slow
def test_seed_gives_the_same_case_twice_and_its_file_gives_the_same_result() -> None:
    case, failure = run_seed(3)
    assert (case, failure) == run_seed(3)
    assert run_case(load(dump(case))) == failure


def test_failing_case_is_reported_and_shortened(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(machine: MemberMachine) -> None:
        if len(machine.shared.peers) > 1:
            raise AssertionError("two peers are too many")

    monkeypatch.setattr(MemberMachine, "check", fail)
    case = [HEAD, ["up", 0], ["pass", 250], ["disk", 1], ["up", 1], ["pass", 250]]
    failure = run_case(case)
    assert failure == "PeerUp: AssertionError: two peers are too many"
    assert shorten_case(case, failure) == [HEAD, ["up", 0], ["up", 1]]


def test_container_without_a_limit_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(LIMITS, "SharedState.peers")
    assert "has no limit" in run_case([HEAD])


@pytest.mark.long
@pytest.mark.parametrize("kind", ["acks", "appends", "entries", "stagings", "votes", "writes"])
@pytest.mark.parametrize("votes", [0, 1, 2], ids=["pre-candidate", "candidate", "leader"])
def test_flood_of_a_voter_leaves_all_containers_within_their_limits(kind: str, votes: int) -> None:
    harness = MemberHarness({**HEAD, "voters": ["me", 0, 1, 2], "members": [0, 1, 2]})

    def hear(number: int, message: Digest | Vote) -> None:
        harness.perform(["hear", number, pack([encode_message(message)]).hex()])
        harness.settle()

    for number in (0, 1):
        harness.perform(["up", number])
        hear(number, Digest())
    harness.perform(["pass", 3_000])
    for is_pre_vote in (True, False)[:votes]:
        for number in (0, 1):
            hear(number, Vote(2, FIRST_DISK, is_pre_vote))
    assert harness.machine.election.role == ("pre_candidate", "candidate", "leader")[votes]
    harness.perform(["flood", 0, kind, 100])
    harness.end()


@pytest.mark.long
def test_machine_survives_valid_messages_in_random_order() -> None:
    assert {seed: failure for seed in range(30) if (failure := run_seed(seed)[1])} == {}


@pytest.mark.exhaustive
def test_machine_survives_many_more_random_messages() -> None:
    assert {seed: failure for seed in range(30, 600) if (failure := run_seed(seed)[1])} == {}
