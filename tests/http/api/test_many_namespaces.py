"""Lists and the status of a cluster with more namespaces than one page has."""

from pathlib import Path

import pytest
import trio

from kvp2p import Client
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.ids import NamespaceId
from kvp2p.http.api.admin.namespaces import namespace_statuses
from tests.http.api.cloudflare_rest.rig import serving_rest


async def test_namespaces_come_in_pages_and_a_status_has_their_sum(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.gateway.native.get.LISTED_NAMESPACES_MAX", 2)
    monkeypatch.setattr("kvp2p.http.api.admin.namespaces.LISTED_NAMESPACES_MAX", 2)
    async with serving_rest(short_tmp_path) as rest:
        for number in range(1, 5):
            namespace = NamespaceId(bytes([200 + number]) * 16)
            rest.writer.write(CreateNamespace(namespace, rest.account, f"shop-{number}"))
            rest.writer.write(Put(namespace, b"k", b"v"))
        assert len((await rest.client.get("/v1")).json()["namespaces"]) == 2
        assert (await rest.client.get("/v1?cursor=x")).json()["error"]["code"] == "bad_cursor"
        with Client(str(rest.client.base_url), "reader") as client:
            listed = await trio.to_thread.run_sync(client.namespaces)
        assert [each.title for each in listed] == ["words", *(f"shop-{n}" for n in range(1, 5))]
        own = (await rest.client.get("/admin/v1/self?title=shop-3")).json()["namespaces"]
        assert [(each["title"], each["keys"]) for each in own] == [("shop-3", 1)]
        with rest.replica.view() as view:
            (total,) = namespace_statuses(view.transaction, rest.replica.namespaces())
        assert (total.id, total.title, total.keys) == ("", "all 5 namespaces", 4)
