"""No reader of a mirror sees half a write: in Python and JavaScript, with the same checks."""

import json
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest
import trio

from kvp2p import Client
from kvp2p.client import Unavailable
from tests.client.fake_server import Caller, answer, fake_server, refusal
from tests.client.mirror_checker import WRITERS, check, keys_after, write_until
from tests.client.programs import PACKAGE
from tests.client.rig import KINDS, CuttingProxy, client_of_kind, until_ready
from tests.programs import running_program
from tests.system.cluster.rig import running_cluster, until_equal
from tests.waiting import WAIT_S, wait_until

State = dict[str, str]
READER = """
const { Client } = await import(process.argv[1]);
const [token, ...url] = process.argv.slice(2);
const mirror = await new Client({ url, token }).mirror("space");
const pair = ([key, value]) => [key, value.text().trim()];
const print = () => console.log(JSON.stringify(Object.fromEntries([...mirror].map(pair))));
mirror.onChange(print);
setInterval(print, 20);
"""


@contextmanager
def reading(kind: str, urls: list[str], token: str) -> Iterator[list[State]]:
    """Yield a growing list of the states that a mirror shows: in callbacks, and between them."""
    seen: list[State] = []
    lock, stop = threading.RLock(), threading.Event()

    def note(state: State) -> None:
        if seen[-1:] != [state]:
            seen.append(state)

    def look(*_: object) -> None:
        with lock:
            note({key: value.decode().strip() for key, value in mirror.items()})

    def keep_looking() -> None:
        while not stop.wait(0.005):
            look()

    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor())
        if kind == "javascript":
            command = ["node", "--input-type=module", "-e", READER, f"{PACKAGE}/kvp2p.js", token]
            node = stack.enter_context(running_program([*command, *urls], stdout=subprocess.PIPE))
            states = map(note, map(json.loads, node.stdout or ()))
            reader: Any = pool.submit(lambda: list(states))
        else:
            client = stack.enter_context(client_of_kind(kind, urls, token))
            mirror = stack.enter_context(client.mirror("space"))
            mirror.on_change(look)
            if kind == "trio":  # a slow reader finds large values replaced
                mirror.on_change(lambda _: time.sleep(0.5 * (len(seen) % 30 == 0)))
            stack.callback(stop.set)
            reader = pool.submit(keep_looking)
        wait_until(lambda: seen)
        yield seen
        assert reader.running(), reader.result()


def test_checker_rejects_each_state_with_a_part_of_a_write() -> None:
    old, new = ({key: str(number) for key, number in keys_after("a", at).items()} for at in (5, 6))
    check(old)
    check(new)
    for wrong in (old | new, old | {"a/slot2": "6"}, new | {"a/large": "8"}, {"a/last": "5"}):
        with pytest.raises(AssertionError):
            check(wrong)


@pytest.mark.exhaustive
def test_readers_see_only_whole_writes_while_nodes_are_killed() -> None:
    with ExitStack() as stack:
        # Without a history, a watch that was away gets `skipped`.
        cluster = stack.enter_context(running_cluster(settings={"store.history_bytes_max": 0}))
        urls, token = cluster.urls, cluster.token
        client = cluster.client(retry_s=60)
        client.create_namespace("space")
        trio.run(until_equal, cluster)
        # A watch that moves to n3 has lost its position, and gets `reset`.
        forgetful = CuttingProxy(urls[2], b"never sent", rewrite=(rb"after=[\w-]+", b"after=0"))
        first = stack.enter_context(CuttingProxy(urls[0], b"never sent"))
        way = [first.url, urls[1], stack.enter_context(forgetful).url]
        readers = [
            stack.enter_context(reading(kind, way, token)) for kind in (*KINDS, "javascript")
        ]
        pool, stop = stack.enter_context(ThreadPoolExecutor()), threading.Event()
        stack.callback(stop.set)
        writers = [pool.submit(write_until, stop, client, "space", writer) for writer in WRITERS]

        def wait_for_more_states() -> None:
            goals = [(seen, len(seen) + 40) for seen in readers]
            wait_until(lambda: all(len(seen) >= goal for seen, goal in goals))

        wait_for_more_states()
        cluster.kill("n1")
        wait_for_more_states()
        first.close()  # or the watches would return to n1
        cluster.restart("n1")
        cluster.kill("n2")
        wait_for_more_states()
        stop.set()
        for writer in writers:
            writer.result()
        with Client(urls[2], token, retry_s=60) as n3:
            n3.get("space", "a/last", linearizable=True)
            puts = until_ready(n3.watch("space", values=True))
        final = {put.key: (put.value or b"").decode().strip() for put in puts}
        wait_until(lambda: all(seen[-1] == final for seen in readers))
    for seen in readers:
        for state in seen:
            check(state)


def stream_of(script: str) -> bytes:
    """Return the events of a script. `a=1` is a put, `a=1+` one with `more`, and `a=1@` one that
    expires in an hour. `a=L` has a large value, and `skipped:a` stands for the other kinds.
    With `~` at its end, an event has `catching_up`.
    """
    stream, in_an_hour = "", int(time.time()) + 3_600
    for word in script.split():
        key, is_put, value = word.rstrip("+@~").partition("=")
        kind, _, key = ("put", "", key) if is_put else key.partition(":")
        data = {"key": key, "version": value or "2", "value": value.strip("L"), "more": "+" in word}
        data = {name: value for name, value in data.items() if value} if key else {"lag_s": 0}
        data |= {"expires_at": in_an_hour} if "@" in word else {}
        data |= {"catching_up": True} if "~" in word else {}
        stream += f"event: {kind}\ndata: {json.dumps(data)}\nid: p\n\n"
    return stream.encode()


