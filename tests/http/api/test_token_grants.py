"""A caller who could create a token can add rights to it, and can take none away."""

import time
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from kvp2p.core.data.operations import CreateNamespace, Delete
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.http.api.admin import tokens
from tests.http.api.cloudflare_rest.rig import NAMESPACE, TITLE, Rest, serving_rest
from tests.http.api.sign_in.rig import bearer, code_of
from tests.http.api.token_calls import OTHER, TOKENS, new_token


def id_of(token: str) -> str:
    return hash_token(token).hex()[:16]


async def grant(
    rest: Rest, token: str, *permissions: str, by: str = "", **fields: Any
) -> httpx.Response:
    body = {"permissions": permissions, **fields}
    path = f"{TOKENS}/{id_of(token)}/grant"
    return await rest.client.post(path, json=body, headers=bearer(by or rest.token))


async def may(rest: Rest, token: str, *requests: str) -> list[bool]:
    """Send requests such as "PUT words/k", and return which of them the token permits."""
    answers = [
        await rest.client.request(method, f"/v1/{path}", headers=bearer(token))
        for method, path in map(str.split, requests)
    ]
    return [code_of(answer) in {"ok", "key_not_found"} for answer in answers]


async def test_token_gains_rights_and_keeps_its_other_rights_and_limits(
    short_tmp_path: Path,
) -> None:
    requests = ("GET words/k", "PUT words/k", "GET other/k", "PUT other/own/k", "PUT other/k")
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.write(CreateNamespace(OTHER, rest.account, "other"))
        till = await new_token(rest, "read", namespaces=[TITLE], requests_per_second=10_000)
        assert await may(rest, till, *requests) == [True, False, False, False, False]
        await grant(rest, till, "write", namespaces=["other"], write_prefixes={"other": ["own/"]})
        assert await may(rest, till, *requests) == [True, False, False, True, False]
        shown = (await grant(rest, till, "read", "write")).json()
        assert await may(rest, till, *requests) == [True, True, True, True, False]
        assert shown["write_prefixes"] == {OTHER.hex(): ["own/"]}
        assert (shown["requests_per_second"], "token" in shown) == (10_000, False)

        narrower = await grant(rest, till, "write", write_prefixes={TITLE: ["own/"]})
        assert "would narrow it" in narrower.text
        assert "cannot be limited to prefixes" in (await grant(rest, till, "admin")).text
        assert await may(rest, till, *requests) == [True, True, True, True, False]


@pytest.mark.long
async def test_only_a_caller_who_could_create_the_token_adds_rights(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        later = int(time.time()) + 3_600
        account = (await rest.client.post("/admin/v1/accounts", json={"name": "b"})).json()["id"]
        till = await new_token(rest, "read")
        stranger = await new_token(rest, "admin", account=account)
        assert code_of(await grant(rest, till, "write", by=stranger)) == "token_not_found"
        for caller in (till, await new_token(rest, "admin", namespaces=[TITLE])):
            assert code_of(await grant(rest, till, "write", by=caller)) == "forbidden"
        limits: dict[str, Any] = {
            "expires_at": later,
            "requests_per_second": 10_000,
            "bytes_per_second": 10**9,
            "addresses": ["127.0.0.0/8"],
        }
        for name, limit in limits.items():
            caller = await new_token(rest, "admin", **{name: limit})
            assert (
                "only a token that you could" in (await grant(rest, till, "write", by=caller)).text
            )
            within = await new_token(rest, "read", **{name: limit})
            assert code_of(await grant(rest, within, "write", by=caller)) == "ok"
        longer = await new_token(rest, "read", expires_at=later + 1)
        caller = await new_token(rest, "admin", expires_at=later)
        assert code_of(await grant(rest, longer, "write", by=caller)) == "forbidden"
        assert await may(rest, till, "PUT words/k") == [False]

        theirs = await new_token(rest, "read", account=account)
        foreign = await grant(rest, theirs, "write", by=stranger, namespaces=[NAMESPACE.hex()])
        assert code_of(foreign) == "namespace_not_found"
        assert code_of(await grant(rest, theirs, "write", by=stranger)) == "ok"


async def test_grants_at_the_same_time_all_take_effect(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        till = await new_token(rest, "evaluate")
        async with trio.open_nursery() as nursery:
            for permission in ("read", "write"):
                nursery.start_soon(grant, rest, till, permission)
        assert await may(rest, till, "GET words/k", "PUT words/k") == [True, True]


async def test_grant_does_not_bring_back_a_token_that_is_revoked_meanwhile(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        till = await new_token(rest, "read")
        revocation = Delete(SYSTEM_NAMESPACE, token_key(hash_token(till)))
        monkeypatch.setattr(
            tokens, "require_could_create", lambda *_: rest.writer.write(revocation)
        )
        assert code_of(await grant(rest, till, "write")) == "token_not_found"
        assert await may(rest, till, "GET words/k") == [False]


async def test_search_for_a_stolen_admin_finds_the_token_that_it_has_made_an_admin(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        till, stolen = await new_token(rest, "read"), await new_token(rest, "admin")
        assert code_of(await grant(rest, till, "admin", by=stolen)) == "ok"
        found = await rest.client.get(f"/admin/v1/access?granted_by={id_of(stolen)}")
        commands = [line["end_command"] for line in found.json()["grants"]]
        assert commands == [f"kvp2p token revoke {id_of(till)} --with-children"]
