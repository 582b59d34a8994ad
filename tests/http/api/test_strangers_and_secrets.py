"""What strangers can make a node write, and where a misplaced token ends up. On every route."""

import io
import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
import trio
from hypercorn.trio.tcp_server import TCPServer

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import Permission, hash_token
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import AUDIT_REFUSALS_PER_MINUTE_MAX
from kvp2p.runtime import log_output
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.audit_log import AUDIT_BUFFER_BYTES_MAX, AuditLog
from kvp2p.runtime.ipc import node_client
from kvp2p.runtime.log_output import LOG_EVENTS_PER_MINUTE_MAX
from kvp2p.runtime.secret_hiding import hide_secrets, hide_secrets_in_name
from tests.core.data.samples import flag
from tests.http.api.cloudflare_rest.rig import NAMESPACE, Rest, serving_rest
from tests.http.api.every_route import every_route
from tests.http.api.token_calls import logged
from tests.http.gateway.rig import request
from tests.runtime.audit.logs import lines_of
from tests.waiting import until

pytestmark = pytest.mark.slow

SECRET = "kv_Zq3-xW9vT_b7Ln2RkP5-mY8cJd4HsF6gA1eU0oNiKwE"
FULL_STOPS = {"audit.keys": "all", "audit.when_full": "stop_writes"}


@pytest.fixture
def own_log() -> Iterator[io.StringIO]:
    """The ordinary log of this process, as JSON lines."""
    stream, before = io.StringIO(), structlog.get_config()
    handlers, level = logging.root.handlers, logging.root.level
    log_output.configure("info", "json", "test", stream)
    yield stream
    structlog.configure(**before)
    logging.root.handlers = handlers
    logging.root.setLevel(level)


def logs_of(rest: Rest) -> tuple[AuditLog, AuditLog]:
    return rest.gateway._audit, rest.api.endpoints.guard._policy.log


async def written(rest: Rest) -> list[dict[str, Any]]:
    """Return the lines of the audit log, when no process has more to write."""

    def is_idle(log: AuditLog) -> bool:
        with log._changed:
            return not log._lines

    await until(lambda: all(map(is_idle, logs_of(rest))))
    return lines_of(Path(rest.node.path).parent / "audit.log")


def has_part_of_secret(text: str) -> bool:
    """Return whether a text has 16 characters of the secret, with or without its dashes."""
    letters, plain = SECRET[3:].replace("-", ""), text.replace("-", "").replace("%2D", "")
    return any(letters[at : at + 16] in plain for at in range(len(letters) - 15))


@pytest.mark.long
async def test_each_failed_attempt_of_a_stranger_or_a_reader_counts_as_a_refusal(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_log: io.StringIO
) -> None:
    monkeypatch.setattr(audit_log, "AUDIT_REFUSALS_PER_MINUTE_MAX", 0)
    monkeypatch.setattr(node_client, "QUERY_TIMEOUT_MS", 1)  # the fake node has no metrics
    async with serving_rest(short_tmp_path, {"audit.keys": "all"}) as rest:
        for example in every_route(rest):
            for token in (None, "invented"):
                await example.send(rest, token)
        assert await written(rest) == []
        for example in every_route(rest):
            await example.send(rest, "reader")
        reads = {"key.get", "key.list", "key.history", "key.watch", "url_token.create"}
        assert {line["operation"] for line in await written(rest)} <= reads
        assert not any(write.operations for write in rest.node.submitted)  # `?at=` asks the leader
        assert not rest.node.staged
        events = {json.loads(line)["event"] for line in own_log.getvalue().splitlines()}
        assert events <= {"readiness_changed"}


@pytest.mark.long
@pytest.mark.parametrize("bytes_max", [4_096, 1 << 20])
async def test_strangers_cannot_fill_the_audit_log(short_tmp_path: Path, bytes_max: int) -> None:
    async with serving_rest(short_tmp_path, {**FULL_STOPS, "audit.bytes_max": bytes_max}) as rest:
        logs_of(rest)[1]._clock = lambda: 0.0
        attempts = AUDIT_REFUSALS_PER_MINUTE_MAX + 10
        for _ in range(attempts):
            await rest.client.delete("/client/v4/user/tokens/x", headers={"Authorization": ""})
        await written(rest)
        assert (await rest.client.post("/admin/v1/accounts", json={"name": "a"})).status_code == 201
        lines = await written(rest)
    refusals = sum(line["outcome"] == "refused" for line in lines)
    assert 0 < refusals <= AUDIT_REFUSALS_PER_MINUTE_MAX
    assert refusals + sum(line.get("omitted_refusals", 0) for line in lines) == attempts
    assert lines[-1]["operation"] == "account.create"


