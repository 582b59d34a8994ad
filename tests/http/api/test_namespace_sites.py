"""The route /sites."""

from functools import partial
from pathlib import Path

from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.core.data.system_rows import Permission
from tests.http.api.cloudflare_rest.rig import NAMESPACE, TITLE, serving_rest


async def test_reader_of_a_namespace_learns_only_the_rights_of_sites_there(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path, {"http.admin_addresses": ["192.0.2.0/24"]}) as rest:
        prefixes = (("*", "paris/"), ("secret", "hidden/"))
        for name, rights in {
            "paris": Rights(write_only=("*", "secret"), write_prefixes=prefixes),
            "berlin": Rights(read=(TITLE,), write=("secret",)),
            "rome": Rights(write=("secret",)),
        }.items():
            rest.writer.write(site_creation(name, SiteRow(rights)))
        add = partial(
            rest.writer.add_token, account=rest.account, namespaces=frozenset({NAMESPACE})
        )
        add("job", Permission.READ)
        add("shop", Permission.WRITE)
        add("partly", Permission.READ, prefixes=(b"a/",))
        get = partial(rest.client.get, "/sites", params={"namespace": TITLE})
        job, *others = [
            await get(headers={"Authorization": f"Bearer {token}"})
            for token in ("job", "shop", "partly", "unknown")
        ]
        assert job.json()["sites"] == [
            {
                "name": "berlin",
                "holds": True,
                "may_write": False,
                "write_prefixes": [],
                "may_queue": False,
            },
            {
                "name": "paris",
                "holds": False,
                "may_write": True,
                "write_prefixes": ["paris/"],
                "may_queue": False,
            },
        ]
        assert [answer.status_code for answer in others] == [403, 403, 401]
        assert (await rest.client.get("/sites")).json()["error"]["code"] == "bad_query"
