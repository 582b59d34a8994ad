"""Measures a site behind a thin line: large values and writes, and what a night offline costs.

The line is a TCP proxy before the mesh port of the member. All links of the site share its rate.
"""

import math
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

import trio

from kvp2p import Client
from kvp2p.client import KeyPut
from kvp2p.client.errors import Unavailable
from kvp2p.core.errors import KvError
from kvp2p.runtime.config import CONFIG_FILE
from kvp2p.testing.faulty_links import PIECE_SECONDS, FaultLink, Faults, ProxiedConnection, tune
from kvp2p.testing.state_file import HOST
from scripts.programs.bench.edges.costs import PRICES, prices
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node

ROUND_TRIP_MS = 600
EDGES = 3
NAMESPACE = "shop"
# The goals.
TIME_RATIO_MAX = 1.3
BYTES_RATIO_MAX = 1.15
SMALL_WRITE_S_MAX = 5
NIGHT_BYTES_MAX = 30_000
DELETE_BYTES_MAX = 5_000

CHANGED_PRICES = 100
OWN_WRITE_BYTES = 120_000
SHORT_NIGHT = {"replication.purge_after_ms": 500, "replication.purge_interval_ms": 200}

METHOD = (
    f"Thin line: a site of {EDGES} real edges reaches a member through a proxy with a round trip "
    f"of {ROUND_TRIP_MS} ms, whose rate all their links share. It counts bytes of TLS, without the "
    "heads of packets. One value of random bytes is written, once for each rate. Meanwhile the "
    "member and each edge in turn get small writes, and the slowest one counts. Own write: an "
    "edge that is not the root writes random bytes, while the member writes one price after the "
    f"other. Night: the site is off while {CHANGED_PRICES} random ones of {PRICES} prices change, "
    "and a deleted key is purged. All bytes count, in both directions, from its start until it has "
    "the prices."
)


class _CountingLink(FaultLink):
    passed_bytes = 0

    def note_passed(self, byte_count: int) -> None:
        self.passed_bytes += byte_count
        if self.faults.rate_kbps:  # make up for a late timer, or the line would be slower
            begin = max(self.free_at, trio.current_time() - 2 * PIECE_SECONDS)
            self.free_at = begin + byte_count / (self.faults.rate_kbps * 125)


class ThinLine:
    """A proxy in a thread. It listens on `port`, and connects to `target_port`."""

    def __init__(self, stack: ExitStack) -> None:
        self.target_port = 0
        self._up, self._down = _CountingLink("site", "member"), _CountingLink("member", "site")
        self._listener = stack.enter_context(socket.create_server((HOST, 0)))
        self.port: int = self._listener.getsockname()[1]
        self._scope = trio.CancelScope()
        started = threading.Event()
        thread = threading.Thread(target=trio.run, args=(self._serve, started), daemon=True)
        thread.start()
        started.wait()
        stack.callback(thread.join)
        stack.callback(lambda: self._token.run_sync_soon(self._scope.cancel))

    @property
    def bytes_to_site(self) -> int:
        return self._down.passed_bytes

    @property
    def bytes_both_ways(self) -> int:
        return self._up.passed_bytes + self._down.passed_bytes

    def throttle(
        self, rate_kbps: int, round_trip_ms: int = ROUND_TRIP_MS, *, up_kbps: int = 0
    ) -> None:
        """Limit both directions. `up_kbps` is another rate for that to the member."""
        for link, kbps in ((self._up, up_kbps or rate_kbps), (self._down, rate_kbps)):
            faults = Faults(delay_ms=round_trip_ms // 2, rate_kbps=kbps)
            trio.from_thread.run_sync(link.set, faults, trio_token=self._token)

    async def _serve(self, started: threading.Event) -> None:
        self._token = trio.lowlevel.current_trio_token()
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listener.dup()))
        started.set()
        with self._scope:
            await trio.serve_listeners(self._forward, [listener])

    async def _forward(self, stream: trio.SocketStream) -> None:
        await trio.sleep(2 * self._up.faults.delay_ms / 1_000)  # the handshake of TCP
        with suppress(OSError):
            far = tune(socket.create_connection((HOST, self.target_port)))
            near = tune(socket.socket(fileno=stream.socket.detach()))
            await ProxiedConnection(self._up, self._down, near, far).run()


