"""Asks the leader for data if this node's own data is older than the `cacheTtl` of a read.

Decides: a node that lags by less than `cacheTtl` answers from its own store. A node that lags more
asks the leader once. If that fails, it answers from its own store with `CF-Cache-Status: STALE`.
Keeps true: a response of the leader is held in memory, so it is limited to RESPONSE_BYTES_MAX [I9].
Reads work without the leader: after a failure, no read asks the leader again within REST_SECONDS.
In and out: the lag comes from the node process. The request goes to the leader's data port, in the
same protocol.

Lags below LAG_SHOWN_MS_MIN count as 0. That is enough here: every valid `cacheTtl` is longer.
"""

import math
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from time import monotonic
from typing import Final, cast

import structlog
import trio

from kvp2p.core.data.row import row_body
from kvp2p.core.data.system_rows import LEADER_KEY, decode_leader
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import HTTP_RESPONSE_BUFFER_BYTES_MAX
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.net import name_lookups
from kvp2p.net.addresses import parse_data_url
from kvp2p.net.http_response import StrictResponse
from kvp2p.net.tls.contexts import client_context
from kvp2p.runtime.config import CA_FILE
from kvp2p.schema.response import Headers, Response

ASK_SECONDS_MAX: Final = 2.0  # guess: most readers prefer an old value to a longer wait
REST_SECONDS: Final = 5.0
ASKED_MAX: Final = 8  # open requests to the leader; guess
RESPONSE_BYTES_MAX: Final = HTTP_RESPONSE_BUFFER_BYTES_MAX
_LOG: Final = structlog.get_logger("kvp2p.gateway")


class Freshness:
    """Sends requests to the leader."""

    def __init__(self, view: CurrentView) -> None:
        self._current_view = view
        self._asked = 0
        self._threads = trio.CapacityLimiter(ASKED_MAX)  # a thread may outlast its request
        self._rests_until = -math.inf

    @property
    def may_ask(self) -> bool:
        """Return whether a request to the leader is allowed now."""
        return self._asked < ASKED_MAX and monotonic() >= self._rests_until

    async def ask_leader(
        self, method: bytes, target: bytes, headers: Headers, body: bytes
    ) -> Response | None:
        """Return the leader's response, or None if the leader sent no usable one in time."""
        url = self._leader_url()
        self._current_view.close()  # other requests must not read from an old view after the wait
        if url is None:
            return None
        self._asked += 1
        try:
            with trio.move_on_after(ASK_SECONDS_MAX):
                return await trio.to_thread.run_sync(
                    partial(_request, url, method, target, headers, body),
                    abandon_on_cancel=True,
                    limiter=self._threads,
                )
        except (OSError, HTTPException, ConfigError) as error:  # ConfigError: there is no CA_FILE
            _LOG.info("leader_not_reached", url=url, reason=str(error))
        finally:
            self._asked -= 1
        self._rests_until = monotonic() + REST_SECONDS
        return None

    def _leader_url(self) -> str | None:
        transaction = self._current_view.open().transaction
        row = transaction.row(SYSTEM_NAMESPACE, LEADER_KEY)
        leader = None if row is None else decode_leader(row_body(row))
        if leader == transaction.identity.node:
            return None
        return next(
            (member.data_url for member in transaction.members if member.node == leader), None
        )


def _request(
    url: str, method: bytes, target: bytes, headers: Headers, body: bytes
) -> Response | None:
    """Send one request, and block until its response. Return None if that is too large."""
    host, port, path = parse_data_url(url)
    # The process runs in the data directory, where the node stores the certificates of the cluster.
    context = client_context(CA_FILE) if url.startswith("https:") else None
    connection = (
        HTTPSConnection(host, port, context=context) if context else HTTPConnection(host, port)
    )
    connection.sock = name_lookups.connect(
        host, connection.port, context, lookup_s=ASK_SECONDS_MAX / 2, timeout_s=ASK_SECONDS_MAX
    )
    connection.response_class = StrictResponse
    with closing(connection):
        fields = {name.decode(): value for name, value in headers}
        connection.request(method.decode(), path + target.decode(), body or None, fields)
        with cast("StrictResponse", connection.getresponse()) as response:
            content = response.read(RESPONSE_BYTES_MAX + 1)
            if len(content) > RESPONSE_BYTES_MAX:
                return None
            if response.length:  # `read` with a size accepts a body that ends early
                raise HTTPException("the connection ended within the response")
            return Response(response.status, response.raw_headers, content)