@pytest.mark.parametrize("tokens", ["/admin/v1/tokens", "/client/v4/user/tokens"])
async def test_token_is_revoked_and_recorded_while_the_audit_log_is_full(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_log: io.StringIO, tokens: str
) -> None:
    monkeypatch.setattr(audit_log, "RETRY_SECONDS", 0.01)
    async with serving_rest(short_tmp_path, {**FULL_STOPS, "audit.bytes_max": 4_096}) as rest:
        await written(rest)
        file = Path(rest.node.path).parent / "audit.log"
        file.write_bytes(b"{}\n" * 1_365)
        await rest.client.post("/admin/v1/accounts", json={"name": "a"})
        await until(lambda: logs_of(rest)[1]._failure)
        assert (await rest.client.post("/admin/v1/accounts", json={"name": "b"})).status_code == 503
        token_id = hash_token("reader").hex()[:16]
        assert (await rest.client.delete(f"{tokens}/{token_id}")).is_success
        reader = {"Authorization": "Bearer reader"}
        assert (await rest.client.get("/admin/v1/self", headers=reader)).status_code == 401
        events = map(json.loads, own_log.getvalue().splitlines())
        (event,) = [event for event in events if event["event"] == "access_revoked"]
        assert (event["level"], event["subject"]) == ("warning", token_id)
        file.unlink()
        assert (await written(rest))[-1]["subject"] == token_id


async def test_authority_and_members_can_be_replaced_while_the_audit_log_is_full(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path, FULL_STOPS) as rest:
        await written(rest)
        logs_of(rest)[1]._buffered_bytes += AUDIT_BUFFER_BYTES_MAX
        for method, path, is_refused in (
            ("POST", "join-tokens", True),
            ("POST", "authority/rotate", False),
            ("DELETE", f"members/{'2' * 32}", False),
        ):
            answer = await rest.client.request(method, f"/admin/v1/{path}")
            assert ("audit_log_unavailable" in answer.text) == is_refused, path


