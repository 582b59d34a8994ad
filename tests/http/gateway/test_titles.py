"""Writes, watches and waiting reads that name a namespace by a title that moves."""

from pathlib import Path

import pytest

from kvp2p.core.data.operations import Outcome, Put, RenameNamespace
from kvp2p.runtime.ipc.messages import SubmitWrite
from kvp2p.store.reads import watch
from tests.http.gateway.event_streams import watching
from tests.http.gateway.rig import (
    NAMESPACE,
    OTHER_NAMESPACE,
    RESTRICTED,
    TITLE,
    WRITER,
    Rig,
    request,
    rig,
)
from tests.waiting import until

BINDING = {"X-KV-Namespace": TITLE}
LARGE_PUT = request("PUT", "/v1/words/k", bytes(600_000))
WRITES = {
    "put": request("PUT", "/v1/w%6Frds/k", b"v"),
    "conditional put": request("PUT", "/v1/words/k", b"v", headers={"If-None-Match": "*"}),
    "large put": LARGE_PUT,
    "delete": request("DELETE", "/v1/words/k"),
    "increment": request("POST", "/v1/words", b'[{"op": "increment", "key": "k"}]'),
    "delete of the namespace": request("DELETE", "/v1/words"),
    "put of a Worker": request("PUT", "/k", b"v", headers=BINDING),
    "delete of a Worker": request("DELETE", "/k", headers=BINDING),
    "put of Miniflare": request(
        "PUT",
        f"/proxy/{WRITER}?KV=words",
        b"v",
        token=None,
        headers={"MF-URL": "http://kv/k", "MF-Binding": "KV"},
    ),
}


def lag_behind_a_swap(r: Rig) -> None:
    """Let the leader have a swap that the gateway lacked when it sent the next write."""

    def answer(write: SubmitWrite) -> Outcome:
        r.node.answer = None
        r.writer.swap_titles()
        return r.writer.write(*write.operations)

    r.node.answer = answer


@pytest.mark.long
@pytest.mark.parametrize("write", WRITES)
async def test_write_by_an_outdated_title_is_refused_and_its_retry_finds_the_new_namespace(
    short_tmp_path: Path, write: str
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        lag_behind_a_swap(r)
        reply = await wire.ask(WRITES[write])
        assert (reply.status, b"was just renamed" in reply.body) == (503, True)
        assert (await wire.ask(WRITES[write])).status in (200, 204)
        assert r.node.submitted[-1].operations[0].namespace == OTHER_NAMESPACE
        assert (await r.ask("GET", f"/v1/{NAMESPACE.hex()}")).json["keys"] == []


async def test_puts_by_id_and_by_title_share_no_write(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        lag_behind_a_swap(r)
        names = (NAMESPACE.hex(), TITLE, TITLE, NAMESPACE.hex())
        await wire.send(b"".join(request("PUT", f"/v1/{name}/k", b"v") for name in names))
        assert [(await wire.reply()).status for _ in names] == [200, 503, 503, 200]


async def test_upload_is_refused_if_its_title_moves_meanwhile(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(LARGE_PUT[:-1])
        await until(lambda: bool(r.node.staged))
        r.writer.swap_titles()
        assert ((await wire.ask(LARGE_PUT[-1:])).code, r.node.submitted) == ("title_changed", [])


async def test_watch_follows_its_title_if_its_token_permits(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.write(Put(OTHER_NAMESPACE, b"new", b""))
        async with watching(r) as stream, watching(r, token=RESTRICTED) as restricted:
            assert await stream.until_ready() == await restricted.until_ready() == []
            before = stream.last_id
            r.writer.write(RenameNamespace(NAMESPACE, "spare"))
            r.writer.put(b"never under this title", b"")
            await until(lambda: all(each.watch.is_paused for each in r.gateway._watchers._all))
            r.writer.write(RenameNamespace(OTHER_NAMESPACE, TITLE))
            assert await stream.until_ready() == ["reset", "put new"]
            assert await restricted.summaries(1) == ["end namespace_not_found"]
            r.writer.write(Put(NAMESPACE, b"old", b""), Put(OTHER_NAMESPACE, b"newer", b""))
            assert await stream.summaries(1) == ["put newer"]
        async with watching(r, f"&after={before}") as resumed:
            assert await resumed.until_ready() == ["reset", "put new", "put newer"]


async def first_event_after_a_swap(directory: Path) -> str:
    async with rig(directory) as r, watching(r) as stream:
        await stream.until_ready()
        r.writer.swap_titles()
        r.writer.write(Put(NAMESPACE, b"old", b""))
        return (await stream.summaries(1))[0]


async def test_watch_gets_nothing_of_a_namespace_that_has_lost_its_title(
    short_tmp_path: Path,
) -> None:
    assert await first_event_after_a_swap(short_tmp_path) == "reset"


async def test_planted_watch_that_stays_with_its_id_is_found(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    follow = watch.Watch.follow_title
    monkeypatch.setattr(watch.Watch, "follow_title", lambda self, _: follow(self, self.namespace))
    assert await first_event_after_a_swap(short_tmp_path) == "put old"


async def test_watch_ends_if_no_namespace_gets_its_title(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "WATCH_TITLE_WAIT_SECONDS", 0.01)
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        r.writer.write(RenameNamespace(NAMESPACE, "spare"))
        assert await stream.summaries(1) == ["end namespace_not_found"]


async def test_wait_for_a_key_ends_when_its_title_moves(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.write(Put(OTHER_NAMESPACE, b"k", b"new"))
        headers = {"KV-Wait": "300", "If-None-Match": f'"{r.writer.put(b"k", b"old")}"'}
        await wire.send(request("GET", "/v1/words/k", headers=headers))
        await until(lambda: bool(r.gateway._key_waits._waits))
        r.writer.swap_titles()
        assert (await wire.reply()).body == b"new"


async def test_token_learns_the_id_only_of_a_namespace_that_it_may_use(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask("GET", "/v1?name=words", token=WRITER)
        history = {"history_since_ms": 0, "history_room_bytes": 2**26 - 2**14}
        assert reply.json == {"namespaces": [{"id": NAMESPACE.hex(), "title": TITLE, **history}]}
        assert (await r.ask("GET", "/v1?name=other", token=RESTRICTED)).status == 404
