"""Measures three members with a delay between them, against three members of etcd: how long one PUT
takes, and how soon after its answer the next node shows it.

Both clusters run at the same time, behind the same proxy code, and get their requests in turn.
"""

import json
import random
import statistics
import tempfile
import time
from base64 import b64encode
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from itertools import permutations
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import servers
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.servers import HOST, Server
from scripts.programs.bench.peers.templates import KEY, NATIVE_PUT, VALUE_BYTES, Address
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most, quantiles_ms
from scripts.programs.cluster.cluster import Cluster

MEMBERS = 3
ROUND_TRIPS_MS: Final = (2, 20)  # the next node is measured with the first
PAUSE_SECONDS = 0.06  # before each pair of PUTs, so that the cluster is idle
SHOWN_SECONDS_MAX = 10.0
LATER_THAN_ETCD_MS_MAX = 2.0  # the goal


class _Way(NamedTuple):
    """The ports at which a client writes, and then reads. Without `address`, they are etcd's."""

    write_port: int
    read_port: int
    address: Address | None = None

    def put(self, connection: HTTPConnection, key: str, value: bytes) -> None:
        if self.address is None:
            _ask_etcd(connection, "put", key, value=b64encode(value).decode())
        else:
            _ask_kvp2p(connection, self.address, "PUT", key, value)

    def shows(self, connection: HTTPConnection, key: str, value: bytes) -> bool:
        if self.address is None:
            return b64encode(value) in _ask_etcd(connection, "range", key, serializable=True)
        return _ask_kvp2p(connection, self.address, "GET", key) == value


def measure(effort: Effort) -> Figure:
    keys = effort.pick(1_000, 10_000)
    shown: list[Row] = []
    puts: list[Row] = []
    for round_trip_ms in ROUND_TRIPS_MS:
        effort.show(f"next-node: starting two clusters with a round trip of {round_trip_ms} ms")
        delay_ms = round_trip_ms // 2
        with (
            tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as directory,
            servers.etcd(Path(directory), keys, MEMBERS, delay_ms) as (etcd, _),
            Cluster(MEMBERS, has_faults=True) as running,
        ):
            namespace = Namespace.create(status_of(running), "bench")
            namespace.fill(keys)
            _delay_all_links(running, delay_ms)
            puts += _put_rows(f"PUT × 1, {round_trip_ms} ms", namespace, etcd, keys, effort)
            if not shown:
                shown += _voter_rows(running, namespace.address, etcd, keys, effort)
                shown += _further_rows(running, namespace.address, delay_ms, keys, effort)
    method = (
        f"{MEMBERS} members of etcd, and of kvp2p with one gateway each, have {keys} keys. "
        "The fault proxy delays each byte between members by half the round trip. Its timer and "
        "its work add to that, for both. The client is on the same machine, has no delay, and uses "
        f"JSON over HTTP for etcd. `A → B`, with a round trip of {ROUND_TRIPS_MS[0]} ms: it sends "
        "two PUTs of random keys to A, one after the other, and then reads the second key at B "
        "until B shows it. The time runs from the answer to the second PUT until the answer to "
        "this read. Reads of etcd are serializable. The non-voter and the edge join last. `PUT × "
        f"1`: one client at the leader, for {effort.seconds:g} s; `to etcd` compares the times."
    )
    return Figure("next-node", method, effort.repetitions, (*shown, *puts))


def _delay_all_links(running: Cluster, delay_ms: int) -> None:
    links = list(permutations([node.name for node in running.nodes], 2))
    running.change_links(links, delay_ms=delay_ms)


def _put_rows(
    case: str, namespace: Namespace, etcd: Server, keys: int, effort: Effort
) -> list[Row]:
    effort.show(f"next-node: {case}")
    loads = namespace.load(NATIVE_PUT, keys), etcd.load("PUT", keys)
    pairs = [
        [load.measure(1, effort.seconds).p50_ms for load in loads]
        for _ in range(effort.repetitions)
    ]
    ours, theirs = map(Spread.of, zip(*pairs, strict=True))
    ratio = Spread.of([kvp2p_ms / etcd_ms for kvp2p_ms, etcd_ms in pairs])
    return [
        Row(f"{case}: kvp2p", {"put_p50_ms": ours, "to_etcd": ratio}),
        Row(f"{case}: {etcd.name}", {"put_p50_ms": theirs}),
    ]


