"""Write prefixes of tokens on every route, and the requests that give them to tokens and sites."""

from pathlib import Path

import httpx
import pytest

from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.limits import TOKEN_PREFIXES_MAX, TOKEN_WRITE_PREFIXES_MAX
from kvp2p.runtime.ipc import node_client
from tests.http.api.cloudflare_rest.rig import TITLE, Rest, serving_rest
from tests.http.api.every_route import every_route
from tests.http.api.token_calls import OTHER, TOKENS, new_token, status_of
from tests.http.gateway.rig import request

SITE = "/admin/v1/sites/berlin"


def error_of(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["message"]


def written_keys(rest: Rest) -> set[bytes]:
    """Return the keys that the node was asked to write since the last call."""
    operations = [operation for write in rest.node.submitted for operation in write.operations]
    rest.node.submitted.clear()
    return {operation.key for operation in operations if isinstance(operation, Put | Delete)}


@pytest.mark.long
async def test_every_route_reads_all_keys_and_writes_only_below_the_prefix(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "QUERY_TIMEOUT_MS", 1)  # the fake node has no metrics
    async with serving_rest(short_tmp_path) as rest:
        whole = await new_token(rest, "read", "write")
        limited = await new_token(rest, "read", "write", write_prefixes={TITLE: ["own.", "also."]})
        writing = 0
        for example in every_route(rest):
            written_keys(rest)
            usual = await status_of(rest, example, whole, "own.k")
            keys = written_keys(rest)
            outside = await status_of(rest, example, limited, "own")
            is_refused = keys or "/try/" in example.target  # a trial needs the right to write
            assert (outside, written_keys(rest)) == (403 if is_refused else usual, set()), example
            if keys:
                writing += 1
                assert await status_of(rest, example, limited, "own.k") == usual, example
                assert written_keys(rest) == keys, example
        assert writing >= 19, "the requests of this test are no longer valid"


async def test_merged_puts_batches_and_large_values_stay_below_the_prefix(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest, rest.wire() as wire:
        rest.writer.write(CreateNamespace(OTHER, rest.account, "other"))
        token = await new_token(rest, "read", "write", write_prefixes={TITLE: ["own."]})
        written_keys(rest)
        paths = ["words/own.1", "words/theirs", "words/own.2", "other/any"]
        await wire.send(b"".join(request("PUT", f"/v1/{path}", token=token) for path in paths))
        assert [(await wire.reply()).status == 403 for _ in paths] == [False, True, False, False]
        for path, headers in (
            ("/v1/words/theirs", {}),
            (f"{rest.here}/values/theirs", {}),
            ("/theirs", {"X-KV-Namespace": TITLE}),
        ):
            large = request("PUT", path, body=bytes(300_000), headers=headers, token=token)
            assert (await wire.ask(large)).status == 403
        assert not rest.node.staged
        rest.client.headers["Authorization"] = f"Bearer {token}"
        batch = [{"op": "delete", "key": key} for key in ("theirs", "own.3")]
        answer = await rest.client.post("/v1/words?batch", json=batch)
        assert "may here write only keys that begin with 'own.'" in answer.text
        assert written_keys(rest) == {b"own.1", b"own.2", b"own.3", b"any"}


async def test_invalid_write_prefix_creates_no_token(short_tmp_path: Path) -> None:
    many = [f"{number}/" for number in range(TOKEN_PREFIXES_MAX)]
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.write(CreateNamespace(OTHER, rest.account, "other"))
        for permission, prefixes, status, message in (
            ("read", {TITLE: ["a"]}, 400, "may not write"),
            ("write", {"other": ["a"]}, 400, "may not write"),
            ("admin", {TITLE: ["a"]}, 400, "cannot be limited"),
            ("write", {"missing": ["a"]}, 404, "no namespace 'missing'"),
            ("write", {TITLE: []}, 400, "write_prefixes"),
            ("write", {TITLE: ["{site}/"]}, 400, "only the write prefix of a site"),
            ("write", dict.fromkeys("abcde", many), 400, f"limit is {TOKEN_WRITE_PREFIXES_MAX}"),
        ):
            fields: dict[str, object] = {"namespaces": [TITLE], "write_prefixes": prefixes}
            body = {"name": "a", "permissions": [permission], **fields}
            found, text = error_of(await rest.client.post(TOKENS, json=body))
            assert (found, message in text) == (status, True), text
        assert not written_keys(rest)


async def test_site_keeps_its_prefixes_until_a_request_names_others(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for method, path, body, prefixes in (
            ("PUT", SITE, {"write": ["a"], "write_prefixes": {"a": ["{site}/"]}}, ["berlin/"]),
            ("POST", f"{SITE}/grant", {"queue": ["a"], "write_prefixes": {}}, ["berlin/"]),
            ("POST", f"{SITE}/grant", {"write_prefixes": {"a": ["b"]}}, ["b", "berlin/"]),
            ("PUT", SITE, {"write": ["a"], "queue": []}, ["b", "berlin/"]),
            ("PUT", SITE, {"write": ["a"], "write_prefixes": {}}, None),
        ):
            answer = (await rest.client.request(method, path, json=body)).raise_for_status()
            assert answer.json()["write_prefixes"].get("a") == prefixes
        for invalid, message in (({"a": ["{site}"]}, "end with /"), ({"b": ["c"]}, "no right")):
            answer = await rest.client.put(SITE, json={"write": ["a"], "write_prefixes": invalid})
            assert (answer.status_code, message in answer.text) == (400, True)
