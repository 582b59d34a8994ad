"""The routes of sites, with a real store."""

from pathlib import Path

import pytest

from kvp2p.core.data.edges import REVOKED_PREFIX, stream_of
from kvp2p.core.data.sites import site_key
from kvp2p.core.limits import ATOMIC_OPERATIONS_MAX
from tests.http.api.token_calls import logged
from tests.http.api.two_members import two_members

SITES = "/admin/v1/sites"


async def test_change_of_a_site_writes_two_rows_and_a_repetition_none(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        client, submitted = mesh.rest.client, mesh.rest.node.submitted
        for number in range(20):
            mesh.add(f"till-{number}", "berlin")
        for rights in ({"read": ["b", "a"]}, {"read": ["a", "b", "a"]}, {"write_only": ["c"]}):
            assert (await client.put(f"{SITES}/berlin", json=rights)).status_code == 200
        keys = [[getattr(put, "key", b"") for put in write.operations] for write in submitted]
        revoked = REVOKED_PREFIX + f"{stream_of((), 'c').hex()}/berlin".encode()
        assert [*filter(None, keys)] == [[site_key("berlin")], [revoked, site_key("berlin")]]
        assert (await client.get(SITES)).json()["sites"] == [
            {
                "name": "berlin",
                "read": [],
                "write": [],
                "write_only": ["c"],
                "queue": [],
                "write_prefixes": {},
                "edges": 20,
            }
        ]
        line = (await logged(mesh.rest, 3))[2]
        assert line["operation"] == "site.set"
        assert line["subject"] == '{"berlin": {"write_only": ["c"]}}'


async def test_one_invalid_site_stops_the_whole_request(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.api.admin.sites.SITES_MAX", 1)
    async with two_members(short_tmp_path) as mesh:
        valid = {"name": "berlin", "read": ["a"]}
        for other, message in (
            ({"name": "paris"}, "the site paris is invalid: it has no pattern"),
            ({"name": "a/b", "read": ["a"]}, "name: a name: 1 to 63"),
            ({"name": "paris", "reads": ["a"]}, "an object with read: a list"),
            (valid, "two sites have the same name"),
            ({"name": "paris", "read": ["a"]}, "the limit is 1"),
        ):
            answer = await mesh.rest.client.post(SITES, json={"sites": [valid, other]})
            assert (answer.status_code, message in answer.text) == (400, True), answer.text
        answer = await mesh.rest.client.put(f"{SITES}/new york", json={"read": ["a"]})
        assert "invalid site name" in answer.text
        assert not any(write.operations for write in mesh.rest.node.submitted)


@pytest.mark.long
async def test_removal_of_a_site_revokes_all_its_join_tokens_and_no_other(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        client, tokens = mesh.rest.client, "/admin/v1/join-tokens"
        for site, count in (("berlin", ATOMIC_OPERATIONS_MAX), ("paris", 1)):
            await client.put(f"{SITES}/{site}", json={"read": ["a"]})
            for _ in range(count):
                await client.post(tokens, json={"site": site})
        assert (await client.delete(f"{SITES}/berlin")).status_code == 204
        left = (await client.get(tokens)).json()["join_tokens"]
        assert [token["site"] for token in left] == ["paris"]
        assert (await client.delete(f"{SITES}/berlin")).json()["error"]["code"] == "site_not_found"
