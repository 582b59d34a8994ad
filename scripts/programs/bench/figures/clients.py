"""Measures what users pay: for a get of the clients, for a command, and for a limited token.

Each row is compared with another one of the same repetition. The clients and the commands are used
only as a user would: by their public API, and on the command line.
"""

import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p import Client
from kvp2p.core.errors import KvError
from kvp2p.core.limits import (
    BULK_ITEMS_MAX,
    TOKEN_BYTES_PER_SECOND_MAX,
    TOKEN_REQUESTS_PER_SECOND_MAX,
)
from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import protocols, servers, templates
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import Namespace, bulk_body, status_of
from scripts.programs.bench.peers.templates import KEY, PLAIN_KEY, Template, random_numbers
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most
from scripts.programs.bench.timed_gets import Job
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import REDIS_PY, installed

PREFIX: Final = "user"  # of all keys
SHARE_OF_SECONDS: Final = 0.3  # of `--seconds`, for each load
TASKS: Final = (1, 100, 1_000)
CONNECTIONS: Final = 32
PROGRAM_SECONDS_MAX: Final = 600.0
_KVP2P: Final = (sys.executable, "-m", "kvp2p")
_IMPORTS: Final = "import http.client, json, ssl"
_RATES: Final = {
    "requests_per_second": TOKEN_REQUESTS_PER_SECOND_MAX,
    "bytes_per_second": TOKEN_BYTES_PER_SECOND_MAX,
}


class Work(NamedTuple):
    """A row of the table. Its time may be `ratio_max` times that of the row `beside`."""

    what: str
    beside: str = ""
    ratio_max: float | None = None


Times = Mapping[Work, float]  # of one repetition


def measure(effort: Effort, parts: Sequence[str] = ()) -> Figure:
    """Measure some of PARTS, or all."""
    chosen = [name for name in PARTS if name in parts or not parts]
    rows: list[Row] = []
    for name in chosen:
        effort.show(f"clients: {name}")
        try:
            rows += PARTS[name](effort)
        except KvError as error:
            raise CannotMeasure(repr(error)) from error
    return Figure("clients", _method(effort), effort.repetitions, tuple(rows))


def _method(effort: Effort) -> str:
    return (
        f"all nodes have default settings and one gateway. Gets read random ones of {_keys(effort)}"
        f" keys, with values of {templates.VALUE_BYTES_MIN} to {templates.VALUE_BYTES_MAX} B, for "
        f"{effort.seconds * SHARE_OF_SECONDS:g} s. Clients and commands have a token for one "
        "namespace and one prefix. `client µs` is the processor time of the client's process for "
        "each get; redis-py reads from a Redis server, without hiredis. `processor ms` is that of "
        "a whole command. `wall s` is the time for all keys, which are new and in random order, "
        "at the leader of three nodes. The bulk route is Cloudflare's, with one request of "
        f"{BULK_ITEMS_MAX} keys at a time. `gateway µs` is the processor time of the gateway for "
        f"each GET, on {CONNECTIONS} connections. Each ETag is that of its key: the present one "
        "for 304, and an earlier one for 200. `a proxy` changes between two tokens with a prefix "
        "and rates, and adds a client's address and a request id. `to X` is the time, divided by "
        "that of X in the same repetition."
    )


def _keys(effort: Effort) -> int:
    return effort.pick(2_000, 100_000)


def rows_of(runs: Sequence[Times], unit: str, ratio: str) -> list[Row]:
    """Return a row for each work: its time in the column `unit`, and its `ratio` and goal."""
    rows = []
    for work in runs[0]:
        cells = {unit: Spread.of([run[work] for run in runs])}
        if work.beside:
            cells[ratio] = Spread.of([run[work] / run[Work(work.beside)] for run in runs])
        goals = () if work.ratio_max is None else (at_most(work.ratio_max, ratio),)
        rows.append(Row(work.what, cells, goals))
    return rows


def _in_turn(effort: Effort, timers: Mapping[Work, Callable[[], float]]) -> list[Times]:
    return [{work: timer() for work, timer in timers.items()} for _ in range(effort.repetitions)]


def _client(namespace: Namespace) -> Client:
    return Client(f"http://{namespace.address.host}", namespace.address.token)


def with_token(namespace: Namespace, *permissions: str, **limits: object) -> Namespace:
    """Return the namespace with a new token, which may use no other one."""
    address = namespace.address
    wanted = {"name": "bench", "permissions": permissions, "namespaces": [address.namespace]}
    with _client(namespace) as client:
        token = client.admin("POST", "/tokens", wanted | limits)["token"]
    return namespace._replace(address=address._replace(token=token))


