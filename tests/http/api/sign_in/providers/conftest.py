"""A stand-in at the real addresses of a provider, and a member with the guide's rule for it."""

import base64
import shlex
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus

import pytest
import trio

from kvp2p.cli.commands import trust
from kvp2p.cli.main import program
from kvp2p.http.api.sign_in import issuers
from kvp2p.http.api.sign_in.issuer_requests import IssuerAnswer, ask_issuer
from kvp2p.net.tls.contexts import verifying_context
from tests.documents.pages import DOCS, code_blocks
from tests.http.api.sign_in.rig import (
    DISCOVERY,
    Issuer,
    IssuerReply,
    IssuerRequest,
    Member,
    outcome_of,
    running_issuer,
    running_member,
    signer,
)

SECRET = "a secret~ 100% + more"
ANA = "ana@example.com"


class StandIn:
    """A provider, and the member that trusts it. `rule` is that rule, as the API shows it."""

    def __init__(self, member: Member, server: Issuer, rule: dict[str, Any]) -> None:
        self.member = member
        self.rule = rule
        self.issuer: str = rule["issuer"]
        self.document: dict[str, Any] = {}
        self._server = server

    def serve(self, url: str, answer: Any) -> None:
        self._server.answers[url.removeprefix("https:/")] = answer

    def publish(self, document: dict[str, Any], *keys: dict[str, Any]) -> None:
        """Serve a discovery document and its keys."""
        self.document = document
        self.serve(document["issuer"].rstrip("/") + DISCOVERY, document)
        self.serve(document["jwks_uri"], {"keys": keys})

    def jwt(self, claims: dict[str, Any], key: int = 0, **headers: Any) -> str:
        usual = {"iss": self.issuer, "iat": int(time.time())}
        return signer(key).sign(self.rule["audience"], headers, **(usual | claims))

    async def exchange(self, text: str) -> str:
        """Return the subject of a job, or the refusal."""
        return outcome_of(await self.member.exchange(text, self.rule["name"]))

    async def redeem(self, answer: Any, user_info: Any = 404, **fields: str) -> str:
        """Return the subject of a person, or the refusal. `answer` may be just an ID token."""
        if isinstance(answer, str):
            answer = {"id_token": answer, "access_token": "opaque", "token_type": "Bearer"}

        def token(request: IssuerRequest) -> Any:
            is_valid = self._credentials(request) == [self.rule["client_id"], SECRET]
            return answer if is_valid else IssuerReply(401, {"error": "invalid_client"})

        self.serve(self.document["token_endpoint"], token)
        self.serve(
            self.document["userinfo_endpoint"],
            lambda ask: user_info if ask.headers["Authorization"] == "Bearer opaque" else 401,
        )
        return outcome_of(await self.member.redeem(self.rule["name"], **fields))

    def _credentials(self, request: IssuerRequest) -> list[str]:
        """Accept only a listed method. Like Okta, accept nothing in the form beside the header."""
        in_form = [request.form.get(name, "") for name in ("client_id", "client_secret")]
        methods = self.document["token_endpoint_auth_methods_supported"]
        if not (header := request.headers["Authorization"]):
            return in_form if "client_secret_post" in methods else []
        pair = base64.b64decode(header.removeprefix("Basic ")).decode().split(":")
        is_allowed = "client_secret_basic" in methods and not any(in_form)
        return [*map(unquote_plus, pair)] if is_allowed else []


def key_with(number: int = 0, /, **fields: Any) -> dict[str, Any]:
    """Return a public key for signatures, with the further fields of a provider."""
    public = signer(number).public_jwk
    return {name: public[name] for name in ("kty", "kid", "n", "e")} | {"use": "sig"} | fields


type Following = Callable[..., AbstractAsyncContextManager[StandIn]]


@pytest.fixture
def following(short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Following:
    """Return a function that runs the command under a heading of a guide, as it is written."""

    @asynccontextmanager
    async def follow(heading: str, page: str = "providers.md") -> AsyncIterator[StandIn]:
        (block,) = code_blocks(DOCS / "guides/secure" / page, heading)
        name, *arguments = shlex.split(block.replace("\\\n", ""))

        def run_command() -> None:
            with program().make_context(name, arguments) as context:
                context.command.invoke(context)

        async def ask_stand_in(_tls: Any, url: str, *rest: Any) -> IssuerAnswer:
            return await ask_issuer(tls, server.url + url.removeprefix("https:/"), *rest)

        with running_issuer(short_tmp_path) as server:
            tls = verifying_context(cadata=server.rule["issuer_ca"])
            monkeypatch.setattr(issuers, "ask_issuer", ask_stand_in)
            async with running_member(short_tmp_path) as member:
                monkeypatch.setenv("KVP2P_URL", str(member.client.base_url))
                monkeypatch.setenv("KVP2P_TOKEN", member.rest.token)
                await member.client.put("/v1/config-shop")
                await trio.to_thread.run_sync(run_command)
                (rule,) = (await member.client.get("/admin/v1/trust")).json()["rules"]
                yield StandIn(member, server, rule)

    monkeypatch.setattr(trust, "_warn_of_lost_authors", lambda _: None)  # the node is a fake
    monkeypatch.chdir(short_tmp_path)
    Path("secret").write_text(SECRET)
    return follow
