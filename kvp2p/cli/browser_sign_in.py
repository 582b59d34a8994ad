"""Gets the code with which a person signs in, by way of the browser.

Decides: the issuer sends the browser back to a port of this machine, which listens only meanwhile.
Keeps true: only a request with the right `state` ends the wait. A code is useless without the
verifier, which goes only to the member.
Source: OAuth 2.0 for Native Apps (RFC 8252, 2017, section 7.3), and PKCE (RFC 7636, 2015).
"""

import base64
import hashlib
import queue
import secrets
import threading
import webbrowser
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Final
from urllib.parse import parse_qsl, urlencode, urlsplit

from kvp2p.net.addresses import LOOPBACK, is_loopback
from kvp2p.schema.admin_documents import SignInTerms
from kvp2p.tools.failures import REFUSED, Failure, usage
from kvp2p.tools.output import say

_PATH: Final = "/callback"
_REQUEST_S_MAX: Final = 10.0  # browsers open connections that they never use
_POLL_S: Final = 0.05


class _Callback(ThreadingTCPServer):
    """Waits for the browser. `answers` gets the query of the first request with the state."""

    daemon_threads = allow_reuse_address = True

    def __init__(self, port: int) -> None:
        super().__init__((LOOPBACK, port), _Handler)
        self.state = secrets.token_urlsafe()
        self.answers = queue.Queue[dict[str, str]](1)

    def handle_error(self, *_: object) -> None:
        """Print no traceback when a browser closes its connection."""


class _Handler(BaseHTTPRequestHandler):
    server: _Callback
    timeout = _REQUEST_S_MAX

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        fields = dict(parse_qsl(query))
        is_own = secrets.compare_digest(
            fields.get("state", "").encode(), self.server.state.encode()
        )
        if path != _PATH or not is_own:
            self._answer(400, "This is not the answer that kvp2p login waits for.")
            return
        try:
            self._answer(200, "You can close this page. The terminal has the result.")
        finally:
            with suppress(queue.Full):
                self.server.answers.put_nowait(fields)

    def _answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(text)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Print nothing: the request has the code."""


def code_form(
    terms: SignInTerms, *, port: int, timeout_s: int, opens_browser: bool
) -> dict[str, str]:
    """Let a person sign in. Return the fields with which a member redeems the code.

    Raises Failure.
    """
    endpoint = _checked_endpoint(terms.authorization_endpoint or "")
    try:
        callback = _Callback(port)
    except OSError as error:
        usage(f"cannot listen on --port {port}: {error.strerror}")
    verifier = secrets.token_urlsafe(32)
    challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest())
    redirect_uri = f"http://{LOOPBACK}:{callback.server_address[1]}{_PATH}"
    query = {
        "response_type": "code",
        "client_id": terms.client_id,
        "redirect_uri": redirect_uri,
        "scope": terms.scope,
        "state": callback.state,
        "code_challenge": challenge.decode().rstrip("="),
        "code_challenge_method": "S256",
    }
    address = f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"
    with callback:
        threading.Thread(target=callback.serve_forever, args=[_POLL_S], daemon=True).start()
        try:
            say(f"Sign in at this address, with a browser on this machine:\n{address}")
            if opens_browser:  # some browsers return only when they are closed
                threading.Thread(target=webbrowser.open, args=[address], daemon=True).start()
            answer = callback.answers.get(timeout=timeout_s)
        except queue.Empty:
            message = f"the browser has not come back within {timeout_s} s"
            advice = f"The issuer must allow the redirect to {redirect_uri}; see --port."
            raise Failure(REFUSED, "timed_out", message, advice) from None
        finally:
            callback.shutdown()
    if "code" not in answer:
        reason = ": ".join(
            answer[name] for name in ("error", "error_description") if name in answer
        )
        message = f"the issuer has refused the sign-in: {reason[:300] or 'it gave no reason'}"
        raise Failure(REFUSED, "sign_in_refused", message, "")
    return {
        "grant_type": "authorization_code",
        "code": answer["code"],
        "code_verifier": verifier,
        "redirect_uri": redirect_uri,
        "iss": answer.get("iss", ""),  # the member checks it (RFC 9207, 2022)
    }


def _checked_endpoint(url: str) -> str:
    """The system would also open a file, or start the program of any other scheme."""
    with suppress(ValueError):
        parts = urlsplit(url)
        is_local = url.startswith("http://") and is_loopback(parts.hostname or "")
        if url.isprintable() and (url.startswith("https://") or is_local):
            return url
    message = f"the issuer's address for signing in must begin with https://, but is {url[:200]!r}"
    raise Failure(REFUSED, "sign_in_refused", message, "")
