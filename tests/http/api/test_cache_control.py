"""No cache has to guess how long it may keep a response (RFC 9111, section 4.2.2)."""

from pathlib import Path

import pytest

from tests.http.api.cloudflare_rest.rig import serving_rest
from tests.http.api.every_route import KEY, every_route
from tests.http.api.served_api import serving_api


@pytest.mark.long
async def test_each_get_has_one_rule_for_caches(short_tmp_path: Path) -> None:
    wrong = []
    async with serving_rest(short_tmp_path) as rest:
        await rest.client.put(f"/v1/words/{KEY}", content=b"v")
        for example in every_route(rest):
            if example.method != "GET" or example.target.startswith(("/admin/", "/metrics")):
                continue  # these would wait for a node process
            for key in (KEY, "missing"):
                response, _ = await example.send(rest, rest.token, {"key": key})
                if response.headers.get("cache-control") not in {"no-cache", "no-store"}:
                    wrong.append(f"{example}: {response.status_code}")
    assert wrong == []


async def test_metrics_and_administration_are_never_stored(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        for path in ("/metrics", "/admin/v1/tokens"):
            response = await served.client.get(path)
            assert (response.status_code, response.headers["cache-control"]) == (200, "no-store")
