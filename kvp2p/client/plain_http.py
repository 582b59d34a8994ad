"""Keeps secrets off the wire to another machine that refuses plain HTTP.

A node can refuse a request only when it has arrived, with its token, JWT or value. So a client
first asks `/healthz` without any of them. `js/kvp2p.js` has the same rules.
Keeps true: beyond loopback, such a request is sent without TLS only shortly after a success at its
address. So a running client also notices a node that has restarted with a stricter setting.
In and out: a request in; a step, and then why the request must not be sent, out.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Final
from urllib.parse import urlsplit

from kvp2p.client.errors import RequestFailed, failure_of, is_foreign
from kvp2p.client.steps import ConnectionLost, NotSent, Plan, SendRequest
from kvp2p.net.addresses import is_loopback
from kvp2p.schema.response import Response

ALLOWED_S: Final = 5.0  # as long as an idle connection is kept, so a busy client asks only once
_HEALTH: Final = "/healthz"


class PlainAddresses:
    """The addresses of one client that need the check. Threads share them without a lock."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._allowed_until = {
            url: 0.0
            for url, parts in zip(urls, map(urlsplit, urls), strict=True)
            if parts.scheme == "http" and not is_loopback(parts.hostname or "")
        }

    def needs_check(self, step: SendRequest) -> bool:
        until = self._allowed_until.get(step.url)
        return until is not None and monotonic() >= until and step.target != _HEALTH

    def check(self, step: SendRequest) -> Plan[Response | NotSent | None]:
        """Return None if a request may be sent. Otherwise return the result that it ends with.

        Raises RequestFailed `https_required`.
        """
        result = yield SendRequest("GET", step.url, _HEALTH, (), b"", step.timeout_s)
        if not isinstance(result, Response):
            return NotSent(result.reason)
        if result.status == 200:
            self.note(step.url, result)
            return None
        failure = failure_of(result, step.url, is_write=False)
        if isinstance(failure, RequestFailed) and not is_foreign(failure):
            if failure.code == "https_required":  # its text says that a token may have leaked
                message = f"{step.url} answers only HTTPS, so nothing was sent; use https://"
                raise RequestFailed(failure.code, message, failure.status)
            return result  # the refusal of a node
        return NotSent(
            f"{step.url} answered {result.status} to GET {_HEALTH}, so it gets no token without "
            "encryption; use https://, or let the proxy pass this path on"
        )

    def note(self, url: str, result: Response | ConnectionLost) -> None:
        """Record the result of a request."""
        if url not in self._allowed_until:
            return
        if isinstance(result, ConnectionLost) or result.status == 403:
            self._allowed_until[url] = 0.0
        elif 200 <= result.status < 300:
            self._allowed_until[url] = monotonic() + ALLOWED_S
