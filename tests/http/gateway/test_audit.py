"""What the data port writes to the audit log."""

import json
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import refused
from kvp2p.core.data.system_rows import Permission
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.server.offline.data_directory import make_token
from tests.http.gateway.audit_lines import logged, summary
from tests.http.gateway.rig import ADMIN, NAMESPACE, READER, RESTRICTED, TITLE, request, rig
from tests.runtime.audit.logs import lines_of
from tests.waiting import until

ALL = AuditSettings(keys="all")


async def test_each_operation_of_the_native_api_has_its_line(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=ALL) as r:
        for method, target, body in (
            ("PUT", "/v1/words/a%2Fb", b"1"),
            ("GET", "/v1/words/a%2Fb", None),
            ("HEAD", "/v1/words/a%2Fb", None),
            ("GET", "/v1/words/none", None),
            ("DELETE", "/v1/words/a%2Fb", None),
            ("GET", "/v1/words", None),
            ("GET", "/v1", None),  # reading about namespaces is logged only if it is refused
            ("GET", "/healthz", None),
        ):
            await r.ask(method, target, body)
        lines = await logged(r, short_tmp_path / "audit.log", 6)
        assert list(map(summary, lines)) == [
            ("key.put", "a/b", "done", 200),
            ("key.get", "a/b", "done", 200),
            ("key.get", "a/b", "done", 200),
            ("key.get", "none", "not_found", 404),
            ("key.delete", "a/b", "done", 204),
            ("key.list", "", "done", 200),
        ]
        assert {(line["address"], line["token_name"], line["namespace"]) for line in lines} == {
            ("127.0.0.1", ADMIN, NAMESPACE.hex())
        }


