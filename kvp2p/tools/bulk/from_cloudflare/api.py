"""Calls Cloudflare's REST API for one namespace, within the limit of that API.

Decides: which credentials are used, when a call starts, and which failures are retried. All calls
only read, so each may be repeated.
Keeps true: no token of kvp2p goes to Cloudflare, and Cloudflare's token goes to no node.
In and out: wrangler's variables in; responses out. The functions raise Failure.
Source: Cloudflare's documentation. A user may make 1 200 calls in five minutes, with all programs
together. After one more, all calls get 429 for five minutes.
"""

import json
import os
import re
from collections.abc import Container, Iterator
from contextlib import closing, contextmanager
from time import monotonic, sleep
from typing import Final

from kvp2p.client.steps import ConnectionLost, SendRequest
from kvp2p.client.transport.blocking import BlockingTransport
from kvp2p.client.transport.connections import Trust, client_headers, endpoint_of
from kvp2p.core.backoff import nth_wait
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.net.addresses import is_loopback
from kvp2p.schema.response import Response
from kvp2p.tools.failures import NOT_FOUND, REFUSED, Failure, usage
from kvp2p.tools.output import say

KEY_NOT_FOUND: Final = 10009
_THROTTLED: Final = 971  # may come with the status 200
_DAILY_LIMIT: Final = 10048  # of the free plan
_BASE_PATH: Final = "/client/v4"
_URL_DEFAULT: Final = f"https://api.cloudflare.com{_BASE_PATH}"
_CALL_INTERVAL_S: Final = 0.3  # 1 000 calls in five minutes; other programs get the other 200
_CALLS_RESERVED: Final = 10  # with no more calls left, wait until the limit is reset; guess
_BLOCKED_S: Final = 300  # after a 429 without Retry-After
_WAIT_S_MAX: Final = 900  # for a time that Cloudflare names; guess
_ATTEMPTS_MAX: Final = 9  # of a call; the doubling pauses between them take four minutes
_FIRST_ATTEMPTS_MAX: Final = 3  # before the first response, when the address may be wrong
_TIMEOUT_S: Final = 60.0  # guess
_ERROR_BYTES_MAX: Final = 16 * 1024  # a longer response is not parsed twice; guess
_OWN_TOKEN: Final = re.compile(r"kv[a-z]{0,16}_.{43,}")
_LIMIT_STATE: Final = re.compile(r";\s*r=(\d{1,9});\s*t=(\d{1,9})")  # as in "default";r=50;t=30
_SET_VARIABLES: Final = (
    "Set CLOUDFLARE_API_TOKEN and CLOUDFLARE_ACCOUNT_ID to your values at Cloudflare, and unset "
    "CLOUDFLARE_API_BASE_URL. `kvp2p local start` points all three at a node"
)


class CloudflareApi:
    """The calls below the URL of one namespace. `calls` counts them, with all attempts."""

    def __init__(self, transport: BlockingTransport, url: str, path: str, token: str) -> None:
        self.calls = 0
        self._transport = transport
        self._url = url
        self._path = path
        self._headers = (
            (b"Authorization", f"Bearer {token}".encode()),
            (b"Content-Type", b"application/json"),
        )
        self._next_call_at = 0.0
        self._attempts_max = _FIRST_ATTEMPTS_MAX

    def call(
        self, path: str, document: object = None, *, expected: Container[int] = ()
    ) -> Response:
        """Send a GET, or a POST of a document. Return a 200, or a status that is `expected`."""
        method, body = ("GET", b"") if document is None else ("POST", json.dumps(document).encode())
        step = SendRequest(method, self._url, self._path + path, self._headers, body, _TIMEOUT_S)
        attempts = 0
        while True:
            response = self._send(step)
            attempts += 1
            wait_s = nth_wait(attempts - 1, first=1, longest=_BLOCKED_S)
            if not isinstance(response, Response):
                problem = response.reason
            else:
                # A value may look like an error. Only a real error has the Content-Type of JSON.
                is_json = header_of(response, b"content-type").startswith("application/json")
                is_value = response.status == 200 and path.startswith("/values/")
                is_value &= not (is_json and error_of(response)[0] == _THROTTLED)
                code, text = (None, "") if is_value else error_of(response)
                problem = f"Cloudflare has answered {response.status}{text}"
                if code == _DAILY_LIMIT:
                    advice = "Cloudflare resets this limit at 00:00 UTC."
                    raise Failure(REFUSED, "cloudflare_refused", problem, advice)
                if response.status == 429 or code == _THROTTLED:
                    named = header_of(response, b"retry-after")
                    wait_s = max(wait_s, int(named)) if named.isdecimal() else _BLOCKED_S
                elif response.status < 500 and response.status != 408:
                    if (response.status, code) == (200, None) or response.status in expected:
                        return response
                    raise refusal_of(response)
            if attempts >= self._attempts_max:
                message = f"{attempts} attempts have failed: {problem}"
                raise Failure(REFUSED, "cloudflare_unavailable", message, "")
            self.postpone(wait_s, problem)

    def _send(self, step: SendRequest) -> Response | ConnectionLost:
        sleep(max(self._next_call_at - monotonic(), 0))
        self._next_call_at = monotonic() + _CALL_INTERVAL_S
        self.calls += 1
        response, _ = self._transport.send(step)
        if isinstance(response, Response):
            self._attempts_max = _ATTEMPTS_MAX
            for left, reset_s in _LIMIT_STATE.findall(header_of(response, b"ratelimit")):
                if int(left) <= _CALLS_RESERVED and response.status != 429:
                    self.postpone(int(reset_s), f"Cloudflare's limit has only {left} calls left")
        return response

    def postpone(self, wait_s: int, reason: str) -> None:
        """Let the next call wait, and say why."""
        wait_s = min(wait_s, _WAIT_S_MAX)
        say(f"Waiting for {wait_s} s: {reason}")
        self._next_call_at = max(self._next_call_at, monotonic() + wait_s)


