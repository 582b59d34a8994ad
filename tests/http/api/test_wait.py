"""The route /wait. The store is real, and the contacts are made up."""

from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.data.system_rows import Permission, hash_token, token_key
from kvp2p.core.edges.shown import Fetching, Shown
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, moved_version
from tests.http.api.cloudflare_rest.rig import NAMESPACE, TITLE, serving_rest
from tests.http.api.two_members import HOUR_MS, N2, Mesh, two_members
from tests.waiting import until

OTHER = NamespaceId(b"o" * 16)


async def ask(mesh: Mesh, token: str = "reader", **query: Any) -> httpx.Response:
    headers = {"Authorization": f"Bearer {token}"}
    return await mesh.rest.client.get(
        "/wait", params={"namespace": TITLE, **query}, headers=headers
    )


async def test_answer_names_the_missing_nodes_without_their_own_texts(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        for name in ("closed", "done", "full", "new", "slow"):
            mesh.add_shop(name, f"shop-{name}")
        mesh.report(mesh.n1, "closed", HOUR_MS)
        mesh.report(mesh.n1, "full", problem="the disk is too full for new writes: /var/secret")
        with mesh.rest.replica.view() as view:
            before = view.position
        version = mesh.rest.writer.write(Put(NAMESPACE, b"k", b"v")).version
        assert version is not None
        mesh.report(mesh.n1, "done")
        held_back = Shown(upto=version, held_back=((NAMESPACE, before),))
        mesh.report(mesh.n1, "slow", shown=held_back, fetching=Fetching(1, 1, 400, 100))
        del mesh.reports[N2]
        answer = await ask(mesh)
        arrival = answer.json()
        assert (arrival["namespace"], arrival["version"]) == (NAMESPACE.hex(), version.hex())
        assert (arrival["complete"], arrival["edges"], arrival["missing_edges"]) == (False, 5, 4)
        assert [(node["name"], node["reason"], node["percent"]) for node in arrival["missing"]] == [
            ("n2", "no_answer", None),
            ("full", "disk_full", None),
            ("slow", "large_values", 25),
            ("closed", "silent", None),
            ("new", "no_report", None),
        ]
        assert arrival["missing"][3]["silent_ms"] >= HOUR_MS
        assert "secret" not in answer.text
        mesh.reports[N2] = []
        assert (await ask(mesh, site="*-done")).json()["complete"]


async def test_only_a_request_that_waits_calls_for_reports(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add_shop("till", "berlin")
        mesh.on_call = lambda: mesh.report(N2, "till")
        assert not (await ask(mesh)).json()["complete"]
        assert (await ask(mesh, timeout=30)).json()["complete"]


async def test_invalid_wait_is_refused(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add_shop("till", "berlin")
        with mesh.rest.replica.view() as view:
            future = moved_version(view.position, 1).hex()
        for query, code in (
            ({"namespace": ""}, "bad_query"),
            ({"namespace": "unknown"}, "namespace_not_found"),
            ({"version": "7"}, "bad_version"),
            ({"version": future}, "version_not_found"),
            ({"site": "paris*"}, "site_not_found"),
            ({"site": "a b"}, "bad_query"),
            ({"timeout": 31}, "bad_query"),
            ({"sites": "berlin"}, "bad_query"),
        ):
            assert (await ask(mesh, "reader", **query)).json()["error"]["code"] == code, query


async def test_token_must_read_or_write_in_the_namespace(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.rest.writer.write(CreateNamespace(OTHER, mesh.rest.account, "other"))
        add = partial(mesh.rest.writer.add_token, account=mesh.rest.account)
        add("writer", Permission.WRITE, namespaces=frozenset({NAMESPACE}), prefixes=(b"a/",))
        add("elsewhere", Permission.READ, namespaces=frozenset({OTHER}))
        add("scraper", Permission.METRICS)
        tokens = ("writer", "elsewhere", "scraper", "unknown")
        assert [(await ask(mesh, token)).status_code for token in tokens] == [200, 404, 403, 401]


async def test_waits_of_one_token_leave_room_for_others_and_end_with_its_revocation(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.api.wait.WAITS_MAX", 4)
    async with two_members(short_tmp_path) as mesh:
        mesh.add_shop("till", "berlin")
        statuses = []

        async def wait() -> None:
            statuses.append((await ask(mesh, timeout=30)).status_code)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(wait)
            await until(lambda: statuses)
            assert (await ask(mesh, mesh.rest.token)).status_code == 200
            mesh.rest.writer.write(Delete(SYSTEM_NAMESPACE, token_key(hash_token("reader"))))
        assert statuses == [429, 401, 401]


async def test_wait_is_no_administration_and_is_open_to_allowed_pages(short_tmp_path: Path) -> None:
    origin = "https://shop.example"
    settings = {"http.admin_addresses": ["192.0.2.0/24"], "http.cors_origins": [origin]}
    async with serving_rest(short_tmp_path, settings) as rest:
        for method, status in (("OPTIONS", 204), ("GET", 200)):
            headers = {"Origin": origin}
            answer = await rest.client.request(method, f"/wait?namespace={TITLE}", headers=headers)
            assert answer.status_code == status, answer.text
            assert answer.headers["access-control-allow-origin"] == origin
