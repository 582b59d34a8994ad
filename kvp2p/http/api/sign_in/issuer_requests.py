"""Sends one request to an issuer, and reads its answer.

Keeps true:
* Each request uses HTTPS, without redirects.
* A field that is missing, null or of another type counts as empty.
* Callers without a token see the reason for a failure. So it has only the fields that issuers use
  for errors, and never a whole body.
In and out: the functions raise one of FAILURES.
Source: OAuth 2.0 (RFC 6749, 2012), section 5.2; Bearer Token Usage (RFC 6750, 2012), section 3.
"""

import json
import ssl
from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import httpcore2

from kvp2p.core.errors import LinkClosed
from kvp2p.net.edges.proxy import proxy_for
from kvp2p.version import __version__

FAILURES: Final = (
    httpcore2.NetworkError,
    httpcore2.ProtocolError,
    httpcore2.ProxyError,
    LinkClosed,  # an invalid HTTPS_PROXY
    OSError,
    ValueError,
    TypeError,
    RecursionError,
)
_BODY_BYTES_MAX: Final = 256 * 1024  # guess
_REASON_CHARS_MAX: Final = 400  # Entra ID explains an error in several sentences
_HEADERS: Final = {
    # Kubernetes answers 406 unless the type of key sets is listed.
    "Accept": "application/json, application/jwk-set+json, application/jwt",
    "User-Agent": f"kvp2p/{__version__}",
}
# Of OAuth, of Okta's own API, and of Kubernetes and Microsoft Graph.
_ERROR_FIELDS: Final = ("error", "error_description", "errorCode", "errorSummary", "message")


class IssuerAnswer(NamedTuple):
    """An issuer's answer. `challenge` is its header WWW-Authenticate."""

    url: str
    status: int
    text: str
    challenge: str

    def document(self) -> dict[str, Any]:
        """Return the JSON object in the body."""
        with suppress(ValueError):
            if isinstance(found := json.loads(self.text), dict):
                return found
        raise ValueError(f"the answer of {self.url[:200]} is not a JSON object")

    def reason(self) -> str:
        """Return the issuer's own words for an error, or ""."""
        fields: dict[str, Any] = {}
        with suppress(ValueError, RecursionError):
            fields = self.document()
        if isinstance(fields.get("error"), dict):
            fields = fields["error"]
        words = " ".join(text_in(fields, name) for name in _ERROR_FIELDS).split()
        return " ".join(words or self.challenge.split())[:_REASON_CHARS_MAX]

    def require_success(self) -> IssuerAnswer:
        """Return this answer if its status is 200."""
        if self.status == 200:
            return self
        remark = f": {reason!r}" if (reason := self.reason()) else ""
        if self.status // 100 == 3:
            remark = ", and redirects are not followed"
        raise ValueError(f"{self.url[:200]} answers {self.status}{remark}")


def text_in(document: Mapping[str, object], name: str) -> str:
    """Return a field of a JSON object if it is a text, or else ""."""
    found = document.get(name)
    # JSON can have half a surrogate pair, which UTF-8 cannot.
    return found.encode(errors="replace").decode() if isinstance(found, str) else ""


def is_https(url: str) -> bool:
    """Return whether a member may use this address."""
    return url.startswith("https://")


async def ask_issuer(
    tls: ssl.SSLContext, url: str, headers: Mapping[str, str] | None = None, form: str = ""
) -> IssuerAnswer:
    """Send a GET, or a POST with an encoded form."""
    if not is_https(url):
        raise ValueError(f"it names {url[:200]!r}, which is not an HTTPS address")
    lines = [*_HEADERS.items(), *(headers or {}).items()]
    if form:
        lines.append(("Content-Type", "application/x-www-form-urlencoded"))
    method, body = "POST" if form else "GET", b""
    async with (
        httpcore2.AsyncConnectionPool(tls, _proxy_to(url)) as pool,
        pool.stream(method, url, headers=[*lines], content=form.encode() or None) as response,
        aclosing(response.aiter_stream()) as parts,
    ):
        async for part in parts:
            body += part
            if len(body) > _BODY_BYTES_MAX:
                raise ValueError(f"the answer of {url[:200]} has over {_BODY_BYTES_MAX} bytes")
    challenges = (value for name, value in response.headers if name.lower() == b"www-authenticate")
    challenge = b", ".join(challenges).decode("latin-1")
    return IssuerAnswer(url, response.status, body.decode("utf-8-sig", "replace"), challenge)


def reason_of(error: BaseException) -> str:
    """Return the message of an error, or else of its cause. TLS errors are wrapped twice."""
    cause = error.__cause__ or error.__context__
    return str(error) or (type(error).__name__ if cause is None else reason_of(cause))


def _proxy_to(url: str) -> httpcore2.Proxy | None:
    parts = urlsplit(url)
    proxy = proxy_for(parts.hostname or "", parts.port or 443)
    if proxy is None:
        return None
    user, _, password = proxy.credentials.partition(b":")
    address = httpcore2.URL(scheme="http", host=proxy.host, port=proxy.port, target="/")
    return httpcore2.Proxy(address, (user, password) if proxy.credentials else None)
