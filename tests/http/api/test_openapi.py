"""The OpenAPI document has the routes, methods, parameters and fields that the code has."""

import json
import re
from pathlib import Path
from typing import get_args, get_type_hints

import pytest
from starlette.responses import Response

from kvp2p.core.data.row import VALUE_HEADERS
from kvp2p.http import json_operations
from kvp2p.http.api.openapi import openapi_json
from kvp2p.http.gateway import router
from kvp2p.http.gateway.request import headers
from kvp2p.schema import documents
from kvp2p.schema.routes.native_json import ValueHeadersJson
from kvp2p.schema.routes.table import API_ROUTES, GATEWAY_ROUTES, described_routes
from kvp2p.store.reads.watch import EventKind
from tests.http.api.cloudflare_rest.rig import serving_rest
from tests.http.api.every_route import every_route
from tests.http.gateway.rig import request

SERVER = Path(router.__file__).parents[1]
FORMS = {route.line: route for route in described_routes()}
# Files for browsers, and protocols that have specifications of their own.
LEFT_OUT = re.compile(r"/$|/console|/kvp2p\.js|/client/v4/|/flags/[^/]+/(ofrep|events)")


def names_in(*lines: str) -> set[str]:
    return {
        parameter.partition(".")[0]
        for line in lines
        for parameter in FORMS[line].parameters.split()
    }


def found_in_code(pattern: str, *globs: str) -> set[str]:
    files = [path for glob in globs for path in SERVER.glob(glob)]
    return {name for path in files for name in re.findall(pattern, path.read_text())}


async def test_document_has_each_route_and_method_and_no_other(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        examples = [
            example
            for example in every_route(rest)
            if not (example.headers or LEFT_OUT.match(example.target))
        ]
    served = {f"{example.method} {example.target.partition('=')[0]}" for example in examples}
    described = {re.sub(r"\{at_node\}.*", "{node_id}/{route:path}", line) for line in FORMS}
    assert described <= served
    assert {re.sub(r"^(HEAD|OPTIONS)", "GET", line) for line in served} <= described


@pytest.mark.long
async def test_each_native_form_accepts_exactly_its_query_parameters(short_tmp_path: Path) -> None:
    words = found_in_code(r'\bb"([a-z]\w+)"', "gateway/native/*.py", "gateway/request/query.py")
    words |= {name for name in names_in(*FORMS) if name[0].islower()}
    async with serving_rest(short_tmp_path) as rest:
        for line in filter(re.compile(r"(?!HEAD)\w+ /(v1|readyz)").match, FORMS):
            plain, _, selector = line.partition("?")
            method, path = plain.format(namespace="words", key="k").split()
            selectors = {form.partition("?")[2] for form in FORMS if f"{plain.split()[1]}?" in form}
            accepted = set()
            for word in words - (selectors - set(names_in(line))):
                # The last parameter is unknown, so that no watch starts.
                query = f"{selector}=true&{word}&?" if selector else word
                async with rest.wire() as wire:
                    answer = await wire.ask(request(method, f"{path}?{query}", token=rest.token))
                if not re.search(
                    rf"unknown query parameter '{word}'|no query param", str(answer.body, "ascii")
                ):
                    accepted.add(word)
            assert accepted == {name for name in names_in(line) if name[0].islower()}, line


async def test_parameter_that_is_false_selects_no_other_form(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        client, write = rest.client, [{"op": "put", "key": "k", "value": "v"}]
        assert (await client.post("/v1/words?url_token=true", json=write)).status_code == 400
        assert "version" in (await client.post("/v1/words?url_token=false", json=write)).json()
        assert (await client.get("/v1/words/k?history=False")).text == "v"
        assert (await client.get("/v1/words?watch=false&prefix=x")).json()["keys"] == []


@pytest.mark.long
async def test_each_route_of_administration_rejects_other_query_parameters(
    short_tmp_path: Path,
) -> None:
    lines = [line for line in FORMS if "/admin/" in line and "/nodes/" not in line]
    words = {"dry_run", *names_in(*lines)} - {"KV-Consistency"}
    async with serving_rest(short_tmp_path) as rest:
        for line in lines:
            method, path = re.sub(r"[{}]", "", line).split()
            for word in words:
                reply = await rest.client.request(method, f"{path}?{word}=1&{word}=2")
                fault = "repeated" if word in names_in(line) else "unknown"
                assert reply.status_code == 400, line
                assert f"{fault} query parameter '{word}'" in reply.text, line


async def test_each_row_needs_one_handler_that_returns_its_type(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        bindings = rest.api._bindings()
        for row in API_ROUTES:
            handler, _ = bindings[row.operation_id]
            assert get_type_hints(handler)["return"] in {row.returns, Response}, row.line
        bindings["list_secrets"] = bindings.pop("list_tokens")
        with pytest.raises(AssertionError, match="'list_secrets', 'list_tokens'"):
            rest.api.endpoints.routes(bindings)


def test_each_row_has_its_own_operation_id() -> None:
    ids = [route.operation_id for route in GATEWAY_ROUTES + API_ROUTES]
    assert len(ids) == len(set(ids))


def test_types_have_the_events_and_the_stored_headers_of_the_store() -> None:
    assert get_args(documents.EventKind) == tuple(EventKind)
    assert ValueHeadersJson.__struct_encode_fields__ == VALUE_HEADERS


def test_document_has_the_query_parameters_of_administration() -> None:
    read = found_in_code(r'query(?:_params)?(?:\.get\(|\[)"(\w+)"', "api/*.py", "api/admin/*.py")
    lines = [line for line in FORMS if re.search("/admin/|/outbox| /sites", line)]
    assert read == names_in(*lines) - {"KV-Consistency"}


def test_document_has_the_headers_that_a_gateway_reads_and_exposes() -> None:
    lists = re.findall(r"-Headers: (.*)\r", (router._PREFLIGHT + router._CORS_ALLOWED).decode())
    known = {*", ".join(lists).lower().split(", "), *map(bytes.decode, headers._OPTIONS)}
    returned = {header for form in FORMS.values() for header in form.headers.split()}
    described = {name.lower() for name in names_in(*FORMS) | returned}
    known.remove("*")  # for the headers of later clients
    assert known - described <= {"authorization", "content-type", "retry-after", "cf-cache-status"}


def test_document_has_the_fields_of_bodies_that_are_parsed_by_hand() -> None:
    schemas = json.loads(openapi_json())["components"]["schemas"]
    assert set(schemas["KeyOperation"]["properties"]) == set().union(
        *json_operations._FIELDS.values()
    )
