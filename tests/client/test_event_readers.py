"""The usual libraries for server-sent events read a watch, and come back after a refusal."""

import json
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.system_rows import Permission
from scripts.programs.third_party.installing import SSE_NPM, SSE_PYTHON, installed
from tests.http.gateway.rig import READER, Rig, rig
from tests.http.gateway.tokens import url_token

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(180)]

SOURCES = Path(__file__).parent / "event_readers/sources.cjs"
JAVASCRIPT = ("node", "eventsource", "polyfill", "fetch")
# Each program prints a line for each event that its library reports: the name and the data.
START = """
import sys
url = sys.argv[1]
def parse(pieces):
    rest = b""
    for piece in pieces:
        *blocks, rest = (rest + piece).split(b"\\n\\n")
        for block in blocks:
            fields = dict(line.split(": ", 1) for line in block.decode().split("\\n"))
            print(fields["event"], fields["data"])
"""
PYTHON = {
    "requests-lines": """
import requests
parse(line + b"\\n" for line in requests.get(url, stream=True).iter_lines())""",
    "requests-content": """
import requests
parse(requests.get(url, stream=True).iter_content(None))""",
    "urllib3": """
import urllib3
parse(urllib3.request("GET", url, preload_content=False, timeout=None).stream())""",
    "sseclient": """
import requests, sseclient
for one in sseclient.SSEClient(requests.get(url, stream=True)).events():
    print(one.event, one.data)""",
    "httpx-sse": """
import httpx, httpx_sse
with httpx_sse.connect_sse(httpx.Client(timeout=None), "GET", url) as source:
    for one in source.iter_sse():
        print(one.event, one.data)""",
}
PERL = r"""
$| = 1;
my $rest = "";
my $print = sub {
    $rest .= shift;
    while ($rest =~ s/\A(.*?)\n\n//s) {
        my %fields = map { split /: /, $_, 2 } split /\n/, $1;
        print "$fields{event} $fields{data}\n";
    }
};
exit !HTTP::Tiny->new(timeout => 600)->get($ARGV[0], {data_callback => $print})->{success};
"""


class Reader:
    """A running program that watches."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self._unread = b""

    async def next(self) -> tuple[str, Any]:
        """Return the next event that the library has reported. Its data must be JSON."""
        assert self.process.stdout is not None
        while b"\n" not in self._unread:
            received = await self.process.stdout.receive_some()
            assert received, "the program has ended"
            self._unread += received
        line, _, self._unread = self._unread.partition(b"\n")
        name, _, data = line.decode().partition(" ")
        return name, json.loads(data)

    async def count(self, wanted: str, count: int, *, among: set[str]) -> None:
        """Wait for `count` events with the name `wanted`. Only `among` may come between."""
        while count:
            name, data = await self.next()
            assert name in {wanted, *among}, data
            count -= name == wanted


@pytest.fixture(scope="module")
def folders() -> tuple[Path, Path]:
    return installed(SSE_PYTHON), installed(SSE_NPM)


@asynccontextmanager
async def reading(
    r: Rig, folders: tuple[Path, Path], library: str, token: str, count: int = 1
) -> AsyncIterator[Reader]:
    url = f"http://127.0.0.1:{r.port}/v1/words?watch&values&token={await url_token(r, '', token)}"
    command: list[str | Path] = ["perl", "-MHTTP::Tiny", "-e", PERL, url]
    if library in PYTHON:
        command = [folders[0] / "bin/python", "-uc", START + PYTHON[library], url]
    elif library in JAVASCRIPT:
        command = ["node", "--experimental-eventsource", SOURCES, library, url, str(count)]
    variables = {"PATH": os.environ["PATH"], "NODE_PATH": str(folders[1] / "node_modules")}
    process = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE, env=variables)
    assert process.stdout is not None
    try:
        yield Reader(process)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stdout.aclose()


@pytest.mark.parametrize("library", [*PYTHON, "perl", *JAVASCRIPT])
async def test_library_reports_each_event_at_once_and_no_others(
    short_tmp_path: Path, folders: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch, library: str
) -> None:
    # Without heartbeats, an event that waits in a buffer never arrives.
    heartbeat = "kvp2p.http.gateway.native.watch.WATCH_HEARTBEAT_SECONDS"
    monkeypatch.setattr(heartbeat, 3_600)
    async with rig(short_tmp_path) as r, reading(r, folders, library, READER) as reader:
        assert await reader.next() == ("ready", {})
        for value in ("1", "é\u2028\r\n\n" * 4_000):
            r.writer.put(b"k", value.encode())
            name, data = await reader.next()
            assert (name, data["value"]) == ("put", value)
        monkeypatch.setattr(heartbeat, 0.05)
        r.gateway._watchers._heartbeats_at = 0
        assert await reader.next() == ("heartbeat", {"lag_s": 0})
        r.writer.revoke(READER)
        await reader.count("end", 1, among={"heartbeat"})
        if library not in JAVASCRIPT:
            assert await reader.process.wait() == 0, "the response has a proper end"


@pytest.mark.exhaustive
@pytest.mark.parametrize("library", JAVASCRIPT)
async def test_twenty_sources_of_a_limited_token_all_begin_and_continue_after_a_break(
    short_tmp_path: Path, folders: tuple[Path, Path], library: str
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("limited", Permission.READ, requests_per_second=5)
        r.writer.put(b"old", b"1")
        async with reading(r, folders, library, "limited", 20) as reader:
            await reader.count("ready", 20, among={"put", "end", "heartbeat"})
            for watcher in list(r.gateway._watchers._all):
                watcher.close()
            # A source that starts over would get the old key again.
            await reader.count("ready", 20, among={"end", "heartbeat"})
            r.writer.put(b"new", b"1")
            await reader.count("put", 20, among={"heartbeat"})
