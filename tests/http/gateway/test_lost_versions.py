"""Reads that ask for a version which a recovery has dropped."""

from pathlib import Path

import pytest

from kvp2p.core.data.operations import refused
from kvp2p.core.ids import FIRST_EPOCH, DiskId, EpochId, Stamp, make_version, moved_version
from kvp2p.core.state.batches import ForkBatch
from tests.http.gateway.rig import rig, version_of
from tests.store.batches import apply

NEW_EPOCH = EpochId(b"new!")


async def test_version_beyond_the_fork_is_lost_at_once(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        good = r.writer.put(b"k", b"good")
        mistake = moved_version(version_of(good), 1).hex()
        apply(r.writer.store, ForkBatch(NEW_EPOCH, DiskId(b"new disk"), 1))
        reply = await r.ask("GET", "/v1/words/k", headers={"KV-Min-Version": mistake})
        assert (reply.status, reply.code, reply.error["retryable"]) == (410, "version_lost", False)
        assert (await r.ask("GET", "/v1/words/k", headers={"KV-Min-Version": good})).body == b"good"
        assert (r.node.awaited, r.node.submitted) == ([], [])


@pytest.mark.parametrize("epoch", [NEW_EPOCH, FIRST_EPOCH], ids=["other epoch", "later term"])
async def test_unknown_version_is_lost_only_if_the_leader_lacks_it_too(
    short_tmp_path: Path, epoch: EpochId
) -> None:
    async with rig(short_tmp_path) as r:
        headers = {"KV-Min-Version": make_version(9, Stamp(1), epoch).hex()}
        r.node.await_answer = lambda _: refused("not_caught_up", "behind")
        assert (await r.ask("GET", "/v1/words/k", headers=headers)).code == "version_lost"
        r.node.answer = lambda _: refused("no_leader", "cut off")
        assert (await r.ask("GET", "/v1/words/k", headers=headers)).code == "not_caught_up"


async def test_wait_with_a_lost_version_ends_with_the_present_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"good")
        lost = make_version(9, Stamp(1), NEW_EPOCH).hex()
        headers = {"KV-Wait": "1", "If-None-Match": f'"{lost}"'}
        assert (await r.ask("GET", "/v1/words/k", headers=headers)).body == b"good"
