"""Neither a new title nor a typing error lets a rule or a site write outside its prefix."""

import pytest

from tests.http.api.cloudflare_rest.rig import NAMESPACE
from tests.http.api.sign_in.rig import TRUST, bearer, code_of, running_member

ADMIN_PATH = f"/admin/v1/namespaces/{NAMESPACE.hex()}"


async def limit(member, kind, name):
    """Let a rule or a site write `word*`, with a prefix for one name."""
    prefixes = {"write_prefixes": {name: ["a/"]}}
    if kind == "site":
        rights = {"write": ["word*", name]} | prefixes
        return await member.client.put("/admin/v1/sites/ci", json=rights)
    await member.client.delete(f"{TRUST}/ci")
    return await member.add(permissions=["write"], namespaces=["word*"], **prefixes)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["site", "trust rule"])
async def test_title_that_would_lift_a_prefix_is_refused(short_tmp_path, kind):
    wider = {"title": "words-old"}
    async with running_member(short_tmp_path) as member:
        client = member.client
        assert code_of(await limit(member, kind, "words")) == "ok"
        for path in (f"{ADMIN_PATH}/title", member.rest.here):
            assert f"the {kind} ci would lose" in (await client.put(path, json=wider)).text
        await client.delete("/v1/words")
        assert "would lose" in (await client.post(f"{ADMIN_PATH}/undelete", json=wider)).text
        assert code_of(await client.post(f"{ADMIN_PATH}/undelete", json={})) == "ok"
        assert code_of(await limit(member, kind, NAMESPACE.hex())) == "ok"
        assert code_of(await client.put(f"{ADMIN_PATH}/title", json=wider)) == "ok"


async def test_prefix_for_an_id_holds_under_each_title(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await limit(member, "rule", NAMESPACE.hex())
        await member.client.put("/v1/wordy")
        for title, code in (("words-old", "forbidden"), ("other", "namespace_not_found")):
            await member.client.put(f"{ADMIN_PATH}/title", json={"title": title})
            own = bearer(await member.sign_in())
            assert code_of(await member.client.put(f"/v1/{title}/b/1", headers=own)) == code


async def test_rule_with_a_prefix_for_a_misspelt_title_is_refused(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        assert "would limit nothing" in (await limit(member, "rule", "wordz")).text
