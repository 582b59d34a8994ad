"""The Python mirrors: reads, callbacks, age, expiry, failures, their file, and `fork`."""

import errno
import json
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from kvp2p import AsyncClient, Client
from kvp2p.client import KeyDelete, KeyPut, RequestFailed, Unavailable
from tests.client.conftest import Connect
from tests.client.fake_server import Caller, fake_server
from tests.client.programs import printed_by
from tests.client.rig import NOWHERE, CuttingProxy
from tests.waiting import until, wait_until

pytestmark = pytest.mark.slow


def test_mirror_calls_back_with_whole_writes_and_outlives_a_failed_callback(
    connect: Connect, admin: Client, space: str, caplog: pytest.LogCaptureFixture
) -> None:
    admin.put(space, "other", "")
    version = admin.put(space, "m/large", bytes(50_000), metadata=[1])
    calls: list[object] = []
    with connect().mirror(space, "m/") as mirror:
        assert mirror == {"m/large": bytes(50_000)}
        assert (put := mirror.find("m/large"))
        assert (put.version, put.metadata) == (version, [1])
        mirror.on_change(lambda _: 1 / 0)
        mirror.on_change(calls.append)
        admin.write(space, [KeyDelete("m/large"), KeyPut("m/a", ""), KeyDelete("m/never")])
        assert wait_until(lambda: calls) == [{"m/large": None, "m/a": b""}]
    assert (mirror["m/a"], mirror.get("m/large"), len(mirror), mirror.error) == (b"", None, 1, None)
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.long
def test_start_fails_with_a_plain_error(connect: Connect, admin: Client, space: str) -> None:
    admin.put(space, "k", "v")
    with pytest.raises(RequestFailed, match="bytes_max"), connect().mirror(space, bytes_max=400):
        pass
    with pytest.raises(Unavailable), connect(NOWHERE, retry_s=0).mirror(space):
        pass
    with (
        CuttingProxy(admin.url, b"event: ready") as cuts,
        pytest.raises(Unavailable),
        connect(cuts.url, retry_s=0).mirror(space),
    ):
        pass
    with pytest.raises(KeyError), connect().mirror(space) as mirror:
        mirror["missing"]


@pytest.mark.long
def test_mirror_starts_from_its_file_and_catches_up(
    connect: Connect, admin: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "copy"
    for foreign in ("PASSWORD=only copy", '{"format": "A4"}', "null"):
        file.write_text(foreign)
        with pytest.raises(ValueError, match="not the file of"), connect().mirror(space, file=file):
            pass
        assert file.read_text() == foreign
    file.write_text('{"format": damaged')
    with connect().mirror(space, file=file) as mirror:
        headers = {"content-encoding": "br"}
        admin.write(space, [KeyPut("kept", b"\xff", headers=headers), KeyPut("gone", "")])
        wait_until(lambda: len(mirror))
    assert (list(tmp_path.iterdir()), file.stat().st_mode & 0o777) == ([file], 0o600)
    monkeypatch.setattr("kvp2p.client.mirror.FILE_AFTER_S", 60)
    with pytest.raises(Unavailable), connect(NOWHERE, retry_s=0).mirror(space, "k", file=file):
        pass
    with pytest.raises(RequestFailed, match="token"), connect(token="x").mirror(space, file=file):
        pass
    admin.delete(space, "gone")
    monkeypatch.setattr("kvp2p.client.mirror.FILE_AFTER_S", 0.1)
    calls: list[object] = []
    with (
        CuttingProxy(admin.url, b"HTTP/1.1", stays_silent=True) as silent,
        connect([silent.url, admin.url]).mirror(space, file=file) as mirror,
    ):
        assert mirror == {"kept": b"\xff", "gone": b""}
        assert getattr(mirror.find("kept"), "headers", None) == headers
        mirror.on_change(calls.append)
        silent.close()
        assert wait_until(lambda: calls) == [{"gone": None}]


@pytest.mark.long
def test_failed_save_leaves_the_old_file_and_is_repeated(
    admin: Client, space: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "full")

    def saved_keys() -> list[str]:  # not the bytes: a mirror also saves a new position
        return [put["key"] for put in json.loads(file.read_bytes())["keys"]]

    file = tmp_path / "copy"
    admin.put(space, "old", "v")
    admin.mirror(space, file=file).close()
    with admin.mirror(space, file=file):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("os.fsync", fail)
            admin.put(space, "k", "v")
            wait_until(lambda: "cannot save" in caplog.text)
            assert saved_keys() == ["old"]
        wait_until(lambda: "k" in saved_keys())
    assert list(tmp_path.iterdir()) == [file]


async def test_mirror_that_is_cut_off_ages_and_its_keys_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, goes_on = 1_000, trio.Event()
    clock = SimpleNamespace(time=lambda: now, monotonic=time.monotonic)
    monkeypatch.setattr("kvp2p.client.mirror.time", clock)

    async def serve(caller: Caller) -> None:
        if await caller.read() and not goes_on.is_set():
            put = b'event: put\ndata: {"key":"k","value":"v","expires_at":1060}\n\n'
            await caller.say(b"HTTP/1.1 200 OK\r\nKV-Lag: 30\r\n\r\n" + put)
            await caller.say(b"event: ready\ndata: {}\n\n")
            await goes_on.wait()
            await caller.say(b'event: heartbeat\ndata: {"lag_s":12}\n\n')

    calls: list[object] = []
    async with fake_server(serve) as url, AsyncClient(url) as client, client.mirror("n") as mirror:
        mirror.on_change(calls.append)
        assert (mirror["k"], mirror.age_s) == (b"v", 30)
        goes_on.set()
        await until(lambda: mirror.error)
        now += 60
        assert (mirror.get("k"), len(mirror), list(mirror), mirror.age_s) == (None, 0, [], 72)
        await until(lambda: calls == [{"k": None}])


@pytest.mark.long
def test_mirror_keeps_its_keys_while_it_is_refused_and_ends_with_its_client(
    admin: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.client.mirror.REFUSED_PAUSE_S", 0.1)
    admin.put(space, "old", "")
    with Client() as client:
        mirror = client.mirror(space)
        admin.delete_namespace(space)
        assert "namespace" in str(wait_until(lambda: mirror.error))
        assert list(mirror) == ["old"]
        admin.create_namespace(space)
        admin.put(space, "new", "")
        wait_until(lambda: list(mirror) == ["new"])
        assert mirror.error is None
    assert "kvp2p.mirror" not in [thread.name for thread in threading.enumerate()]


FORK = """
import gc, os, sys, time, warnings, kvp2p
warnings.filterwarnings("ignore", "This process")  # has threads
client = kvp2p.Client()
mirror = client.mirror(sys.argv[1])
if is_parent := os.fork():
    print(os.wait()[1])
gc.collect()
client.put(sys.argv[1], str(is_parent), "")
while str(is_parent) not in mirror:
    time.sleep(0.01)
"""


@pytest.mark.long
def test_mirror_stays_current_in_parent_and_child_of_fork(space: str) -> None:
    assert printed_by(FORK, space) == "0\n"