def output_of(*words: str | Path, at: Namespace | None = None) -> bytes:
    """Run a program, and return its output. `at` has the node and the token for a command."""
    env = dict(os.environ)
    if at is not None:
        env |= {"KVP2P_URL": f"http://{at.address.host}", "KVP2P_TOKEN": at.address.token}
    try:
        done = subprocess.run(
            words, cwd=ROOT, env=env, capture_output=True, timeout=PROGRAM_SECONDS_MAX, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise CannotMeasure(f"{words[1:4]} took over {PROGRAM_SECONDS_MAX:g} s") from error
    if done.returncode:
        raise CannotMeasure(f"{words[1:4]} failed: {done.stderr[-600:].decode(errors='replace')}")
    return done.stdout


# --- a get of the clients


def _measure_gets(effort: Effort) -> list[Row]:
    keys, seconds = _keys(effort), effort.seconds * SHARE_OF_SECONDS
    redis_python = installed(REDIS_PY) / "bin" / "python"
    with (
        tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as directory,
        servers.redis(Path(directory), keys) as (redis,),
        Cluster(1) as running,
    ):
        namespace = Namespace.create(status_of(running), "bench")
        namespace.fill(keys)
        reader = with_token(namespace, "read", prefixes=[PREFIX])
        job = Job("blocking", f"http://{reader.address.host}", keys, seconds, "bench")
        theirs = Job("redis", f"redis://{servers.HOST}:{redis.port}", keys, seconds)
        timers = {
            Work("redis-py"): partial(_get_us, theirs, python=redis_python),
            Work("Client.get", "redis-py", 3): partial(_get_us, job, reader),
        }
        for library in ("asyncio", "trio"):
            for tasks in TASKS:
                work = Work(f"AsyncClient.get × {tasks}, {library}", "redis-py", 6)
                timers[work] = partial(_get_us, job._replace(library=library, tasks=tasks), reader)
        return rows_of(_in_turn(effort, timers), "client_µs", "to_redis-py")


def _get_us(job: Job, at: Namespace | None = None, python: str | Path = sys.executable) -> float:
    return float(
        output_of(python, "-m", "scripts.programs.bench.timed_gets", json.dumps(job), at=at)
    )


# --- one command


def _measure_command(effort: Effort) -> list[Row]:
    keys = _keys(effort)
    with Cluster(1) as running:
        namespace = Namespace.create(status_of(running), "bench")
        namespace.fill(keys)
        reader = with_token(namespace, "read", prefixes=[PREFIX])

        def get_ms() -> float:
            return _processor_ms(*_KVP2P, "get", "bench", KEY % random.randrange(keys), at=reader)

        get_ms()  # Python compiles the modules
        bare = Work(f'python -c "{_IMPORTS}"')
        timers: dict[Work, Callable[[], float]] = {
            bare: partial(_processor_ms, sys.executable, "-c", _IMPORTS),
            Work("kvp2p get", bare.what, 4): get_ms,
        }
        return rows_of(_in_turn(effort, timers), "processor_ms", "to_python")


def _processor_ms(*words: str, at: Namespace | None = None) -> float:
    """Return the mean processor time of some runs of a program."""
    runs = 3
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    for _ in range(runs):
        output_of(*words, at=at)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) / runs * 1e3


# --- commands for many keys

_BULK, _LIST = Work("the bulk route"), Work("Client.list with values")


def _measure_batches(effort: Effort) -> list[Row]:
    writes, reads = [], []
    with Cluster(3) as running:
        for number in range(effort.repetitions):
            effort.show(f"clients: batches, repetition {number + 1}")
            status = status_of(running)
            for_bulk, for_commands = (
                with_token(Namespace.create(status, title), "read", "write", prefixes=[PREFIX])
                for title in (f"bulk-{number}", f"commands-{number}")
            )
            numbers = random.sample(range(1_000_000_000), _keys(effort))
            times = _time_commands(for_commands, numbers, running.directory / "keys.json")
            writes.append({_BULK: _time_bulk(for_bulk, numbers), **times[0]})
            reads.append(times[1])
    return rows_of(writes, "wall_s", "to_bulk_route") + rows_of(reads, "wall_s", "to_list")


def _time_bulk(namespace: Namespace, numbers: Sequence[int]) -> float:
    firsts = range(0, len(numbers), BULK_ITEMS_MAX)
    bodies = [bulk_body(numbers[first : first + BULK_ITEMS_MAX]) for first in firsts]
    began = time.perf_counter()
    for body in bodies:
        namespace.write_bulk(body)
    return time.perf_counter() - began