class Shop(NamedTuple):
    """A member, and the edges of a site that hold NAMESPACE, and may write and queue there."""

    line: ThinLine
    member: Client
    edges: list[Client]
    leader: Node
    nodes: list[Node]  # those of `edges`


@contextmanager
def shop(edges: int = EDGES, settings: Mapping[str, object] | None = None) -> Iterator[Shop]:
    """Start a member and a site, and wait until the site has one upstream link."""
    with ExitStack() as stack:
        line = ThinLine(stack)
        running = stack.enter_context(Cluster(1, settings=settings))
        _put_behind(line, leader := running.leader())
        member = running.client()
        member.create_namespace(NAMESPACE)
        token = leader.new_token("read", "write", name="tills")
        nodes = [running.add_edge(queue=[NAMESPACE], site="shop") for _ in range(edges)]

        def has_one_root() -> bool:
            upstreams = [edge["upstream"] for edge in member.admin("GET", "/edges")["edges"]]
            return all(upstreams) and upstreams.count(leader.name) == 1

        _wait_until(has_one_root, 60, "the site has no single root")
        clients = [running.client(node, token=token) for node in nodes]
        yield Shop(line, member, clients, leader, nodes)


def _put_behind(line: ThinLine, node: Node) -> None:
    """Restart the only member of a cluster, so that it names the port of the line to its edges."""
    line.target_port = node.record.mesh_port
    node.stop()
    settings = node.directory / CONFIG_FILE
    settings.write_text(f"advertise_mesh_port = {line.port}\n{settings.read_text()}")
    node.start()


def measure_rows(effort: Effort) -> tuple[Row, ...]:
    """Measure all rates at the same time, because they mostly wait."""
    size = effort.pick(100_000, 2_000_000)
    rates = (128,) if effort.is_quick else (32, 128)
    effort.show(f"edges: {size} bytes over thin lines; about {size // 110 // rates[0]} s")
    nights = _measure_nights(effort.pick(2_000, PRICES))
    with ThreadPoolExecutor() as threads:
        rows = [threads.submit(_measure, size, rate_kbps) for rate_kbps in rates]
        rows.append(threads.submit(_measure_own_write, effort.pick(30_000, OWN_WRITE_BYTES)))
        return (*(row.result() for row in rows), *nights)


def _measure_nights(count: int) -> list[Row]:
    rows = []
    with shop(1, SHORT_NIGHT) as site:
        keys = fill_with_prices(site, count)
        for deleted in (0, 10):
            carried = bytes_after_a_night(site, keys, deleted)
            rows.append(
                Row(
                    f"a night with {CHANGED_PRICES} changed and {deleted} deleted prices",
                    {"line_mb": Spread.of([carried / 1e6])},
                    (at_most((NIGHT_BYTES_MAX + deleted * DELETE_BYTES_MAX) / 1e6, "line_mb"),),
                )
            )
    return rows


def fill_with_prices(site: Shop, count: int) -> list[str]:
    """Give the site its prices. Return their keys, in random order."""
    values = prices(count)
    site.member.put_many(NAMESPACE, values)
    site.member.put(NAMESPACE, "filled", b"")
    _wait_until(lambda: _all_have(site.edges, "filled"), 120, "the prices are missing")
    return list(values)


def bytes_after_a_night(site: Shop, keys: list[str], deleted: int) -> int:
    """Return what a site needs to catch up. The changed and the deleted keys leave `keys`."""
    member = site.member
    for node in site.nodes:
        node.stop()
    changed = {keys.pop(): value for value in prices(CHANGED_PRICES).values()}
    gone = [keys.pop() for _ in range(deleted)]
    member.put_many(NAMESPACE, changed)
    member.put(NAMESPACE, "session", b"")
    member.delete_many(NAMESPACE, ["session", *gone])
    _wait_until(lambda: not site.leader.metric("kvp2p_node_tombstones"), 60, "nothing is purged")
    site.line.throttle(0, 20)  # without a fault, the line counts nothing
    before = site.line.bytes_both_ways
    for node in site.nodes:
        node.launch()
    for node in site.nodes:
        node.wait_until_ready()

    def has_compared(node: Node) -> bool:
        return "snapshot_finished" in node.log.read_text().rpartition("snapshot_needed")[2]

    def has_prices(edge: Client) -> bool:
        expected = {**changed, **dict.fromkeys(gone)}
        return all(edge.get(NAMESPACE, key) == value for key, value in expected.items())

    _wait_until(lambda: all(map(has_prices, site.edges)), 120, "the prices are missing")
    _wait_until(lambda: all(map(has_compared, site.nodes)), 120, "a snapshot has not ended")
    return site.line.bytes_both_ways - before