def _voter_rows(
    running: Cluster, address: Address, etcd: Server, keys: int, effort: Effort
) -> list[Row]:
    ours = [node.data_port for node in (running.leader(), *running.followers())]
    theirs = [etcd.port, *etcd.follower_ports]
    rows = []
    for case, at in (("leader → follower", 0), ("follower → other follower", 1)):
        ways = {
            f"{case}: kvp2p": _Way(ours[at], ours[2], address),
            f"{case}: {etcd.name}": _Way(theirs[at], theirs[2]),
        }
        (name, times), (etcd_name, etcd_times) = _times_ms(ways, keys, effort).items()
        pairs = zip(times, etcd_times, strict=True)
        later = [statistics.median(run) - statistics.median(other) for run, other in pairs]
        cells = quantiles_ms(times) | {"later_than_etcd_ms": Spread.of(later)}
        rows += [
            Row(name, cells, (at_most(LATER_THAN_ETCD_MS_MAX, "later_than_etcd_ms"),)),
            Row(etcd_name, quantiles_ms(etcd_times)),
        ]
    return rows


def _further_rows(
    running: Cluster, address: Address, delay_ms: int, keys: int, effort: Effort
) -> list[Row]:
    nodes = {"non-voter": running.add_member(), "edge": running.add_edge(read=["bench"])}
    _delay_all_links(running, delay_ms)
    running.wait_until_current()
    leader = running.leader().data_port
    ways = {
        f"leader → {name}: kvp2p": _Way(leader, node.data_port, address)
        for name, node in nodes.items()
    }
    return [Row(name, quantiles_ms(runs)) for name, runs in _times_ms(ways, keys, effort).items()]


def _times_ms(ways: Mapping[str, _Way], keys: int, effort: Effort) -> dict[str, list[list[float]]]:
    """Return the times of each repetition for each way."""
    effort.show(f"next-node: {'; '.join(ways)}")
    runs: dict[str, list[list[float]]] = {name: [] for name in ways}
    for _ in range(effort.repetitions):
        for name, way in ways.items():
            try:
                runs[name].append(_one_run_ms(way, keys, effort.seconds))
            except (OSError, HTTPException) as error:
                raise CannotMeasure(f"{name}: {error!r}") from error
    return runs


def _one_run_ms(way: _Way, keys: int, seconds: float) -> list[float]:
    times = []
    with (
        closing(HTTPConnection(HOST, way.write_port, SHOWN_SECONDS_MAX)) as writer,
        closing(HTTPConnection(HOST, way.read_port, SHOWN_SECONDS_MAX)) as reader,
    ):
        way.shows(reader, KEY % 0, b"")  # this opens the connection
        ends_at = time.perf_counter() + seconds
        while time.perf_counter() < ends_at:
            time.sleep(PAUSE_SECONDS)
            value = random.randbytes(VALUE_BYTES)
            first, second = (KEY % number for number in random.sample(range(keys), 2))
            way.put(writer, first, value)
            way.put(writer, second, value)
            answered_at = time.perf_counter()
            while not way.shows(reader, second, value):
                if time.perf_counter() > answered_at + SHOWN_SECONDS_MAX:
                    raise CannotMeasure(f"the node on port {way.read_port} does not show a write")
            times.append((time.perf_counter() - answered_at) * 1e3)
    return times


def _ask_kvp2p(
    connection: HTTPConnection, address: Address, method: str, key: str, body: bytes | None = None
) -> bytes:
    path = f"/v1/{address.namespace}/{quote(key, safe='')}"
    connection.request(method, path, body, {"Authorization": f"Bearer {address.token}"})
    return _body_of(connection)


def _ask_etcd(connection: HTTPConnection, call: str, key: str, **more: object) -> bytes:
    body = json.dumps({"key": b64encode(key.encode()).decode(), **more})
    connection.request("POST", f"/v3/kv/{call}", body.encode())
    return _body_of(connection)


def _body_of(connection: HTTPConnection) -> bytes:
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise CannotMeasure(f"port {connection.port} has answered {response.status} {body[:300]!r}")
    return body
