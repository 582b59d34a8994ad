"""The clients and servers of `scripts/bench peers`, and the image of their results."""

import re
import socket
import threading
from collections import Counter
from collections.abc import Callable
from itertools import count, islice
from types import SimpleNamespace
from typing import Any

import pytest

from scripts.programs import ROOT
from scripts.programs.bench.bar_chart import bar_chart
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import bulk, peers
from scripts.programs.bench.peers import protocols, servers, templates
from scripts.programs.bench.peers.load_client import LoadClient
from scripts.programs.bench.peers.protocols import Conversation, WrongResponseError
from scripts.programs.bench.peers.templates import Address
from scripts.programs.third_party.installing import has_new_node

GRPC_HEADERS, GRPC_TRAILERS = b"\0\0\1\1\4\0\0\0\1h", b"\0\0\1\1\5\0\0\0\1t"
GRPC_DATA = b"\0\0\3\0\0\0\0\0\1abc"
ADDRESS = Address("host", "account", "namespace", "token")
VALUE = templates.VALUES[0]
GET = protocols.kvp2p(templates.NATIVE_GET, ADDRESS, count())
RESPONSES: dict[str, tuple[Conversation, bytes]] = {
    "HTTP GET": (
        GET,
        b"HTTP/1.1 200 OK\r\nX: 1.\r\nContent-Length: %d\r\n\r\n%b" % (len(VALUE), VALUE),
    ),
    "HTTP PUT": (
        protocols.kvp2p(templates.PYTHON_PUT, ADDRESS, count()),
        b'HTTP/1.1 200 \r\ncontent-length: 13\r\n\r\n{"result":{}}',
    ),
    "Redis GET": (protocols.redis("GET", count()), b"$%d\r\n%b\r\n" % (len(VALUE), VALUE)),
    "Redis SET": (protocols.redis("PUT", count()), b"+OK\r\n"),
    "NATS read": (
        protocols.nats("GET", count()),
        b"HMSG answers.0 1 12 212\r\nNATS/1.0\r\n\r\n" + VALUE + b"\r\n",
    ),
    "NATS write": (
        protocols.nats("PUT", count()),
        b'MSG answers.0 1 31\r\n{"stream":"KV_bench", "seq":12}\r\n',
    ),
    "etcd range": (protocols.etcd_grpc("GET", count()), GRPC_HEADERS + GRPC_DATA + GRPC_TRAILERS),
}


@pytest.mark.parametrize(("conversation", "response"), RESPONSES.values(), ids=RESPONSES.keys())
def test_response_is_complete_only_at_its_end(conversation: Conversation, response: bytes) -> None:
    complete = [
        end for end in range(1, len(response) + 1) if conversation.is_complete(response[:end])
    ]
    assert complete == [len(response)]


@pytest.mark.parametrize(
    ("conversation", "response"),
    [
        (GET, b"HTTP/1.1 404 Not Found\r\nContent-Length: 200\r\n\r\nThe key is missing."),
        (protocols.etcd_json("GET", count()), b"HTTP/1.1 200 OK\r\nContent-Length: 120\r\n\r\n"),
        (protocols.redis("GET", count()), b"$-1\r\n"),
        (protocols.nats("PUT", count()), b'MSG answers.0 1 9\r\n{"error":{}}\r\n'),
        (protocols.etcd_grpc("GET", count()), GRPC_TRAILERS),
    ],
    ids=["HTTP 404", "etcd without the key", "Redis without the key", "NATS error", "gRPC error"],
)
def test_error_of_a_server_ends_the_measurement(
    conversation: Conversation, response: bytes
) -> None:
    with pytest.raises(WrongResponseError):
        conversation.is_complete(response)


def answering(answer: Callable[[bytes], bytes]) -> int:
    """Serve one client in a thread until it leaves, and return the port."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        with listener, listener.accept()[0] as client:
            while request := client.recv(65_536):
                client.sendall(answer(request))

    threading.Thread(target=serve, daemon=True).start()
    port: int = listener.getsockname()[1]
    return port


def test_client_sends_each_request_after_the_response_to_the_one_before() -> None:
    received: list[bytes] = []

    def answer(request: bytes) -> bytes:
        received.append(request)
        return b"+OK\r\n"

    client = LoadClient(answering(answer), protocols.redis("PUT", count()), 1)
    durations = client.run(10, count_max=7)
    client.close()
    assert len(durations) == 7
    keys = [re.findall(rb"user:\d", request) for request in received]
    assert keys == [[b"user:%d" % number] for number in range(7)]


def test_client_reports_a_wrong_response() -> None:
    client = LoadClient(
        answering(lambda _: b"-ERR no memory\r\n"), protocols.redis("PUT", count()), 1
    )
    with pytest.raises(WrongResponseError, match="no memory"):
        client.run(10)
    client.close()


def test_successive_requests_differ_in_key_trace_and_size() -> None:
    requests = templates.NATIVE_PUT.requests(ADDRESS, templates.random_numbers(templates.KEYS))
    form = rb"PUT /v1/namespace/user%3A(\d+)%2F.*parent: 00-(\w{32})-\w{16}-01.*: (\d+)\r\n\r\n(.*)"
    found = [re.findall(form, request, re.DOTALL)[0] for request in islice(requests, 100)]
    assert all(len(set(column)) > 90 for column in zip(*found, strict=True))
    assert all(100 <= int(length) == len(value) <= 300 for _, _, length, value in found)


def test_pause_of_the_server_counts_for_each_paced_read_that_it_delays() -> None:
    durations = iter([0.0001, 0.0031, 0.0001, 0.0001, 0.0001, 0.0001])
    client: Any = SimpleNamespace(run=lambda *_: [next(durations)])
    found = bulk.read_paced(client, iter([False] * 5 + [True]).__next__)
    assert found == pytest.approx([0.0001, 0.0031, 0.0022, 0.0013, 0.0004, 0.0001])


@pytest.mark.exhaustive
def test_each_goal_is_measured_if_its_servers_are_installed() -> None:
    figure = peers.measure(Effort(seconds=0.1, repetitions=1, is_quick=True), ROOT)
    goals = Counter(budget.column for row in figure.rows for budget in row.budgets)
    to_etcd = 16 if servers.is_available("etcd") else 0
    assert goals == Counter(
        to_etcd_JSON=to_etcd,
        to_etcd_gRPC=to_etcd,
        time_to_cheapest=12,
        to_Miniflare=int(has_new_node()),
        to_native=3,
        to_other_checkout=2,
        p99_to_that_without=2,
    )
    assert all(row.cells["per_s"].least > 0 for row in figure.rows if "per_s" in row.cells)


def test_image_has_a_bar_and_a_number_for_each_server() -> None:
    def row(what: str, per_s: float) -> dict[str, Any]:
        spread = {"median": per_s, "least": per_s / 2, "greatest": per_s * 2}
        return {"what": what, "cells": {"per_s": spread}}

    rows = [row("GET × 32: kvp2p", 400), row("GET × 32: <Redis>", 200), row("PUT × 1: kvp2p", 5)]
    image = bar_chart({"rows": [*rows, {"what": "a sync", "cells": {}}]})
    texts = re.findall(r"<text[^>]*>([^<]*)</text>", image)
    assert texts == [
        "GET × 32, requests/s",
        "kvp2p",
        "400",
        "&lt;Redis&gt;",
        "200",
        "PUT × 1, requests/s",
        "kvp2p",
        "5.00",
    ]
    widths = re.findall(r'class="bar[^>]* width="([^"]*)"', image)
    assert widths == ["180.0", "90.0", "180.0"]  # each case has its own scale
