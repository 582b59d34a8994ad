"""Requests to the nodes of a local cluster: single HTTP requests, and those over unix sockets.

Keeps true: no request is repeated, and none goes to another node, unlike those of a `Client`.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.net.tls.contexts import client_context
from kvp2p.testing.state_file import ClusterState, LocalClusterError, NodeRecord

if TYPE_CHECKING:
    from kvp2p.core.data.operations import Outcome
    from kvp2p.runtime.ipc.messages import LocalMessage

# How long to wait for the next byte of an answer. The answer to a write takes up to 5 s.
ANSWER_SECONDS: Final = 6.0


class NodeResponse(NamedTuple):
    """The status and the body of a response."""

    status: int
    body: bytes

    @property
    def document(self) -> Any:
        return json.loads(self.body)

    @property
    def code(self) -> str:
        """The error code, or "" without an error."""
        return str(self.document["error"]["code"]) if self.status >= 400 else ""


def request(
    node: NodeRecord,
    token: str,
    method: str,
    path: str,
    body: bytes | None = None,
    *,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = ANSWER_SECONDS,
) -> NodeResponse:
    """Send a request to the data port of a node. Raises OSError if it does not answer."""
    connection = (
        HTTPSConnection(
            node.host, node.data_port, timeout=timeout_s, context=client_context(node.ca_file)
        )
        if node.is_https
        else HTTPConnection(node.host, node.data_port, timeout=timeout_s)
    )
    authorization = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with closing(connection):
            connection.request(method, path, body, {**authorization, **(headers or {})})
            with connection.getresponse() as response:
                return NodeResponse(response.status, response.read())
    except HTTPException as error:
        raise ConnectionError(repr(error)) from error


def administer(node: NodeRecord, token: str, method: str, path: str, **fields: object) -> Any:
    """Send a request below /admin/v1/, and return its JSON. Raises LocalClusterError."""
    body = None if method == "GET" else json.dumps(fields).encode()
    try:
        response = request(node, token, method, f"/admin/v1/{path}", body, timeout_s=30)
    except OSError as error:
        raise LocalClusterError(f"{node.name} does not answer {method} {path}: {error}") from error
    if response.status >= 300:
        reason = response.document["error"]["message"]
        raise LocalClusterError(f"{node.name} has refused {method} {path}: {reason}")
    return response.document if response.body else None


def is_ready(node: NodeRecord) -> bool:
    """Return whether a node answers that it is ready."""
    with suppress(OSError):
        return node.can_answer() and request(node, "", "GET", "/readyz").status == 200
    return False


def status_of(node: NodeRecord, token: str, timeout_s: float = ANSWER_SECONDS) -> dict[str, Any]:
    """Return the status document of a node, or {} if it does not answer."""
    with suppress(OSError):
        if node.can_answer():
            response = request(node, token, "GET", "/admin/v1/status", timeout_s=timeout_s)
            return dict(response.document) if response.status == 200 else {}
    return {}


def find_leader(state: ClusterState) -> tuple[str, dict[str, Any]] | None:
    """Return the name and the status of the member that leads, or None.

    A deposed leader may not know yet that another member leads. So the greatest term decides.
    """
    leaders = [
        (node.name, status)
        for node in state.nodes.values()
        if not node.is_edge and (status := status_of(node, state.token)).get("leader")
    ]
    return max(leaders, key=lambda leader: leader[1]["term"], default=None)


def connect_unix(path: Path) -> socket.socket:
    """Connect to a unix socket through /proc, because its path may have only 107 bytes."""
    folder = os.open(path.parent, os.O_PATH)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(ANSWER_SECONDS)
        connection.connect(f"/proc/self/fd/{folder}/{path.name}")
    except OSError:
        connection.close()
        raise
    finally:
        os.close(folder)
    return connection


def converse(directory: Path, *messages: LocalMessage) -> Iterator[LocalMessage]:
    """Send messages to the node process in a data directory, and yield all that it sends.

    Raises LocalClusterError when the connection ends.
    """
    from kvp2p.runtime.config import SOCKET_FILE
    from kvp2p.runtime.ipc.messages import Hello, LocalDecoder, encode_local

    reason: object = "it closed its socket"
    try:
        with connect_unix(directory / SOCKET_FILE) as connection:
            connection.sendall(encode_local([Hello("cluster", os.getpid()), *messages]))
            decoder = LocalDecoder()
            while data := connection.recv(65_536):
                yield from decoder.feed(data)
    except (OSError, RemoteProtocolError) as error:
        reason = error
    raise LocalClusterError(f"the node process of {directory.name} does not answer ({reason})")


def outcome_of(directory: Path, message: LocalMessage) -> Outcome:
    """Send a request to a node process, and return its outcome. Raises LocalClusterError."""
    from kvp2p.runtime.ipc.messages import LocalOutcome

    answers = converse(directory, message)
    return next(answer.outcome for answer in answers if isinstance(answer, LocalOutcome))


def set_clock(directory: Path, offset_ms: int) -> None:
    """Shift the clock of a running node. Raises LocalClusterError."""
    from kvp2p.runtime.ipc.messages import SetClock

    if (outcome := outcome_of(directory, SetClock(1, offset_ms))).code:
        raise LocalClusterError(f"{directory.name} has rejected the offset: {outcome.message}")
