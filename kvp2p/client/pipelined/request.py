"""Connect to a data port, and encode the head of a request.

Keeps true: no target, header or token can inject a line into the head. Invalid values raise
ValueError before anything is sent.
"""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.parse import urlsplit

import trio

from kvp2p.client.pipelined.failures import NotSent
from kvp2p.core.errors import TlsFailed
from kvp2p.net.addresses import connection_failure, parse_url
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.contexts import client_context

Headers = tuple[tuple[bytes, bytes], ...]
LINEARIZABLE: Headers = ((b"KV-Consistency", b"linearizable"),)

_FORBIDDEN_IN_TARGET = re.compile(rb"[\x00-\x20\x7f]")
_FORBIDDEN_IN_HEADER = re.compile(rb"[\x00\r\n]")


async def dial(data_url: str, connect_timeout_ms: int, ca_file: str | None) -> TcpStream:
    """Connect to `http://host:port` or `https://host:port`.

    For HTTPS, the authorities of this machine and those in `ca_file` are trusted. Raises ValueError
    if the address has another form, ConfigError if `ca_file` cannot be used, and `NotSent` if the
    server does not answer in time or has no valid certificate.
    """
    try:
        host, port = parse_url(data_url, "http", "the URL of a data port, http://host:port")
    except ValueError as error:
        raise ValueError(f"invalid URL {data_url!r}: {error}") from None
    is_encrypted = data_url.lower().startswith("https:")
    context = client_context(ca_file) if is_encrypted else None
    try:
        with trio.fail_after(connect_timeout_ms / 1000):
            plain = await trio.open_tcp_stream(host, port or (443 if is_encrypted else 80))
            stream = TcpStream(plain)
            if context is not None:
                await stream.start_tls(context, server_side=False, host=host)
            return stream
    except trio.TooSlowError as error:
        reason = f"no answer in {connect_timeout_ms} ms"
        raise NotSent(f"no connection to {data_url}: {reason}") from error
    except OSError as error:
        raise NotSent(f"no connection to {data_url}: {connection_failure(error)}") from error
    except TlsFailed as error:
        raise NotSent(f"no connection to {data_url}: {error}") from error


def head_start(data_url: str, token: str | None) -> bytes:
    """Return the part of the head that all requests to a data port share: HTTP version, host and
    token.
    """
    start = (
        b" HTTP/1.1\r\nHost: "
        + urlsplit(data_url).netloc.rpartition("@")[2].encode("ascii")
        + b"\r\n"
    )
    return (
        start
        if token is None
        else start + encode_fields(((b"Authorization", b"Bearer " + token.encode("ascii")),))
    )


def checked_target(target: bytes) -> bytes:
    """Return the target, or raise ValueError if it is not valid in a request line."""
    if _FORBIDDEN_IN_TARGET.search(target):
        raise ValueError(f"a request target must not have spaces or control characters: {target!r}")
    return target


def put_headers(
    metadata: Any,
    if_match: str | None,
    if_none_match: bool,
    expires_in_s: int | None,
    expires_at: int | None,
) -> Headers:
    """Return the headers for the metadata, the condition and the expiry of a write."""
    headers: list[tuple[bytes, bytes]] = []
    if metadata is not None:
        headers.append(
            (b"KV-Metadata", json.dumps(metadata, separators=(",", ":")).encode("ascii"))
        )
    if if_match is not None:
        headers.append((b"If-Match", b'"%s"' % if_match.encode("ascii")))
    if if_none_match:
        headers.append((b"If-None-Match", b"*"))
    if expires_in_s is not None:
        headers.append((b"KV-Expires-In", b"%d" % expires_in_s))
    if expires_at is not None:
        headers.append((b"KV-Expires-At", b"%d" % expires_at))
    return tuple(headers)


def encode_fields(fields: Headers) -> bytes:
    """Return the header lines. Raises ValueError for line breaks in a name or value."""
    return b"".join([_checked(name) + b": " + _checked(value) + b"\r\n" for name, value in fields])


def _checked(field: bytes) -> bytes:
    if _FORBIDDEN_IN_HEADER.search(field):
        raise ValueError(f"a header must not have line breaks: {field!r}")
    return field
