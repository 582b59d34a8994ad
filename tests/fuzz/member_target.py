"""The target `member`: one member machine that gets valid messages and events in random order.

A *case* is a list of JSON values. The first, the head, describes the node and its store at the
beginning. The others are the steps. A saved case is a file with one value per line.
Keeps true: a seed gives the same case each time, until someone changes the generator of cases. A
saved case does not depend on the generator, because it contains the steps.
"""

import json
import re
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from kvp2p.core.data.messages import Message
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.row import chunk_id
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.member.raft.election import Role
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    LocalEndUpload,
    LocalMessage,
    LocalStageChunk,
    SubmitWrite,
    encode_local,
)
from tests.fuzz.member_harness import Failure, MemberHarness, Step, peer_id
from tests.fuzz.message_floods import KINDS
from tests.fuzz.random_messages import MessageGenerator
from tests.fuzz.random_values import CONTENTS, PEERS
from tests.simulator.world.network import unpack

STEPS_MAX = 240
# The share of floods (many messages of one kind) among the steps. It is small, because a flood
# takes as long as a hundred other steps.
_FLOOD_SHARE = 0.002

Case = list[Any]  # the head, then steps


def run_seed(seed: int) -> tuple[Case, str]:
    """Run the case of a seed. Return the steps up to the failure, and the text of the failure.
    Without a failure, return all steps and "".
    """
    random = Random(seed)
    case: Case = [_head(random, seed)]
    failure = _perform(case[0], _steps(random), case.append)
    return case, failure


def run_case(case: Case) -> str:
    """Run a case from a file, and return its failure, or "" for none."""
    return _perform(case[0], lambda _: iter(case[1:]), lambda _: None)


def _perform(
    head: dict[str, Any],
    steps: Callable[[MemberHarness], Iterator[Step]],
    note: Callable[[Step], None],
) -> str:
    try:
        harness = MemberHarness(head)
        for step in steps(harness):
            note(step)
            harness.perform(step)
        harness.end()
    except Failure as found:
        return str(found)
    return ""


def dump(case: Case) -> bytes:
    """Return a case as the bytes of a file."""
    return b"".join(json.dumps(line, separators=(",", ":")).encode() + b"\n" for line in case)


def load(data: bytes) -> Case:
    """Parse the bytes of a file."""
    return [json.loads(line) for line in data.splitlines()]


def shorten_case(case: Case, failure: str) -> Case:
    """Return a shorter case with the same failure. Steps that the failure does not need are left
    out: first half of the case at once, then smaller and smaller pieces, and in the end single
    steps.
    """
    size = len(case) // 2
    while size:
        at = 1
        while at < len(case):
            fewer = case[:at] + case[at + size :]
            if failure_name(run_case(fewer)) == failure_name(failure):
                case = fewer
            else:
                at += size
        size //= 2
    return case


def failure_name(failure: str) -> str:
    """Return the text of a failure as a file name, without numbers and punctuation."""
    return (
        re.sub(r"[^a-z]+", "-", re.sub(r"\b\w*\d\w*\b", "", failure.lower()))
        .strip("-")[:70]
        .strip("-")
    )


# --- random cases


def _head(random: Random, seed: int) -> dict[str, Any]:
    members = [number for number in range(PEERS) if random.random() < 0.5]
    head: dict[str, Any] = {"seed": seed, "members": members}
    if random.random() < 0.2:
        head["bootstrapped"] = False
    else:  # the first voter has led last
        head["voters"] = random.choice([["me"], ["me", 0], ["me", 0, 1], [0, "me", 1], [0, 1, 2]])
    if random.random() < 0.3:
        head["liar"] = True
    if random.random() < 0.1:
        head["restored"] = True
    if random.random() < 0.3:
        head["settings"] = {"purge_after_ms": 1, "purge_interval_ms": 100, "log_positions_max": 3}
    return head


def _steps(random: Random) -> Callable[[MemberHarness], Iterator[Step]]:
    def steps(harness: MemberHarness) -> Iterator[Step]:
        generator = MessageGenerator(harness, random)
        yield ["up", 0]
        support_share = random.choice([0, 0.03, 0.15])
        for _ in range(int(random.random() * STEPS_MAX)):
            if random.random() < support_share:
                yield from _support(harness, generator)
            step = _step(harness, generator, random)
            if step is not None:
                yield step

    return steps


def _support(harness: MemberHarness, generator: MessageGenerator) -> Iterator[Step]:
    """Let correct peers and a quick disk bring the machine closer to leading, or to a commit."""
    if harness.machine.election.role is Role.FOLLOWER:
        yield ["pass", 3_100]
    for _ in range(2):
        for number in range(3):
            yield ["up", number]
            if (step := _heard(number, generator.support(peer_id(number)))) is not None:
                yield step
        yield ["settle"]


def _step(harness: MemberHarness, generator: MessageGenerator, random: Random) -> Step | None:
    number = int(random.random() ** 2 * PEERS)  # most messages come from the voters
    peer = harness.machine.shared.peers.get(peer_id(number))
    if (peer is None or peer.is_refused) and random.random() < 0.5:
        return ["up" if peer is None else "down", number]
    dice = random.random()
    if dice < _FLOOD_SHARE:
        return ["flood", number, random.choice(sorted(KINDS)), random.choice([3, 10])]
    if dice < 0.02:
        return ["down", number]
    if dice < 0.50:
        return _heard(number, generator.message(peer_id(number)))
    if dice < 0.56:
        return ["judge"]
    if dice < 0.74:
        return ["disk", random.choice([1, 1, 2, 9])]
    if dice < 0.75:
        return ["full", random.choice([1, 2])]
    if dice < 0.85:
        return ["pass", random.choice([1, 1, 250, 250, 2_000, 3_100, 11_000])]
    if dice < 0.96:
        return _asked(_local(generator, random))
    if dice < 0.97:
        return ["clock", random.choice([0, -3_600_000, 3_600_000, 40_000_000_000])]
    if dice < 0.996:
        admin_commands: list[Step] = [
            ["force_leader"],
            ["move", number],
            ["unsent", 0],
            ["rejoin", number],
            ["forget_journal", generator.version().hex()],
            ["repair"],
        ]
        return random.choice(admin_commands)
    return random.choice([["restart"], ["restart"], ["stop"]])


def _heard(number: int, message: Message) -> Step | None:
    """Return a step in which a peer sends a message, or None when the codec rejects the message."""
    try:
        payload = pack([encode_message(message)])
        unpack(payload)
    except LocalProtocolError, RemoteProtocolError:
        return None
    return ["hear", number, payload.hex()]


def _local(generator: MessageGenerator, random: Random) -> LocalMessage:
    patience_ns = random.choice([0, 100_000_000, 5_000_000_000, 30_000_000_000])
    dice = random.random()
    if dice < 0.6:
        return SubmitWrite(0, patience_ns, generator.operations(), generator.one_of(*Acknowledge))
    if dice < 0.75:
        return AwaitVersion(0, generator.version(), patience_ns)
    upload = random.choice([1, 2, 3])
    if dice < 0.92:
        content = generator.one_of(*CONTENTS)
        return LocalStageChunk(
            0, upload, chunk_id(content if random.random() < 0.9 else b""), content
        )
    return LocalEndUpload(upload)


def _asked(message: LocalMessage) -> Step:
    return ["local", encode_local([message]).hex()]