def _measure_own_write(size: int) -> Row:
    with shop(2) as site:
        site.line.throttle(32)
        till, value = site.edges[-1], random.randbytes(size)
        before = site.line.bytes_to_site
        till.queue(NAMESPACE, [KeyPut("report", value)])
        down_s = slowest_price_s(site, "report")
        ratio = (site.line.bytes_to_site - before) / size
    return Row(
        f"a site queues {size / 1e3:g} kB at 32 kbit/s",
        {"bytes_ratio": Spread.of([ratio]), "write_down_s": Spread.of([down_s])},
        (at_most(SMALL_WRITE_S_MAX, "write_down_s"),),
    )


def slowest_price_s(site: Shop, awaited: str) -> float:
    """Write prices until the site has a key. Return the longest time until all edges had one."""
    slowest_s, has_arrived = 0.0, False
    ends_at = time.monotonic() + 180
    while not has_arrived:
        has_arrived = _all_have(site.edges, awaited)
        if (began := time.monotonic()) > ends_at:
            raise CannotMeasure(f"{awaited} has not reached the site")
        site.member.put(NAMESPACE, key := f"price/{time.monotonic_ns()}", b"1.09")
        _wait_until(lambda: _all_have(site.edges, key), 120, "a price is missing")
        slowest_s = max(slowest_s, time.monotonic() - began)
    return slowest_s


def _measure(size: int, rate_kbps: int) -> Row:
    line_s = size / (rate_kbps * 125)
    with shop() as site, ThreadPoolExecutor(1) as thread:
        site.line.throttle(rate_kbps)
        began, before = time.monotonic(), site.line.bytes_to_site
        site.member.put(NAMESPACE, "large", random.randbytes(size))
        writes = thread.submit(_write_small, site, began + line_s)
        _wait_until(lambda: _all_have(site.edges, "large"), 3 * line_s, "the value is missing")
        seconds, carried = time.monotonic() - began, site.line.bytes_to_site - before
        down_s, up_s = writes.result()
    cells = {
        "time_ratio": seconds / line_s,
        "bytes_ratio": carried / size,
        "write_down_s": down_s,
        "write_up_s": up_s,
    }
    return Row(
        f"{size / 1e6:g} MB to a site at {rate_kbps} kbit/s",
        {name: Spread.of([value]) for name, value in cells.items()},
        (
            at_most(TIME_RATIO_MAX, "time_ratio"),
            at_most(BYTES_RATIO_MAX, "bytes_ratio"),
            at_most(SMALL_WRITE_S_MAX, "write_down_s"),
            at_most(SMALL_WRITE_S_MAX, "write_up_s"),
        ),
    )


def _write_small(site: Shop, ends_at: float) -> tuple[float, float]:
    """Return the longest time of a write until all edges have it, and until an edge answers."""
    down_s = up_s = 0.0
    number = 0
    while (began := time.monotonic() + 5 + 5 * random.random()) < ends_at or not number:
        time.sleep(began - time.monotonic())
        key = f"small/{number}"
        site.member.put(NAMESPACE, key, b"from the member")
        _wait_until(lambda: _all_have(site.edges, key), 60, "a small write is missing")  # noqa: B023
        down_s = max(down_s, time.monotonic() - began)
        began = time.monotonic()
        try:
            site.edges[number % len(site.edges)].put(NAMESPACE, key, b"from an edge")
        except KvError:
            began = -math.inf
        up_s = max(up_s, time.monotonic() - began)
        number += 1
    return down_s, up_s


def _all_have(edges: list[Client], key: str) -> bool:
    with suppress(Unavailable):  # the value is arriving
        return all(edge.get(NAMESPACE, key) is not None for edge in edges)
    return False


def _wait_until(condition: Callable[[], bool], seconds: float, failure: str) -> None:
    ends_at = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > ends_at:
            raise CannotMeasure(f"{failure} after {seconds:.0f} s")
        time.sleep(0.1)
