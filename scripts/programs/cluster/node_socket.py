"""Requests to the node process of a running node, over its unix socket."""

from __future__ import annotations

import os
from collections.abc import Iterator

from kvp2p.core.data.operations import Outcome
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.runtime.config import SOCKET_FILE
from kvp2p.runtime.ipc.messages import (
    Hello,
    LocalDecoder,
    LocalMessage,
    LocalOutcome,
    ReadinessReport,
    encode_local,
)
from scripts.programs.cluster import unix_socket
from scripts.programs.cluster.state_file import CannotError, Node


def send_request(node: Node, message: LocalMessage) -> Outcome:
    """Send a request to a node process, and return its outcome. Raises CannotError."""
    return next(
        answer.outcome for answer in _answers(node, message) if isinstance(answer, LocalOutcome)
    )


def read_leader_clock_ms(node: Node, at_ns: int) -> int:
    """Return the leader's clock at a monotonic time, as this node estimates it. The node uses this
    estimate to decide which values have expired. Raises CannotError.
    """
    readiness = next(
        answer
        for answer in _answers(node)
        if isinstance(answer, ReadinessReport) and answer.clock_ahead_ms
    )
    return at_ns // 1_000_000 + readiness.clock_ahead_ms


def _answers(node: Node, *messages: LocalMessage) -> Iterator[LocalMessage]:
    """Send messages, and yield each message that the node process sends. The iteration never ends
    normally: when the connection ends, it raises CannotError.
    """
    try:
        with unix_socket.connect(node.directory, SOCKET_FILE) as connection:
            connection.sendall(encode_local([Hello("cluster", os.getpid()), *messages]))
            decoder = LocalDecoder()
            while data := connection.recv(65_536):
                yield from decoder.feed(data)
    except (OSError, RemoteProtocolError) as error:
        raise CannotError(f"the node process of {node.name} does not answer ({error})") from error
    raise CannotError(f"the node process of {node.name} closed its socket")
