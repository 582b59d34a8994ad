"""Measures what HTTPS costs a gateway: for each request, and for each new connection.

The processor time of the gateway process is compared, because the clients run on the same machine
and also spend time on encryption.
"""

import socket
import ssl
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

from kvp2p.testing.state_file import HOST
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace
from scripts.programs.load_generator import Operation, run_closed_loop
from scripts.programs.outcome_client import ClientConfig, OutcomeClient, open_client
from scripts.programs.pipelining import PipelineConfig
from scripts.programs.process_usage import cpu_seconds

CONNECTIONS = 32
SIZES = (200, 30_000)
SCHEMES = ("http", "https")


def measure(effort: Effort) -> Figure:
    with Cluster(1) as running:
        node = running.leader()
        rows = run_async(_measure_requests, node, effort) + _measure_connections(node, effort)
    method = (
        f"one node with one gateway. GET: {CONNECTIONS} connections, with one request at a time on "
        f"each of them. The cases take turns, for {effort.seconds:g} s each. µs: processor time of "
        "the gateway for each request or connection. The ratios are those to plain HTTP in the "
        "same repetition."
    )
    return Figure("https", method, effort.repetitions, rows)


async def _measure_requests(node: Node, effort: Effort) -> tuple[Row, ...]:
    gateways = node.pids()["gateways"]
    cases = [(size, scheme) for size in SIZES for scheme in SCHEMES]
    found: dict[tuple[int, str], list[tuple[float, float]]] = {case: [] for case in cases}
    async with AsyncExitStack() as stack:
        clients = {}
        for scheme in SCHEMES:
            connection = PipelineConfig(ca_file=node.ca_file)
            clients[scheme] = await stack.enter_async_context(
                open_client(
                    node.url.replace("http:", f"{scheme}:"),
                    node.token,
                    config=ClientConfig(connections=CONNECTIONS, connection=connection),
                )
            )
        namespace = await create_namespace("bench", [clients["http"]])
        for size in SIZES:
            await clients["http"].put(namespace, str(size), b"v" * size)
        for number in range(effort.repetitions):
            effort.show(f"https: repetition {number + 1} of {effort.repetitions}")
            for size, scheme in cases:
                read = _reading(clients[scheme], namespace, str(size))
                began = cpu_seconds(gateways)
                summary = await run_closed_loop(
                    [read], depth=CONNECTIONS, duration_s=effort.seconds
                )
                used = cpu_seconds(gateways) - began
                count = summary.outcomes.get("found", 0)
                if not count or summary.outcomes.keys() - {"found", "unfinished"}:
                    raise CannotMeasure(f"not all reads succeeded: {summary.outcomes}")
                found[size, scheme].append((summary.per_second, used * 1e6 / count))
    return tuple(
        Row(
            f"GET {size:,} B, {scheme}",
            {
                "per_s": Spread.of([rate for rate, _ in found[size, scheme]]),
                **_costs(
                    [cost for _, cost in found[size, scheme]],
                    [cost for _, cost in found[size, "http"]],
                ),
            },
        )
        for size, scheme in cases
    )


def _reading(client: OutcomeClient, namespace: str, key: str) -> Operation:
    async def read(_number: int) -> str:
        return "missing" if await client.get(namespace, key) is None else "found"

    return read


def _costs(costs: list[float], plain: list[float]) -> dict[str, Spread]:
    ratios = [cost / other for cost, other in zip(costs, plain, strict=True)]
    return {"gateway_us": Spread.of(costs), "ratio": Spread.of(ratios)}


def _measure_connections(node: Node, effort: Effort) -> tuple[Row, ...]:
    """Measure connections that send one request each."""
    address, gateways = (HOST, node.data_port), node.pids()["gateways"]
    context = ssl.create_default_context(cafile=node.ca_file)
    session = _connect(address, context, None)
    assert session is not None
    cases: dict[str, Callable[[], object]] = {
        "plain": partial(_connect, address, None, None),
        "TLS": partial(_connect, address, context, None),
        "TLS, resumed": partial(_connect, address, context, session),
    }
    costs: dict[str, list[float]] = {name: [] for name in cases}
    for number in range(effort.repetitions):
        effort.show(f"https: connections {number + 1} of {effort.repetitions}")
        for name, connect in cases.items():
            began = cpu_seconds(gateways)
            count = 0
            ends_at = time.monotonic() + effort.seconds
            while time.monotonic() < ends_at:
                connect()
                count += 1
            used = cpu_seconds(gateways) - began
            costs[name].append(used * 1e6 / count)
    return tuple(
        Row(f"new connection, {name}", _costs(found, costs["plain"]))
        for name, found in costs.items()
    )


def _connect(
    address: tuple[str, int], context: ssl.SSLContext | None, session: ssl.SSLSession | None
) -> ssl.SSLSession | None:
    """Connect, send a request, and return the TLS session."""
    with socket.create_connection(address) as plain:
        connection = (
            plain
            if context is None
            else context.wrap_socket(plain, server_hostname=address[0], session=session)
        )
        with connection:
            connection.sendall(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
            if not connection.recv(4_096).startswith(b"HTTP/1.1 200"):
                raise CannotMeasure("the node does not answer")
            return connection.session if isinstance(connection, ssl.SSLSocket) else None
