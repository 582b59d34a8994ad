"""A member machine survives saved cases, floods, and valid messages in random order."""

from pathlib import Path

import pytest

from kvp2p.core.data.messages import Digest, Vote
from kvp2p.core.ids import FIRST_DISK
from kvp2p.core.wire.mesh_codec import encode_message, pack
from tests.fuzz.member_harness import MemberHarness
from tests.fuzz.member_target import load, run_case, run_seed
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