@contextmanager
def open_api(namespace_id: str, own_token: str | None) -> Iterator[CloudflareApi]:
    """Check wrangler's variables, and yield the API. `own_token` is the token for kvp2p."""
    if not LOOKS_LIKE_ID.fullmatch(namespace_id):
        usage(
            f"--from-cloudflare needs the id of a namespace, 32 hex digits, not {namespace_id!r}. "
            "`npx wrangler kv namespace list` shows the ids"
        )
    token = _variable("CLOUDFLARE_API_TOKEN", r"[!-~]+")
    if _OWN_TOKEN.fullmatch(token) or token == own_token:
        usage(f"CLOUDFLARE_API_TOKEN is also a token for kvp2p. {_SET_VARIABLES}")
    account = _variable("CLOUDFLARE_ACCOUNT_ID", r"\w+")
    base = (os.environ.get("CLOUDFLARE_API_BASE_URL") or _URL_DEFAULT).rstrip("/")
    url = base.removesuffix(_BASE_PATH)
    try:
        endpoint = endpoint_of(url)
    except ValueError:
        endpoint = None
    if endpoint is None or url == base or not (endpoint.is_encrypted or is_loopback(endpoint.host)):
        usage(f"CLOUDFLARE_API_BASE_URL must look like {_URL_DEFAULT}, with https; or unset it")
    transport = BlockingTransport(client_headers(), Trust(None))
    with closing(transport.pool):
        if base != _URL_DEFAULT and _is_node(transport, url):
            usage(f"CLOUDFLARE_API_BASE_URL is the address of a kvp2p node. {_SET_VARIABLES}")
        path = f"{_BASE_PATH}/accounts/{account}/storage/kv/namespaces/{namespace_id}"
        yield CloudflareApi(transport, url, path, token)


def _variable(name: str, form: str) -> str:
    value = os.environ.get(name, "").strip()
    if not re.fullmatch(form, value, re.ASCII):
        problem = "has invalid characters" if value else "is not set"
        usage(
            f"{name} {problem}; --from-cloudflare needs its value at Cloudflare, as wrangler does"
        )
    return value


def _is_node(transport: BlockingTransport, url: str) -> bool:
    """Ask an address, without any token, whether it is a node."""
    response, _ = transport.send(SendRequest("GET", url, "/healthz", (), b"", _TIMEOUT_S))
    return isinstance(response, Response) and b'"cluster_id"' in response.body


def header_of(response: Response, name: bytes) -> str:
    """Return the value of a header, or "". `name` is in lower case."""
    return response.headers.get(name, b"").decode("ascii", "replace")


def error_of(response: Response) -> tuple[object, str]:
    """Return the code of the first error in a response, or None, and a text to add to a message."""
    try:
        error = json.loads(response.body[:_ERROR_BYTES_MAX])["errors"][0]
        return error["code"], f", {str(error['message'])[:200]} (code {error['code']})"
    except ValueError, LookupError, TypeError:
        return None, ""


def refusal_of(response: Response) -> Failure:
    """Return the failure for a response that a retry would not change."""
    return Failure(
        NOT_FOUND if response.status == 404 else REFUSED,
        "cloudflare_refused",
        f"Cloudflare has answered {response.status}{error_of(response)[1]}",
        "Check the id of the namespace, and CLOUDFLARE_ACCOUNT_ID. CLOUDFLARE_API_TOKEN needs the "
        'permission "Workers KV Storage Read".',
    )