# The events after `a=1 b=1 ready`, and all states that follow. `|` is a new connection. The large
# value of `a` has been replaced, and that of `c` is `L`.
SCRIPTS = {
    "group that is cut": ("a=2+ | a=2+ b=2 ready", ["a2 b2"]),
    "skipped in a group": ("skipped:a+ b=2 c=3 a=4", ["a4 b2 c3"]),
    "skipped before a break": ("skipped:a b=2 | delete:a ready", ["b2"]),
    "skipped without a sequel": ("skipped:a b=2 heartbeat heartbeat c=9 | b=2 ready", ["b2"]),
    "reset that is cut": ("reset a=2 | reset a=3 c=3 ready", ["a3 c3"]),
    "large values": ("a=L b=2 a=3 c=L b=4", ["a3 b2", "a3 b2 cL", "a3 b4 cL"]),
    "skipped while ready waits": ("reset a=L ready skipped:b c=2 a=3 b=4", ["a3 b4 c2"]),
    "catching up": ("a=2~ b=2~ heartbeat~ a=3~ caught_up", ["a3 b2"]),
    "catching up across a break": ("a=2~ | ready~ c=L~ | a=3 ready", ["a3 b1 cL"]),
    "always behind": ("a=2~ a=3~ caught_up a=4~ a=5~ caught_up a=6~", ["a3 b1", "a5 b1"]),
    "catching up after a reset": ("reset c=L ready~ a=2~ caught_up", ["a2 cL"]),
    "common expiry": ("a=2@+ b=2@ expired:a expired:b c=3", ["a2 b2", "", "c3"]),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", ["blocking", "javascript"])
@pytest.mark.parametrize("name", SCRIPTS)
async def test_mirror_shows_exactly_the_whole_states(kind: str, name: str) -> None:
    script, states = SCRIPTS[name]
    connections, is_reading = script.split("|"), trio.Event()

    async def serve(caller: Caller) -> None:
        while (requests := await caller.read()) and b"?watch" not in requests[0].line:
            is_kept = b"/space/c?raw " in requests[0].line
            value = answer(200, b"L", b"KV-Version: L")
            await caller.say(value if is_kept else refusal(412, "precondition_failed", "no"))
        if not requests:
            return
        await caller.say(b"HTTP/1.1 200 OK\r\n\r\n")
        if not is_reading.is_set():
            await caller.say(stream_of("a=1 b=1 ready"))
            await is_reading.wait()
        await caller.say(stream_of(connections.pop(0)))
        if not connections:
            await caller.read()

    def read(url: str) -> list[str]:
        with reading(kind, [url], "kv_any") as seen:
            trio.from_thread.run_sync(is_reading.set)
            wait_until(lambda: len(seen) > len(states))
        return [" ".join(sorted(map("".join, state.items()))) for state in seen]

    async with fake_server(serve) as url:
        assert await trio.to_thread.run_sync(read, url) == ["a1 b1", *states]


STARTER = """
const { Client } = await import(process.argv[1]);
const client = new Client({ url: process.argv[2], token: "kv_any", retrySeconds: 0 });
await client.mirror("space").catch((error) => console.log(error.retryable && error.message));
"""
# What a node sends again and again after `a=1`, and the reason that ends the start.
OBSTACLES = {
    "catching up": (stream_of("ready~"), "the node is catching up"),
    "arriving value": (b'event: heartbeat\ndata: {"lag_s":0,"waiting":"a film"}\n\n', "a film"),
    "no reason": (stream_of("heartbeat"), "has not sent all keys"),
    "value that is always replaced": (stream_of("a=L ready"), "changes faster"),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", ["blocking", "trio", "javascript"])
@pytest.mark.parametrize("name", OBSTACLES)
async def test_start_without_a_file_ends_with_the_reason(kind: str, name: str) -> None:
    events, reason = OBSTACLES[name]

    async def serve(caller: Caller) -> None:
        while (requests := await caller.read()) and b"?watch" not in requests[0].line:
            await caller.say(refusal(412, "precondition_failed", "no"))
        with suppress(trio.BrokenResourceError):
            await caller.say(b"HTTP/1.1 200 OK\r\n\r\n" + stream_of("a=1"))
            while requests:
                await caller.say(events)
                await trio.sleep(0.2)

    def start(url: str) -> str:
        if kind == "javascript":
            command = ["node", "--input-type=module", "-e", STARTER, f"{PACKAGE}/kvp2p.js", url]
            return subprocess.check_output(command, text=True, timeout=WAIT_S)
        with (
            client_of_kind(kind, [url], "kv_any", retry_s=0) as client,
            pytest.raises(Unavailable) as raised,
            client.mirror("space"),
        ):
            pass
        return str(raised.value)

    async with fake_server(serve) as url:
        assert reason in await trio.to_thread.run_sync(start, url)