def test_event_that_requests_cause_has_few_lines_in_the_ordinary_log(
    own_log: io.StringIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    for _ in range(LOG_EVENTS_PER_MINUTE_MAX + 5):
        structlog.get_logger("kvp2p.gateway").error("value_damaged")
        logging.getLogger("hypercorn.error").error("a request has failed")
    assert own_log.getvalue().count("\n") == 2 * LOG_EVENTS_PER_MINUTE_MAX
    now += 60
    structlog.get_logger("kvp2p.gateway").error("value_damaged")
    assert json.loads(own_log.getvalue().splitlines()[-1])["omitted"] == 5


@pytest.mark.long
async def test_token_in_any_part_of_a_path_is_in_no_log_and_in_no_error(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_log: io.StringIO
) -> None:
    monkeypatch.setattr(audit_log, "AUDIT_REFUSALS_PER_MINUTE_MAX", 10_000)
    encoded = SECRET.replace("-", "%2D").replace("_", "%5F")
    async with serving_rest(short_tmp_path, {"audit.keys": "all"}) as rest:
        for example in every_route(rest):
            for name in sorted(example.parameters):
                for text in (SECRET, encoded):
                    response, body = await example.send(rest, "reader", {name: text})
                    if response.is_error:
                        shown = f"{response.reason_phrase} {body!r}"
                        assert not has_part_of_secret(shown), (str(example), shown)
        lines = await written(rest)
    assert sum("(hidden)" in json.dumps(line) for line in lines) > 50
    assert [line for line in lines if has_part_of_secret(json.dumps(line))] == []
    assert not has_part_of_secret(own_log.getvalue())


async def test_token_as_an_id_or_in_a_query_a_header_or_a_body_is_in_no_log_and_in_no_error(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path, {"audit.keys": "all"}) as rest:
        client, token = rest.client, {"name": "t", "permissions": ["read"]}
        for response in [
            await client.delete(f"{rest.namespaces}/{SECRET}"),
            await client.get(f"{rest.namespaces}/{SECRET}/keys"),
            await client.get(f"/v1/words?{SECRET}"),
            await client.put("/v1/words/k", headers={"KV-Expires-In": SECRET}),
            await client.put("/v1/words/k", headers={"KV-Acknowledge": SECRET}),
            await client.put(f"/k?expiration_ttl={SECRET}", headers={"X-KV-Namespace": "words"}),
            await client.post("/v1/words", json=[{"op": "put", SECRET: 1}]),
            await client.post(f"{rest.here}/bulk/get", json={"keys": ["k"], "type": SECRET}),
            await client.post("/admin/v1/tokens", json={**token, "namespaces": [SECRET]}),
            await client.post("/admin/v1/tokens", json={**token, "addresses": [SECRET]}),
            await client.post("/admin/v1/tokens", json={**token, "account": SECRET}),
            await client.post("/admin/v1/leader/move", json={"node_id": SECRET}),
            await client.put("/admin/v1/settings", json={SECRET: SECRET}),
            await client.delete(f"/admin/v1/tokens/{SECRET}"),
            await client.delete(f"/client/v4/user/tokens/{SECRET}"),
        ]:
            assert response.is_error
            assert not has_part_of_secret(f"{response.reason_phrase} {response.text}")
        assert not has_part_of_secret(json.dumps(await written(rest)))


def test_ordinary_log_hides_tokens_in_texts_keys_and_tracebacks(own_log: io.StringIO) -> None:
    log = structlog.get_logger("kvp2p.gateway")
    log.error("value_damaged", path=f"/{SECRET}", key=SECRET.encode(), exc_info=KeyError(SECRET))
    assert own_log.getvalue().count("kv_(hidden)") == 2
    assert bytes.fromhex(json.loads(own_log.getvalue())["key"]) == b"kv_(hidden)"


def test_parts_of_tokens_are_hidden_but_ordinary_names_are_not() -> None:
    for text in (SECRET[:19], SECRET.lower(), SECRET.replace("-", ""), SECRET + "more"):
        assert hide_secrets(f"a/{text}/b") == "a/kv_(hidden)/b"
    assert hide_secrets_in_name(f"for {SECRET[3:]}") == "for (hidden)"
    for name in ("kv_settings_of_the_shop", "kv_MyShop", "a" * 43, NAMESPACE.hex()):
        assert hide_secrets_in_name(name) == name


async def test_audit_lines_say_what_was_done(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path, {"audit.keys": "all"}) as rest:
        client, title = rest.client, "a long title " * 30
        rest.writer.add_token("parent", Permission.READ, account=rest.account)
        expected: list[dict[str, str]] = []

        async def check(*fields: dict[str, str]) -> None:
            expected.extend(fields)
            for line, wanted in zip(await logged(rest, len(expected)), expected, strict=True):
                assert line.items() >= wanted.items()

        await client.put("/v1/words")
        await check({"outcome": "unchanged", "namespace": NAMESPACE.hex()})
        await client.post(rest.namespaces, json={"title": "words"})
        await check({"outcome": "refused", "namespace": NAMESPACE.hex()})
        made = (await rest.result("POST", rest.namespaces, json={"title": title}))["id"]
        await check({"outcome": "done", "subject": title})
        await client.delete(f"{rest.namespaces}/{made.upper()}")
        await check({"outcome": "done", "namespace": made})
        await client.post("/admin/v1/nodes/n/leader/force")
        await check({"operation": "leader.proxy", "subject": "n leader/force"})
        await client.post("/v1/words", json=[{"op": "put", "key": k, "value": ""} for k in "ab"])
        with rest.replica.view() as view:
            rows = {key: view.stored_row(NAMESPACE, key.encode()) or b"" for key in "ab"}
        await check(*({"key": key, "version": row_version(row).hex()} for key, row in rows.items()))
        signed = await client.post(
            "/v1/words?url_token", headers={"Authorization": "Bearer parent"}
        )
        await client.get(f"/v1/words/a?token={signed.json()['token']}")
        await check({}, {"token_name": "parent", "subject": "URL token"})


@pytest.mark.long
async def test_requests_that_change_nothing_count_towards_the_cap(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for _ in range(AUDIT_REFUSALS_PER_MINUTE_MAX + 5):
            assert (await rest.client.put("/v1/words")).status_code == 200
        await rest.client.put("/v1/new")
        assert (await logged(rest, AUDIT_REFUSALS_PER_MINUTE_MAX + 1))[-1]["omitted_refusals"] == 5


async def test_clients_that_leave_within_their_body_end_nothing_and_log_no_traceback(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def collide(_: object) -> None:  # async is required by TCPServer
        monkeypatch.undo()
        raise trio.BusyResourceError  # as hypercorn does when it sends and closes at the same time

    async with serving_rest(short_tmp_path) as rest:
        monkeypatch.setattr(TCPServer, "run", collide)
        assert (await rest.client.get("/admin/v1/tokens")).status_code == 503
        token = rest.client.headers["Authorization"].split()[1]
        async with rest.wire() as wire:
            await wire.send(request("POST", "/admin/v1/tokens", b"{}", token=token)[:-1])
            await until(
                lambda: any(shares.used for shares in rest.gateway.context.api.places.values())
            )
            assert (await rest.client.get("/admin/v1/tokens")).status_code == 200
        assert (await logged(rest, 1))[0]["status"] == 400
    assert [record for record in caplog.records if record.exc_info] == []


@pytest.mark.long
async def test_token_that_may_evaluate_reads_no_rule_by_any_route(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        writer = rest.node.writer
        marked = system_rows.StoredNamespace(NAMESPACE, rest.account, "flags", 1, has_flags=True)
        writer.write(Put(SYSTEM_NAMESPACE, *system_rows.encode_namespace(marked)))
        writer.write(Put(NAMESPACE, b"k", flag({"if": [{"var": "hidden"}, "on"]})))
        writer.add_token("browser", system_rows.Permission.EVALUATE, account=rest.account)
        served = set()
        for example in every_route(rest):
            response, body = await example.send(rest, "browser")
            assert b'"hidden' not in body, example
            if response.is_success and any(
                "namespace" in parameter for parameter in example.parameters
            ):
                served.add(example.target)
        assert [path.split("/")[1] for path in served] == ["flags"] * 3
