"""Creating, listing and revoking join tokens through the admin API."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvp2p.core.data.messages import Member
from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.net.joining import parse_join_token
from tests.http.api.cloudflare_rest.rig import Rest, serving_rest

PATH = "/admin/v1/join-tokens"
EDGE = {"site": "shop"}


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[Rest]:
    async with serving_rest(directory) as rest:
        with rest.writer.store.write() as txn:
            txn.set_members((Member(txn.identity.node, 1, "n1", "wss://10.0.0.1:1", "http://a:2"),))
        rest.writer.write(site_creation("shop", SiteRow(Rights(("a",)))))
        yield rest


async def listed(rest: Rest) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = (await rest.client.get(PATH)).json()["join_tokens"]
    return found


async def test_join_token_is_listed_without_its_secret_until_it_is_revoked(
    short_tmp_path: Path,
) -> None:
    async with serving(short_tmp_path) as rest:
        wanted = {**EDGE, "uses": 5, "forget_after_s": 600}
        edge = (await rest.client.post(PATH, json={**wanted, "expires_in": 9_000})).json()
        member = (await rest.client.post(PATH)).json()
        unknown_site = await rest.client.post(PATH, json={"site": "shpo"})
        assert unknown_site.json()["error"]["code"] == "site_not_found"
        kinds = [parse_join_token(created["join_token"]).is_for_edges for created in (edge, member)]
        assert kinds == [True, False]
        first, second = await listed(rest)
        assert (first["id"], first["site"], first["uses"]) == (member["id"], None, 1)
        assert second.items() >= {**wanted, "id": edge["id"], "used": 0}.items()
        assert "kvj_" not in str([first, second])
        assert (await rest.client.delete(f"{PATH}/{edge['id']}")).status_code == 200
        assert await listed(rest) == [first]
        for unknown in (edge["id"], member["id"][:15], "x"):
            assert (await rest.client.delete(f"{PATH}/{unknown}")).status_code == 404


async def test_join_token_leaves_the_list_with_its_parent_and_with_its_authority(
    short_tmp_path: Path,
) -> None:
    async with serving(short_tmp_path) as rest:
        wanted = {"name": "parent", "permissions": ["admin"]}
        parent = (await rest.client.post("/admin/v1/tokens", json=wanted)).json()
        await rest.client.post(PATH, headers={"Authorization": f"Bearer {parent['token']}"})
        await rest.client.post(PATH, json={**EDGE, "expires_in": 9_000})
        child, other = await listed(rest)
        assert child["parent"] == parent["id"]
        await rest.client.delete(f"/admin/v1/tokens/{parent['id']}")
        assert await listed(rest) == [other]
        await rest.client.post("/admin/v1/authority/rotate")
        assert await listed(rest) == []


async def test_invalid_terms_are_refused_with_their_limit(short_tmp_path: Path) -> None:
    async with serving(short_tmp_path) as rest:
        for wanted, message in (
            ({"usess": 1}, "unknown field 'usess'; this request takes uses,"),
            ({"uses": "2"}, "uses must be a whole number"),
            ({"uses": 33}, "uses of a token for members must be from 1 to 32"),
            ({"expires_in": 86_401}, "must be from 1 to 86400"),
            ({"forget_after_s": 600}, "only for edges"),
            ({"site": "new york"}, "site must be a name: 1 to 63 of"),
            ({**EDGE, "no_vote": True}, "only for members"),
            ({**EDGE, "uses": 0}, "uses must be from 1 to"),
            ({**EDGE, "expires_in": 2**70}, "expires_in must be from 1 to"),
            ({**EDGE, "forget_after_s": 1}, "forget_after_s must be from"),
        ):
            answer = await rest.client.post(PATH, json=wanted)
            assert answer.status_code == 400, wanted
            assert message in answer.json()["error"]["message"]
        assert rest.node.submitted == []
