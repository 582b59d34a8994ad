"""Sessions that last for an hour and count their visits, and a rate limit for logins.

    POST /login?name=ada   sets a cookie; each name gets 5 attempts in 30 seconds
    GET /                  {"name": "ada", "visits": 2}
    POST /logout           ends the session

Any number of copies may run, each at another node. The only argument is the port (8080).
"""

import json
import re
import secrets
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import kvp2p
from kvp2p.client import ConditionFailed, KeyDelete, KeyIncrement, KeyPut

LIFETIME_S = 3600
kv = kvp2p.Client()  # uses KVP2P_URL and KVP2P_TOKEN


def log_in(name: str) -> str | None:
    """Return the id of a new session, or None after too many attempts."""
    if kv.increment("sessions", f"attempts/{name}", expires_in_s=30) > 5:
        return None
    session = secrets.token_urlsafe()
    user = KeyPut(f"user/{session}", name, expires_in_s=LIFETIME_S)
    kv.write("sessions", [user, KeyPut(f"visits/{session}", "0", expires_in_s=LIFETIME_S)])
    return session


def visit(session: str) -> dict[str, object] | None:
    """Count a visit. Return None if the session has ended."""
    counter = f"visits/{session}"
    try:
        visits = kv.write("sessions", [KeyIncrement(counter, if_exists=True)]).values[counter]
    except ConditionFailed:
        return None
    name = kv.get("sessions", f"user/{session}")
    return None if name is None else {"name": name.decode(), "visits": visits}


def log_out(session: str) -> None:
    kv.write("sessions", [KeyDelete(f"user/{session}"), KeyDelete(f"visits/{session}")])


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path.partition("?")[0] != "/":  # a browser also requests /favicon.ico
            self.answer(404, {"error": "not found"})
            return
        found = visit(self.session())
        self.answer(200 if found else 401, found or {"error": "not logged in"})

    def do_POST(self) -> None:
        url = urlsplit(self.path)
        if url.path == "/logout":
            log_out(self.session())
            self.answer(200, {})
        elif url.path != "/login":
            self.answer(404, {"error": "not found"})
        elif session := log_in(dict(parse_qsl(url.query)).get("name", "guest")[:100]):
            self.answer(200, {}, f"session={session}; HttpOnly; SameSite=Lax")
        else:
            self.answer(429, {"error": "too many attempts"})

    def session(self) -> str:
        # `http.cookies` fails at unusual cookies, which other programs of the host may have set.
        cookie = re.search(r"(?:^|; *)session=([\w-]{1,100})", self.headers.get("Cookie", ""))
        return cookie[1] if cookie else ""

    def answer(self, status: int, document: object, cookie: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        if cookie:
            self.send_header("Set-Cookie", cookie)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode() + b"\n")


if __name__ == "__main__":
    port = int(sys.argv[1]) if sys.argv[1:] else 8080
    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        print(f"Listening on http://127.0.0.1:{port}")
        server.serve_forever()
