"""A small client for the data port. It pipelines requests. See DESIGN.md beside this file."""

from kvp2p.client.pipelined.client import Client, ClientConfig, open_client
from kvp2p.client.pipelined.connection import Connection, ConnectionConfig, Request
from kvp2p.client.pipelined.failures import (
    ClientError,
    ConnectionLost,
    NotSent,
    ReadRefused,
    ReadUnavailable,
    ResponseInvalid,
    Unanswered,
)
from kvp2p.client.pipelined.outcomes import (
    Acked,
    Found,
    KeyInfo,
    KeyPage,
    Namespace,
    Refused,
    Unknown,
    WriteOutcome,
)
from kvp2p.client.pipelined.response import Response
from kvp2p.client.pipelined.streaming import StreamedValue

__all__ = [
    "Acked",
    "Client",
    "ClientConfig",
    "ClientError",
    "Connection",
    "ConnectionConfig",
    "ConnectionLost",
    "Found",
    "KeyInfo",
    "KeyPage",
    "Namespace",
    "NotSent",
    "ReadRefused",
    "ReadUnavailable",
    "Refused",
    "Request",
    "Response",
    "ResponseInvalid",
    "StreamedValue",
    "Unanswered",
    "Unknown",
    "WriteOutcome",
    "open_client",
]
