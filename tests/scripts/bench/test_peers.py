"""The clients and servers of `scripts/bench peers`, and the image of their results."""

import re
import socket
import threading
from collections.abc import Callable
from typing import Any

import pytest

from scripts.programs.bench.bar_chart import bar_chart
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import peers
from scripts.programs.bench.peers import protocols, servers
from scripts.programs.bench.peers.load_client import LoadClient
from scripts.programs.bench.peers.protocols import VALUE, Conversation, WrongResponseError

GRPC_HEADERS, GRPC_TRAILERS = b"\0\0\1\1\4\0\0\0\1h", b"\0\0\1\1\5\0\0\0\1t"
GRPC_DATA = b"\0\0\3\0\0\0\0\0\1abc"
RESPONSES: dict[str, tuple[Conversation, bytes]] = {
    "HTTP GET": (
        protocols.http("GET", 2, "host", "/v1/n/", "token"),
        b"HTTP/1.1 200 OK\r\nContent-Length: 200\r\n\r\n" + VALUE,
    ),
    "HTTP PUT": (
        protocols.http("PUT", 2, "host", "/v1/n/", "token"),
        b'HTTP/1.1 200 OK\r\nContent-Length: 15\r\n\r\n{"version":"1"}',
    ),
    "Redis GET": (protocols.redis("GET", 2), b"$200\r\n" + VALUE + b"\r\n"),
    "Redis SET": (protocols.redis("PUT", 2), b"+OK\r\n"),
    "NATS read": (
        protocols.nats("GET", 2),
        b"HMSG answers.0 1 12 212\r\nNATS/1.0\r\n\r\n" + VALUE + b"\r\n",
    ),
    "NATS write": (
        protocols.nats("PUT", 2),
        b'MSG answers.0 1 31\r\n{"stream":"KV_bench", "seq":12}\r\n',
    ),
    "etcd range": (protocols.etcd("GET", 2, "host"), GRPC_HEADERS + GRPC_DATA + GRPC_TRAILERS),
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
        (protocols.http("GET", 1, "host", "/", "token"), b"HTTP/1.1 404 Not Found\r\n\r\n"),
        (protocols.redis("GET", 1), b"$-1\r\n"),
        (protocols.nats("PUT", 1), b'MSG answers.0 1 9\r\n{"error":{}}\r\n'),
        (protocols.etcd("GET", 1, "host"), GRPC_TRAILERS),
    ],
    ids=["HTTP 404", "Redis without the key", "NATS error", "gRPC error without a message"],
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

    client = LoadClient(answering(answer), protocols.redis("PUT", 3), 1)
    durations = client.run(10, count_max=7)
    client.close()
    assert len(durations) == 7
    keys = [re.findall(rb"key/\d", request) for request in received]
    assert keys == [[b"key/%d" % (number % 3)] for number in range(7)]


def test_client_reports_a_wrong_response() -> None:
    client = LoadClient(answering(lambda _: b"-ERR no memory\r\n"), protocols.redis("PUT", 3), 1)
    with pytest.raises(WrongResponseError, match="no memory"):
        client.run(10)
    client.close()


@pytest.mark.long
def test_kvp2p_is_compared_with_each_server_that_is_installed() -> None:
    figure = peers.measure(Effort(seconds=0.2, repetitions=1, is_quick=True)).as_json()
    names = {row["what"].partition(": ")[2] for row in figure["rows"]}
    assert "kvp2p (on disk)" in names
    for server in servers.installed():
        assert any(name.lower().startswith(server) for name in names)
    measured = [row["cells"] for row in figure["rows"] if "per_s" in row["cells"]]
    assert all(cells["per_s"]["least"] > 0 for cells in measured)


def test_image_has_a_bar_and_a_number_for_each_server() -> None:
    def row(what: str, per_s: float) -> dict[str, Any]:
        spread = {"median": per_s, "least": per_s / 2, "greatest": per_s * 2}
        return {"what": what, "cells": {"per_s": spread}}

    rows = [row("GET × 32: kvp2p", 400), row("GET × 32: <Redis>", 200), row("PUT × 1: kvp2p", 5)]
    image = bar_chart({"rows": [*rows, {"what": "a sync", "cells": {}}]})
    texts = re.findall(r"<text[^>]*>([^<]*)</text>", image)
    assert texts == [
        *("GET × 32, requests/s", "kvp2p", "400", "&lt;Redis&gt;", "200"),
        *("PUT × 1, requests/s", "kvp2p", "5.00"),
    ]
    widths = re.findall(r'class="bar[^>]* width="([^"]*)"', image)
    assert widths == ["180.0", "90.0", "180.0"]  # each case has its own scale
