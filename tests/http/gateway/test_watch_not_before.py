"""A watch with `Prefer: not-before` gets no keys from a node that is behind the client's state."""

from pathlib import Path

import pytest

from kvp2p.core.ids import (
    EpochId,
    Stamp,
    Version,
    make_version,
    moved_version,
    version_epoch,
    version_stamp,
    version_term,
)
from kvp2p.store.reads.watch import Position, encode_position, version_in
from tests.http.gateway.event_streams import watching
from tests.http.gateway.rig import OTHER_NAMESPACE, Rig, rig


async def cluster_and_position(r: Rig) -> tuple[str, Version]:
    r.writer.put(b"a", b"1")
    async with watching(r) as stream:
        await stream.until_ready()
    return stream.headers["kv-cluster"], version_in(stream.last_id)


def not_before(cluster: str, version: Version) -> dict[str, str]:
    """The state is from another namespace and prefix, as after a swap of titles."""
    position = encode_position(Position(version, b"\1"), OTHER_NAMESPACE, b"other/")
    return {"Prefer": f"await-prefix=a, not-before={cluster}.{position}"}


async def test_keys_come_when_the_node_has_reached_the_position(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r:
        cluster, position = await cluster_and_position(r)
        ahead = not_before(cluster, moved_version(position, 1))
        monkeypatch.setattr("kvp2p.store.reads.watch.WATCH_WAIT_SECONDS", 0)
        async with watching(r, headers=ahead) as stream:
            assert await stream.summaries(1) == ["end not_caught_up"]
        async with watching(r, "&after=0", headers=ahead) as stream:
            assert await stream.summaries(2) == ["reset", "end not_caught_up"]
        monkeypatch.setattr("kvp2p.store.reads.watch.WATCH_WAIT_SECONDS", 600)
        async with watching(r, "&values", headers=ahead) as stream:
            assert "is behind the state" in (await stream.next()).data["waiting"]
            r.writer.put(b"a", b"2")
            assert await stream.until_ready() == ["put a 2"]


async def test_position_that_the_node_can_never_reach_is_ignored(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        cluster, position = await cluster_and_position(r)
        term, stamp = version_term(position), version_stamp(position)
        ignored = {
            "the present one": not_before(cluster, position),
            "another cluster": not_before("f" * 32, moved_version(position, 1)),
            "another epoch": not_before(
                cluster, make_version(term, Stamp(stamp + 1), EpochId(b"next"))
            ),
            "disks that were set back": not_before(
                cluster, make_version(term + 5, Stamp(stamp - 1), version_epoch(position))
            ),
            **{
                text: {"Prefer": f"not-before={cluster}.{text}"}
                for text in ("0", "AAAAAAE", "AAAAAAH_AAAA", "A" * 60)
            },
        }
        for case, headers in ignored.items():
            async with watching(r, headers=headers) as stream:
                assert await stream.summaries(2) == ["put a", "ready"], case