def _time_commands(namespace: Namespace, numbers: Sequence[int], file: Path) -> tuple[Times, Times]:
    """Return the times of the commands that write, and those of the two ways to read."""
    name, keys = namespace.address.namespace, len(numbers)

    def seconds_for(command: str, *words: str | Path, keys_after: int) -> float:
        began = time.perf_counter()
        output_of(*_KVP2P, command, name, "--prefix", PREFIX, *words, at=namespace)
        took_s = time.perf_counter() - began
        _require_keys(command, sum(1 for _ in client.list(name, PREFIX)), keys_after)
        return took_s

    file.write_bytes(bulk_body(numbers))
    with _client(namespace) as client:
        import_s = seconds_for("import", file, keys_after=keys)
        began = time.perf_counter()
        _require_keys("a list", sum(1 for _ in client.list(name, PREFIX, values=True)), keys)
        list_s = time.perf_counter() - began
        file.unlink()
        export_s = seconds_for("export", "--output", file, keys_after=keys)
        _require_keys("export", len(json.loads(file.read_bytes())), keys)
        version = client.put(name, KEY % numbers[0], templates.VALUES[0])
        delete_s = seconds_for("delete", "--yes", "--save-old", os.devnull, keys_after=0)
        undo_s = seconds_for("undo", "--to", version, "--yes", keys_after=keys)
    return (
        {
            Work(f"import of {keys} keys", _BULK.what, 2): import_s,
            Work("delete --prefix", _BULK.what, 2): delete_s,
            Work("undo", _BULK.what, 4): undo_s,
        },
        {_LIST: list_s, Work("export", _LIST.what, 1.5): export_s},
    )


def _require_keys(what: str, found: int, expected: int) -> None:
    if found != expected:
        raise CannotMeasure(f"the result of {what} has {found} keys, and not {expected}")


# --- the gateway

_ADMIN: Final = Work("GET with an admin token")
# The speed of a machine changes from second to second, by more than these loads differ. So each
# repetition sends them in this many short turns.
_TURNS: Final = 9
_PREPARED: Final = 50_000  # requests of a load. They are built before it is timed


def _measure_gateway(effort: Effort) -> list[Row]:
    keys, seconds = _keys(effort), effort.seconds * SHARE_OF_SECONDS
    with Cluster(1) as running:
        node = running.leader()
        first, second = (Namespace.create(status_of(running), title) for title in "ab")
        first.fill(keys, PLAIN_KEY)
        earlier = _versions(first)
        for namespace in (first, second):
            namespace.fill(keys, PLAIN_KEY)
        present = _versions(first)
        prefixed, other = (with_token(first, "read", prefixes=[PREFIX]) for _ in range(2))
        rated = with_token(first, "read", **_RATES)
        limited = [with_token(first, "read", prefixes=[PREFIX], **_RATES) for _ in range(2)]

        def gets(*at: Namespace, template: Template = templates.PLAIN_GET) -> Iterator[bytes]:
            each = [template.requests(place.address, random_numbers(keys)) for place in at]
            return chain.from_iterable(zip(*each, strict=True))

        def with_line(line: bytes, versions: Sequence[bytes]) -> Iterator[bytes]:
            numbers = list(islice(random_numbers(keys), _PREPARED))
            requests = templates.PLAIN_GET.requests(first.address, iter(numbers))
            for number, request in zip(numbers, requests, strict=True):
                yield b"%b%b\r\n\r\n" % (request[:-2], line % versions[number])

        def timer(requests: Iterator[bytes], status: int = 200) -> Callable[[], float]:
            prepared = list(islice(requests, _PREPARED))
            # Each connection has requests of its own, so each one changes between the tokens.
            share = len(prepared) // CONNECTIONS
            conversation = protocols.kvp2p_gets(
                lambda number: cycle(prepared[number * share : (number + 1) * share]), status
            )
            load = Load(node.data_port, node.pids()["gateways"], conversation)
            return lambda: load.measure(CONNECTIONS, seconds / _TURNS).server_us

        condition = b'If-None-Match: "%b"'
        with_goal = {
            "a token with a prefix": timer(gets(prefixed)),
            "a token with rates": timer(gets(rated)),
            "If-None-Match, 304": timer(with_line(condition, present), 304),
            "If-None-Match, 200": timer(with_line(condition, earlier)),
            "two tokens in turn": timer(gets(prefixed, other)),
            "two namespaces in turn": timer(gets(first, second)),
        }
        without_goal = {
            "KV-Min-Version": timer(with_line(b"KV-Min-Version: %b", present)),
            "a proxy": timer(gets(*limited, template=templates.PROXIED_GET)),
        }
        timers = {
            _ADMIN: timer(gets(first)),
            **{Work(what, _ADMIN.what, 1.5): timed for what, timed in with_goal.items()},
            **{Work(what, _ADMIN.what): timed for what, timed in without_goal.items()},
        }
        runs = []
        for _ in range(effort.repetitions):
            turns = [{work: timed() for work, timed in timers.items()} for _ in range(_TURNS)]
            runs.append({work: statistics.fmean(turn[work] for turn in turns) for work in timers})
        return rows_of(runs, "gateway_µs", "to_admin_token")


def _versions(namespace: Namespace) -> list[bytes]:
    """Return the version of each key, in the order of the keys' numbers."""
    with _client(namespace) as client:
        found = {key.name: key.version for key in client.list(namespace.address.namespace)}
    return [found[PLAIN_KEY % number].encode() for number in range(len(found))]


PARTS: Final[dict[str, Callable[[Effort], list[Row]]]] = {
    "gets": _measure_gets,
    "command": _measure_command,
    "batches": _measure_batches,
    "gateway": _measure_gateway,
}
