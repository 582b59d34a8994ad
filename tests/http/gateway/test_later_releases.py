"""A gateway and a `Replica` meet tokens, namespaces and requests of a later release."""

import json
from base64 import urlsafe_b64encode
from hashlib import blake2b
from pathlib import Path

import pytest
from xxhash import xxh32_digest

from kvp2p.core.data.operations import Put, RenameNamespace
from kvp2p.core.data.row import row_body
from kvp2p.core.data.system_rows import hash_token, namespace_key, token_key
from kvp2p.core.errors import ConfigError, RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.net.joining import parse_join_token
from kvp2p.runtime.secret_hiding import hide_secrets
from kvp2p.store.reads.listing import page_of
from kvp2p.store.reads.replica import Replica
from tests.http.gateway.binding import binding
from tests.http.gateway.event_streams import watching
from tests.http.gateway.rig import ACCOUNT, ADMIN, NAMESPACE, Writer, request, rig
from tests.http.gateway.tokens import url_token

TOKEN_ROW, NAMESPACE_ROW = token_key(hash_token(ADMIN)), namespace_key(NAMESPACE)
REST = f"/client/v4/accounts/{ACCOUNT.hex()}/storage/kv/namespaces/{NAMESPACE.hex()}"


def stored(writer: Writer, key: bytes) -> dict[str, object]:
    with writer.store.read() as txn:
        return dict(json.loads(row_body(txn.row(SYSTEM_NAMESPACE, key) or b"")))


def add_fields(writer: Writer, key: bytes, fields: dict[str, object]) -> None:
    writer.write(Put(SYSTEM_NAMESPACE, key, json.dumps(stored(writer, key) | fields).encode()))


@pytest.mark.parametrize("row", [TOKEN_ROW, NAMESPACE_ROW], ids=["token", "namespace"])
async def test_critical_field_stops_each_kind_of_request_and_an_ignorable_one_does_not(
    short_tmp_path: Path, row: bytes
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"f/k", b"1")
        requests = [
            *[request("GET", "/v1/words/f/k", token=ADMIN)] * 3,  # the later ones are repeated GETs
            request("GET", f"/v1/words/f/k?token={await url_token(r)}", token=None),
            request("GET", "/v1/words", token=ADMIN),
            request("GET", "/v1/words/f/k?history", token=ADMIN),
            request("GET", f"{REST}/values/f%2Fk", token=ADMIN),
            request("PUT", "/v1/words/other", b"1", token=ADMIN),
            request("DELETE", "/v1/words/other", token=ADMIN),
            binding("GET", "/f%2Fk?urlencoded=true"),
            binding("PUT", "/other?urlencoded=true", b"1"),
        ]
        add_fields(r.writer, row, {"note?": 1})
        async with await r.connect() as wire, watching(r, "&prefix=f", ADMIN) as stream:
            for sent in requests:
                assert (await wire.ask(sent)).status < 300, sent
            await stream.until_ready()
            add_fields(r.writer, row, {"hours": [9, 17]})
            r.writer.put(b"f/secret", b"2")
            assert (await stream.next()).data["code"] == "upgrade_required"
            assert (await wire.ask(requests[0])).json["error"]["code"] == "upgrade_required"
        for sent in (*requests, request("GET", "/v1/words/absent", token=ADMIN)):
            async with await r.connect() as wire:
                reply = await wire.ask(sent)
            assert reply.status == 421, sent
            assert b"upgrade kvp2p on this node" in reply.body


@pytest.mark.parametrize("fields", [{"codec": "zstd"}, {"bucket_threshold": "auto"}])
async def test_replica_says_to_upgrade_for_one_namespace_and_reads_the_others(
    short_tmp_path: Path, fields: dict[str, object]
) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        r.writer.put(b"k", b"1")
        with Replica(short_tmp_path) as replica:
            watch = replica.watch("words")
            assert [next(watch).event, next(watch).event] == ["put", "ready"]
            assert replica.get("words", "k") == b"1"
            add_fields(r.writer, NAMESPACE_ROW, fields)
            with r.writer.store.read() as txn:
                for read in (
                    lambda: replica.get("words", "k"),
                    lambda: replica.get(NAMESPACE, "absent"),
                    lambda: replica.list("words"),
                    lambda: page_of(txn, NAMESPACE, b"", 1, None, replica.now),
                    lambda: next(watch),
                ):
                    with pytest.raises(RequestError, match="upgrade kvp2p"):
                        read()
            assert replica.get("other", "k") is None
        r.writer.write(RenameNamespace(NAMESPACE, "renamed"))
        assert stored(r.writer, NAMESPACE_ROW).items() >= (fields | {"title": "renamed"}).items()


async def test_request_with_an_unknown_part_is_refused_and_changes_nothing(
    short_tmp_path: Path,
) -> None:
    later = {"kV-If-Owner": "me"}
    operations = b'[{"op":"delete","key":"k","if_owner":"me"}]'
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"1")
        for _ in range(2):  # so that the gateway knows this GET
            assert (await r.ask("GET", "/v1/words/k", headers={"KV-Version": "0"})).status == 200
            assert (await r.ask("GET", "/v1/words/k")).status == 200
        for sent in (
            request("GET", "/v1/words/k", headers=later),
            request("PUT", "/v1/words/k", b"2", headers=later),
            request("POST", "/admin/v1/accounts", b"{}", headers=later),
            request("GET", "/v1/words/k?if_owner=me"),
            request("GET", "/v1/words?if_owner=me"),
            request("GET", "/v1/words?watch&if_owner=me"),
            request("PUT", "/v1/words/k?if_owner=me", b"2"),
            request("DELETE", "/v1/words/k?if_owner=me"),
            request("DELETE", "/v1/words?recursive&if_owner=me"),
            request("POST", "/v1/words?if_owner=me", b'[{"op":"delete","key":"k"}]'),
            request("POST", "/v1/words", operations),
            request("POST", "/v1/words?batch", operations),
        ):
            async with await r.connect() as wire:
                reply = await wire.ask(sent)
            results = reply.json.get("results", [{"status": reply.status}])
            assert [result["status"] for result in results] == [400], sent
        assert (await r.ask("GET", "/v1/words/k")).body == b"1"


def encoded(content: bytes) -> str:
    return urlsafe_b64encode(content).rstrip(b"=").decode()


async def test_text_of_a_later_format_says_to_upgrade_or_resets_a_watch(
    short_tmp_path: Path,
) -> None:
    later = b"\x02" + b"any bytes" * 3
    cursor = encoded(later + blake2b(later, digest_size=8).digest())
    secret = "aB" * 30
    async with rig(short_tmp_path, node_runs=False) as r:
        for target, token in (
            (f"/v1/words?cursor={cursor}", ADMIN),
            (f"/v1/words/k?token=kvf_2.{secret}", None),
            (f"/v1/words/k?token=kvu_3.{secret}", None),
        ):
            error = (await r.ask("GET", target, token=token)).json["error"]
            assert error["code"] == "upgrade_required"
            assert f"has format {3 if 'kvu_' in target else 2}, but kvp2p" in error["message"]
        position = encoded(xxh32_digest(NAMESPACE + later) + later)
        async with watching(r, f"&after={position}") as stream:
            assert await stream.summaries(2) == ["reset", "ready"]
    with pytest.raises(ConfigError, match=r"has format 2, but .* up to format 1; upgrade"):
        parse_join_token(f"any/thing/kvj_2.{secret}")
    assert hide_secrets(f"kvu_2.{secret}") == "kvu_2.(hidden)"
