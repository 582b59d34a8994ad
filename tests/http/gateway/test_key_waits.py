"""Reads that wait: with KV-Wait, or for a namespace with KV-Min-Version."""

import time
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Delete, Outcome
from kvp2p.core.ids import FIRST_DISK, EpochId, NamespaceId
from kvp2p.core.state.batches import ForkBatch
from tests.http.gateway.rig import (
    ACCOUNT,
    NAMESPACE,
    READER,
    Rig,
    Wire,
    hex_version,
    request,
    rig,
)
from tests.store.batches import apply, at
from tests.waiting import until


async def begin_wait(r: Rig, version: str | None, seconds: int = 300) -> Wire:
    headers = {"KV-Wait": str(seconds)} | ({"If-None-Match": f'"{version}"'} if version else {})
    wire = await r.connect()
    await wire.send(request("GET", "/v1/words/k", token=READER, headers=headers))
    await until(lambda: bool(r.gateway._key_waits._waits))
    return wire


async def test_read_waits_until_its_key_is_created_changed_and_deleted(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        async with await begin_wait(r, None) as wire:
            first = r.writer.put(b"k", b"1")
            assert (await wire.reply()).body == b"1"
        async with await begin_wait(r, first) as wire:
            r.writer.put(b"other", b"1")
            second = r.writer.put(b"k", b"2")
            assert (await wire.reply()).body == b"2"
        stale = await r.ask(
            "GET", "/v1/words/k", headers={"KV-Wait": "300", "If-None-Match": f'"{first}"'}
        )
        assert stale.body == b"2"
        async with await begin_wait(r, second) as wire:
            r.writer.write(Delete(NAMESPACE, b"k"))
            assert (await wire.reply()).code == "key_not_found"


async def test_wait_ends_when_the_value_expires(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        version = r.writer.put(b"k", b"1", expires_at=int(time.time()) + 100)
        async with await begin_wait(r, version) as wire:
            r.gateway._replica.use_clock(lambda: time.time() + 101)
            assert (await wire.reply()).status == 404


@pytest.mark.slow
async def test_wait_ends_with_304_when_its_time_is_over(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        began_at = time.monotonic()
        async with await begin_wait(r, r.writer.put(b"k", b"1"), seconds=1) as wire:
            assert (await wire.reply()).status == 304
        assert time.monotonic() - began_at >= 1
        samples = r.gateway.context.counters.samples()
        assert samples["kvp2p_gateway_read_duration_microseconds_sum"] < 900_000


async def test_node_that_is_behind_the_client_does_not_answer_with_an_older_value(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"older")
        async with await begin_wait(r, hex_version(r.writer.stamp)) as wire:
            r.writer.put(b"k", b"known")
            r.writer.put(b"k", b"newer")
            assert (await wire.reply()).body == b"newer"
        async with await begin_wait(r, hex_version(r.writer.stamp)) as wire:
            await wire.stream.send_eof()  # this ends the wait
            assert (await wire.reply()).code == "not_caught_up"


async def test_version_that_a_new_epoch_has_left_behind_counts_as_changed(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"kept")
        async with await begin_wait(r, at(1, term=9).hex()) as wire:
            apply(r.writer.store, ForkBatch(EpochId(b"next"), FIRST_DISK, 0))
            assert (await wire.reply()).body == b"kept"


async def test_read_with_a_minimum_version_waits_for_a_new_namespace(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:

        def catch_up(_: object) -> Outcome:
            return r.writer.write(CreateNamespace(NamespaceId(b"x" * 16), ACCOUNT, "new"))

        r.node.await_answer = catch_up
        headers = {"KV-Min-Version": hex_version(r.writer.stamp)}
        assert (await r.ask("GET", "/v1/new", headers=headers)).json["keys"] == []


async def test_token_is_checked_again_after_the_wait(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await begin_wait(r, None) as wire:
        r.writer.revoke(READER)
        r.writer.put(b"k", b"secret")
        assert (await wire.reply()).status == 401


async def test_wait_ends_when_the_client_leaves_or_the_gateway_stops(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        version = r.writer.put(b"k", b"1")
        for has_reset in (False, True):
            async with await begin_wait(r, version) as wire:
                if has_reset:
                    wire.reset_at_close()
            await until(lambda: not (r.gateway._key_waits._waits or r.gateway._connections))
        async with await begin_wait(r, version) as wire:
            r.nursery.start_soon(r.gateway.drain)
            assert (await wire.reply()).status == 304


@pytest.mark.parametrize(
    ("target", "headers", "code"),
    [
        ("/v1/words/k", {"KV-Wait": "0"}, "bad_request"),
        ("/v1/words/k", {"KV-Wait": "301"}, "bad_request"),
        ("/v1/words/k", {"KV-Wait": "soon"}, "bad_request"),
        ("/v1/words/k", {"KV-Wait": "9", "If-None-Match": "*"}, "bad_condition"),
        ("/v1/words", {"KV-Wait": "9"}, "bad_request"),
        ("/v1/nothing/k", {"KV-Wait": "300"}, "namespace_not_found"),
    ],
)
async def test_invalid_wait_is_rejected_at_once(
    short_tmp_path: Path, target: str, headers: dict[str, str], code: str
) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask("GET", target, headers=headers)).code == code
