"""A member with trust rules, and an issuer that tests can make fail."""

import json
import ssl
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import httpx
from msgspec import structs

from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import encode_token, hash_token, token_key
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.runtime.tokens import token_index
from scripts.programs.certificates import write_certificate
from scripts.programs.jwt_signer import JwtSigner
from tests.http.api.cloudflare_rest.rig import TITLE, Rest, serving_rest

AUDIENCE = "kvp2p"
TRUST = "/admin/v1/trust"
DISCOVERY = "/.well-known/openid-configuration"


_SIGNERS: defaultdict[int, JwtSigner] = defaultdict(JwtSigner)
STAFF = {"claims": {"team": "shop"}}


def signer(number: int = 0) -> JwtSigner:
    """Return one of several keys. Each takes up to a second to make."""
    return _SIGNERS[number]


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def code_of(response: httpx.Response) -> str:
    return "ok" if response.is_success else str(response.json()["error"]["code"])


def outcome_of(response: httpx.Response) -> str:
    """Return the subject of a sign-in, or its status and the reason for its refusal."""
    found = response.json()
    if response.is_success:
        return str(found["subject"])
    return f"{response.status_code} {found['error']['message']}"


@dataclass
class Member:
    """The data port of a member. Its client has an admin token."""

    rest: Rest

    @property
    def client(self) -> httpx.AsyncClient:
        return self.rest.client

    async def add(self, name: str = "ci", token: str = "", **fields: Any) -> httpx.Response:
        """Add a rule with which the subject `job` may read one namespace."""
        usual = {
            "name": name,
            "issuer": signer().issuer,
            "audience": AUDIENCE,
            "claims": {"sub": "job"},
            "keys": signer().key_set,
            "permissions": ["read"],
            "namespaces": [TITLE],
        }
        return await self.client.post(
            TRUST, json=usual | fields, headers=bearer(token or self.rest.token)
        )

    async def exchange(self, text: str = "", rule: str = "ci") -> httpx.Response:
        form = jwt_form(text or signer().sign(AUDIENCE))
        request = self.client.build_request("POST", f"/sign-in/{rule}", data=form)
        del request.headers["Authorization"]
        return await self.client.send(request)

    async def redeem(self, rule: str = "ci", **fields: str) -> httpx.Response:
        """Bring a code, as a browser does."""
        form = dict.fromkeys(("code", "code_verifier", "redirect_uri"), "x")
        form |= {"grant_type": "authorization_code", **fields}
        request = self.client.build_request("POST", f"/sign-in/{rule}", data=form)
        del request.headers["Authorization"]
        return await self.client.send(request)

    async def sign_in(self, text: str = "", rule: str = "ci") -> str:
        response = await self.exchange(text, rule)
        assert response.status_code == 200, response.text
        return str(response.json()["access_token"])

    async def create_token(self, parent: str = "", **fields: Any) -> httpx.Response:
        wanted = {"name": "child", "permissions": ["admin"]} | fields
        headers = bearer(parent or self.rest.token)
        return await self.client.post("/admin/v1/tokens", json=wanted, headers=headers)

    async def described(self, token: str) -> dict[str, Any] | None:
        """Return a token as the API shows it, or None if it is not valid."""
        response = await self.client.get("/admin/v1/self", headers=bearer(token))
        return response.json()["token"] if response.is_success else None


@asynccontextmanager
async def running_member(directory: Path) -> AsyncIterator[Member]:
    async with serving_rest(directory) as rest:
        yield Member(rest)


@dataclass
class IssuerReply:
    """An answer of an issuer. A body that is not bytes is sent as JSON."""

    status: int
    body: Any = b""
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class IssuerRequest:
    headers: Message
    form: dict[str, str]


class Issuer:
    """Serves `answers`, by path, over HTTPS.

    A number is a status, and None never ends. A function gets the request, and returns the answer.
    """

    def __init__(self, url: str, certificate: str) -> None:
        self.url = url
        self.rule: dict[str, Any] = {"issuer": url, "issuer_ca": certificate, "keys": None}
        self.requests: list[str] = []
        self.has_ended = threading.Event()
        self.answers: dict[str, Any] = {DISCOVERY: {"issuer": url, "jwks_uri": f"{url}/keys"}}
        self.publish(signer())

    def publish(self, *signers: JwtSigner) -> None:
        self.answers["/keys"] = {"keys": [each.public_jwk for each in signers]}

    def serve_browsers(self) -> None:
        for name in ("authorization", "token", "userinfo"):
            self.answers[DISCOVERY][f"{name}_endpoint"] = f"{self.url}/{name}"

    def jwt(self, number: int = 0, headers: dict[str, Any] | None = None, **claims: Any) -> str:
        return signer(number).sign(AUDIENCE, headers, **({"iss": self.url} | claims))


@asynccontextmanager
async def trusting(directory: Path, **fields: Any) -> AsyncIterator[tuple[Member, Issuer]]:
    """Run an issuer, and a member whose rule `ci` finds its keys by discovery."""
    with running_issuer(directory) as issuer:
        async with running_member(directory) as member:
            assert code_of(await member.add(**(issuer.rule | fields))) == "ok"
            yield member, issuer


@contextmanager
def running_issuer(directory: Path) -> Iterator[Issuer]:
    class Handler(BaseHTTPRequestHandler):
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            issuer.requests.append(self.path)
            form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            answer = issuer.answers.get(self.path, 404)
            if callable(answer):
                answer = answer(IssuerRequest(self.headers, dict(parse_qsl(form))))
            if answer is None:
                issuer.has_ended.wait()
                return
            if not isinstance(answer, IssuerReply):
                answer = IssuerReply(answer if isinstance(answer, int) else 200, answer)
            body = answer.body if type(answer.body) is bytes else json.dumps(answer.body).encode()
            self.send_response(answer.status)
            usual = {"Location": f"{issuer.url}/elsewhere", "Content-Length": str(len(body))}
            for name, value in (usual | answer.headers).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET  # noqa: N815  the name that the server looks for

        def log_message(self, *_: Any) -> None:
            """Print nothing."""

    write_certificate(file := directory / "issuer.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket.listen(64)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        certificate = file.with_suffix(".crt").read_text()
        issuer = Issuer(f"https://127.0.0.1:{server.server_port}", certificate)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield issuer
        finally:
            issuer.has_ended.set()
            server.shutdown()


def jwt_of(sub, **claims):
    return signer().sign(AUDIENCE, sub=sub, team="shop", **claims)


def copies_of(member, token, texts):
    """Return the writes of further tokens like this one, as another member would issue them."""
    with member.rest.replica.view() as view:
        head = token_index.token_index(view.transaction).heads[token_key(hash_token(token))]
        whole = token_index.whole_token(view.transaction, head)
    copies = (
        structs.replace(whole, token_hash=digest, token_id=digest.hex()[:16])
        for digest in map(hash_token, texts)
    )
    return [Put(SYSTEM_NAMESPACE, *encode_token(copy)) for copy in copies]
