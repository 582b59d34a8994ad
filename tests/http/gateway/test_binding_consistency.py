"""Reads of a Workers binding with KV-Consistency and KV-Min-Version, on each way in."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Ending, Outcome, Put, refused
from kvp2p.core.ids import FIRST_EPOCH, VERSION_ZERO, Stamp, make_version
from kvp2p.core.state.store_port import PendingRow
from kvp2p.runtime.ipc.messages import AwaitVersion
from tests.http.gateway.binding import ask, binding, enveloped, error_text, follower
from tests.http.gateway.linearizable import LINEARIZABLE, NEW, before_each_answer, set_uncovered
from tests.http.gateway.rig import (
    ACCOUNT,
    NAMESPACE,
    READER,
    Reply,
    Rig,
    hex_version,
    request,
    rig,
    version_of,
)

Headers = Mapping[str, str]
Read = tuple[str, str, bytes | None]
Way = Callable[[Rig, Read, Headers], Awaitable[Reply]]
# The response to each has "new" if the key k has this value and this metadata.
READS: dict[str, Read] = {
    "get": ("GET", "/k?urlencoded=true&cache_ttl=30", None),
    "list": ("GET", "/?prefix=k", None),
    "bulk get": ("POST", "/bulk/get", b'{"keys":["k"],"cacheTtl":30}'),
}
each_read = pytest.mark.parametrize("read", READS.values(), ids=READS.keys())


async def with_headers(r: Rig, read: Read, headers: Headers) -> Reply:
    return await ask(r, *read, headers=headers)


async def on_envelope(r: Rig, read: Read, headers: Headers) -> Reply:
    async with await r.connect() as wire:
        return await wire.ask(enveloped(*read, headers))


async def in_envelope(r: Rig, read: Read, headers: Headers) -> Reply:
    return await on_envelope(r, read, {f"MF-Header-{name}": headers[name] for name in headers})


async def at_own_port(r: Rig, read: Read, headers: Headers) -> Reply:
    async with await r.connect_to_namespace() as wire:
        return await wire.ask(request(*read, token=None, headers=headers))


each_way = pytest.mark.parametrize("way", [with_headers, on_envelope, in_envelope, at_own_port])


def put_new(r: Rig) -> str:
    return r.writer.put(b"k", b"new", b'"new"')


def next_version(r: Rig) -> Headers:
    """Write the old value, and return the header for the version that the next write gets."""
    r.writer.put(b"k", b"old")
    return {"KV-Min-Version": hex_version(r.writer.stamp)}


@pytest.mark.long
@each_way
@each_read
async def test_linearizable_read_shows_a_write_that_arrives_during_its_wait(
    short_tmp_path: Path, way: Way, read: Read
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"old")
        before_each_answer(r, partial(put_new, r))
        assert b"new" not in (await way(r, read, {"KV-Consistency": "local"})).body
        assert b"new" in (await way(r, read, LINEARIZABLE)).body
        assert len(r.node.submitted) == 1


@pytest.mark.long
@each_way
@each_read
async def test_read_waits_for_its_version_only_if_the_node_lacks_it(
    short_tmp_path: Path, way: Way, read: Read
) -> None:
    def arrive(_: AwaitVersion) -> Outcome:
        assert put_new(r) == headers["KV-Min-Version"]
        return Outcome(Ending.ACKED)

    async with rig(short_tmp_path) as r:
        headers = next_version(r)
        r.node.await_answer = arrive
        for _ in range(2):
            assert b"new" in (await way(r, read, headers)).body
        assert len(r.node.awaited) == 1


@each_way
async def test_writes_with_the_fixed_header_are_stored(short_tmp_path: Path, way: Way) -> None:
    async with rig(short_tmp_path) as r:
        for method, body, status in (("PUT", b"value", 200), ("DELETE", b"", 404)):
            assert (await way(r, (method, "/k?urlencoded=true", body), LINEARIZABLE)).status == 200
            assert (await r.ask("GET", "/v1/words/k")).status == status
        assert len(r.node.submitted) == 2


@each_read
async def test_linearizable_read_finds_a_namespace_that_arrives_during_its_wait(
    short_tmp_path: Path, read: Read
) -> None:
    def arrive() -> None:
        r.writer.write(CreateNamespace(NEW, ACCOUNT, "new"))
        r.writer.write(Put(NEW, b"k", b"new", b'"new"'))

    async with rig(short_tmp_path) as r:
        before_each_answer(r, lambda: None, arrive)
        assert (await ask(r, *read, namespace="new", headers=LINEARIZABLE)).status == 400
        reply = await ask(r, *read, namespace="new", headers=LINEARIZABLE)
        assert (reply.status, b"new" in reply.body) == (200, True)


@each_read
async def test_token_is_checked_before_and_after_the_wait(short_tmp_path: Path, read: Read) -> None:
    async with rig(short_tmp_path) as r:
        before_each_answer(r, partial(r.writer.revoke, READER))
        for token in (None, READER, READER):
            assert (await ask(r, *read, token=token, headers=LINEARIZABLE)).status == 401
        assert len(r.node.submitted) == 1


@each_read
async def test_linearizable_read_asks_again_until_the_store_is_complete(
    short_tmp_path: Path, read: Read
) -> None:
    def lack_chunks() -> None:
        set_uncovered(r, is_uncovered=False)
        with r.writer.store.write() as txn:
            txn.put_pending(PendingRow(version, NAMESPACE, b"k", b"", VERSION_ZERO))

    def store_chunks() -> None:
        with r.writer.store.write() as txn:
            txn.delete_pending(version)

    async with rig(short_tmp_path) as r:
        version = version_of(r.writer.put_large(b"k", b"v" * 50_000))
        set_uncovered(r, is_uncovered=True)
        before_each_answer(r, lambda: None, lack_chunks, store_chunks)
        assert (await ask(r, *read, headers=LINEARIZABLE)).status == 200
        assert len(r.node.submitted) == 3


@each_read
async def test_failure_has_its_text_in_the_reason_and_never_looks_like_a_missing_key(
    short_tmp_path: Path, read: Read
) -> None:
    async def failure(headers: Headers) -> str:
        status, text = error_text(await ask(r, *read, headers=headers))
        return f"{status} {text}"

    async with rig(short_tmp_path) as r:
        r.node.await_answer = lambda _: refused("not_caught_up", "behind")
        assert (await failure(next_version(r))).startswith("503 this node did not reach KV-Min")
        lost = make_version(9, Stamp(1), FIRST_EPOCH).hex()
        assert (await failure({"KV-Min-Version": lost})).startswith(f"400 the version {lost} will")
        assert (await failure({"KV-Min-Version": "7"})).startswith("400 KV-Min-Version must be")
        assert (await failure({"KV-Consistency": "on"})).startswith("400 KV-Consistency must be")
        r.node.answer = lambda _: refused("no_leader", "no node leads")
        assert (await failure(LINEARIZABLE)).startswith("503 this node cannot serve a linearizable")


async def test_envelope_with_two_consistencies_is_refused(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        for inner, status in (("linearizable", 404), ("local", 400)):
            headers = LINEARIZABLE | {"MF-Header-KV-Consistency": inner}
            assert (await on_envelope(r, READS["get"], headers)).status == status


async def test_repeated_get_never_skips_a_wait(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        async def get(headers: Headers) -> Reply:
            return await wire.ask(binding(*READS["get"], headers=headers))

        r.node.await_answer = lambda _: refused("not_caught_up", "behind")
        before_each_answer(r)
        ahead = next_version(r)
        for _ in range(3):
            assert [(await get(headers)).status for headers in ({}, {}, ahead)] == [200, 200, 503]
            assert [(await get(LINEARIZABLE)).body for _ in range(2)] == [b"old", b"old"]
        assert (len(r.node.awaited), len(r.node.submitted)) == (3, 6)


@pytest.mark.parametrize("read", [READS["get"], READS["bulk get"]], ids=["get", "bulk get"])
async def test_cache_ttl_never_gets_an_older_value_from_a_replaced_leader(
    short_tmp_path: Path, read: Read
) -> None:
    (short_tmp_path / "f").mkdir()
    async with (
        rig(short_tmp_path) as replaced,
        follower(short_tmp_path / "f", f"http://127.0.0.1:{replaced.port}") as r,
    ):
        replaced.writer.put(b"k", b"old")
        replaced.node.await_answer = lambda _: refused("not_caught_up", "behind")
        before_each_answer(r)
        version = put_new(r)
        assert b"old" in (await with_headers(r, read, {})).body
        assert b"new" in (await with_headers(r, read, {"KV-Min-Version": version})).body
        reply = await with_headers(r, read, LINEARIZABLE)
        assert (b"new" in reply.body, reply.headers.get("cf-cache-status", "HIT")) == (True, "HIT")