async def test_changes_of_namespaces_are_always_logged(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        created = await r.ask("PUT", "/v1/new%20one")
        await r.ask("PUT", "/v1/new%20one/key", b"v")  # `keys` is "none"
        await r.ask("DELETE", "/v1/new%20one?recursive")
        await r.ask("DELETE", "/v1/words", token=READER)
        await r.ask("PUT", "/v1/other", token="wrong")
        await r.ask("GET", "/v1", token="wrong")
        lines = await logged(r, short_tmp_path / "audit.log", 5)
        assert [(*summary(line)[::2], line["status"], line.get("subject")) for line in lines] == [
            ("namespace.create", "done", 201, "new one"),
            ("namespace.delete", "done", 204, "new one"),
            ("namespace.delete", "refused", 403, "words"),
            ("namespace.create", "refused", 401, "other"),
            ("namespace.list", "refused", 401, None),
        ]
        assert {line["namespace"] for line in lines[:2]} == {created.json["id"]}
        assert "token_name" not in lines[3]


async def test_requests_of_the_hot_path_are_logged(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=ALL) as r, await r.connect() as wire:
        for number in range(20):
            await wire.ask(request("PUT", f"/v1/words/k{number}", b"v"))
            await wire.ask(request("GET", f"/v1/words/k{number}"))
        many = b"".join(request("GET", f"/v1/words/k{number}") for number in range(20))
        await wire.send(many)
        for _ in range(20):
            assert (await wire.reply()).body == b"v"
        lines = await logged(r, short_tmp_path / "audit.log", 60)
        assert [line["key"] for line in lines if line["operation"] == "key.put"] == [
            f"k{number}" for number in range(20)
        ]


async def test_only_writes_are_logged_if_the_settings_say_so(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=AuditSettings(keys="writes")) as r:
        async with await r.connect() as wire:
            for _ in range(3):
                await wire.ask(request("PUT", "/v1/words/k", b"v"))
                await wire.ask(request("GET", "/v1/words/k"))
        assert r.gateway.token_checker.permitted, "permissions are still cached"
        lines = await logged(r, short_tmp_path / "audit.log", 3)
        assert {line["operation"] for line in lines} == {"key.put"}


async def test_requests_of_workers_are_logged(short_tmp_path: Path) -> None:
    headers = {"X-KV-Namespace": TITLE}
    keys = json.dumps({"keys": ["a", "none"]}).encode()
    async with rig(short_tmp_path, audit=ALL) as r:
        await r.ask("PUT", "/a?urlencoded=true", b"v", headers=headers)
        await r.ask("GET", "/a%2Bb?urlencoded=true", headers=headers)
        await r.ask("POST", "/bulk/get", keys, headers=headers)
        async with await r.connect_to_namespace() as wire:  # this socket needs no token
            await wire.ask(request("DELETE", "/a?urlencoded=true", token=None))
            await wire.ask(request("GET", "/", token=None))
        lines = await logged(r, short_tmp_path / "audit.log", 6)
        assert list(map(summary, lines)) == [
            ("key.put", "a", "done", 200),
            ("key.get", "a+b", "not_found", 404),
            ("key.get", "a", "done", 200),
            ("key.get", "none", "done", 200),
            ("key.delete", "a", "done", 200),
            ("key.list", "", "done", 200),
        ]
        assert {line["namespace"] for line in lines} == {NAMESPACE.hex()}
        assert [("token_name" in line, "address" in line) for line in lines[3:]] == [
            (True, True),
            (False, False),
            (False, False),
        ]


async def test_log_never_contains_tokens_values_or_metadata(short_tmp_path: Path) -> None:
    secret = make_token()
    async with rig(short_tmp_path, audit=ALL) as r:
        r.writer.add_token(secret, Permission.ADMIN)  # the text of the token is also its name
        hidden = {"KV-Metadata": '"my metadata"', "X-Auth-Key": secret}
        envelope = {"MF-URL": f"https://fake-host/{secret}", "MF-Header-cf-kv-metadata": '"my"'}
        envelope["MF-Binding"] = "KV"
        for token in (ADMIN, secret, "wrong"):
            for method, target, headers in (
                ("PUT", f"/v1/words/{secret}", hidden),
                ("GET", f"/v1/{secret}/key", {}),
                ("PUT", f"/v1/{secret}", {}),
                ("DELETE", f"/v1/{secret}", {}),
                ("PUT", f"/proxy/{secret}?KV=words", envelope),
                ("GET", f"/proxy/{secret}?KV={secret}", envelope),
                ("GET", f"/proxy/{secret}/{secret}", envelope),
                ("GET", f"/proxy/{secret}/words", {}),
                ("GET", f"/{secret}", {"X-KV-Namespace": secret}),
                ("GET", f"/v1/words/{secret}?{secret}={secret}", {}),
            ):
                body = b"my value" if method == "PUT" and "words" in target else None
                await r.ask(method, target, body, token=token, headers=headers)
        await until(lambda: r.gateway._audit.samples()["kvp2p_audit_lines_total"] >= 20)
    text = (short_tmp_path / "audit.log").read_text()
    for part in (secret, secret[3:20], "my value", "my metadata", "Bearer"):
        assert part not in text


async def test_write_is_logged_although_its_client_has_gone(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=ALL) as r:
        r.node.gate = trio.Event()
        async with await r.connect() as wire:
            await wire.send(request("PUT", "/v1/words/k", b"v"))
            await until(lambda: bool(r.node.submitted))
            wire.reset_at_close()
        r.node.gate.set()
        (line,) = await logged(r, short_tmp_path / "audit.log", 1)
        assert summary(line) == ("key.put", "k", "done", 200)
        assert line["address"] == "127.0.0.1"


async def test_large_value_has_one_line(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=ALL) as r:
        await r.ask("PUT", "/v1/words/big", b"x" * 600_000)
        assert len((await r.ask("GET", "/v1/words/big")).body) == 600_000
        r.node.answer = lambda _: refused("disk_full", "the disk is full")
        await r.ask("PUT", "/v1/words/big", b"y" * 600_000)
        lines = await logged(r, short_tmp_path / "audit.log", 3)
        assert [summary(line)[2:] for line in lines] == [
            ("done", 200),
            ("done", 200),
            ("refused", 507),
        ]


async def test_full_log_stops_writes_but_not_reads(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "RETRY_SECONDS", 0.01)
    file = short_tmp_path / "audit.log"
    settings = AuditSettings(keys="all", bytes_max=4_096, when_full="stop_writes")
    async with rig(short_tmp_path, audit=settings) as r:
        await logged(r, file, 1)
        file.write_bytes(b"{}\n" * 1_365)
        assert (await r.ask("PUT", "/v1/words/first", b"v")).status == 200
        await until(lambda: bool(r.gateway._audit._failure))
        writes = len(r.node.submitted)
        for method, target in (
            ("PUT", "/v1/words/k"),
            ("DELETE", "/v1/words/first"),
            ("PUT", "/v1/new"),
            ("PUT", "/v1/words/large"),
        ):
            body = b"x" * (100_000 if target.endswith("large") else 1)
            reply = await r.ask(method, target, body)
            assert (reply.status, reply.code, reply.error["applied"]) == (
                503,
                "audit_log_unavailable",
                "no",
            )
        assert len(r.node.submitted) == writes
        assert (await r.ask("GET", "/v1/words/first")).body == b"v"
        assert (await r.ask("GET", "/readyz?for=writes")).status == 503
        file.unlink()
        await until(lambda: not r.gateway._audit._failure)
        assert (await r.ask("GET", "/readyz?for=writes")).status == 200
        assert (await r.ask("PUT", "/v1/words/k", b"v")).status == 200
        await until(lambda: len(lines_of(file)) == 3)
        assert [line["key"] for line in lines_of(file)] == ["first", "first", "k"]


async def test_restricted_admin_is_logged_with_its_own_name(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        await r.ask("DELETE", "/v1/other", token=RESTRICTED)
        (line,) = await logged(r, short_tmp_path / "audit.log", 1)
        assert (line["token_name"], line["outcome"]) == (RESTRICTED, "not_found")
