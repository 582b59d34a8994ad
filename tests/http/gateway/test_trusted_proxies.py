"""Requests that have passed a proxy, and the health checks of load balancers."""

from pathlib import Path

import pytest

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import ConfigError
from kvp2p.http.gateway.request.client_address import Sender
from kvp2p.http.gateway.router import Router
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc.messages import ReadinessReport
from tests.http.gateway.rig import ADMIN, request, rig
from tests.runtime.audit.logs import lines_of
from tests.waiting import until

TRUSTING = HttpSettings(trusted_proxies=("127.0.0.1",))


def get(address: str, token: str | None = ADMIN, target: str = "/v1/words/k") -> bytes:
    return request("GET", target, token=token, headers={"X-Forwarded-For": address})


@pytest.mark.parametrize(
    ("sender", "lines", "client"),
    [
        ("10.0.0.9", [], "10.0.0.9"),
        ("10.0.0.9", ["192.0.2.1"], "192.0.2.1"),
        ("10.0.0.9", ["127.0.0.1, 192.0.2.1"], "192.0.2.1"),
        ("10.0.0.9", ["127.0.0.1", "192.0.2.1"], "192.0.2.1"),
        ("10.0.0.9", ["\xff, 127.0.0.1,192.0.2.1 ,\t10.0.0.8"], "192.0.2.1"),
        ("10.0.0.9", ["10.0.0.7, 10.0.0.8"], "10.0.0.7"),
        ("10.0.0.9", ["192.0.2.1, 10.0.0.66"], "10.0.0.66"),
        ("10.0.0.9", ["192.0.2.1:4711"], "192.0.2.1"),
        ("10.0.0.9", ["::ffff:192.0.2.1"], "192.0.2.1"),
        ("10.0.0.9", ["2001:DB8::1"], "2001:db8::1"),
        ("10.0.0.9", ["[2001:db8::1]:4711"], "2001:db8::1"),
        ("10.0.0.9", ["192.0.2.1, unix:"], "unknown"),
        ("10.0.0.9", ["192.0.2.1,"], "unknown"),
        ("10.0.0.9", [""], "unknown"),
        ("10.0.0.9", ["192.0.2.1" + ",10.0.0.8" * 16], "unknown"),
        ("192.0.2.2", ["192.0.2.1"], "192.0.2.2"),
        ("127.0.0.1", [], "127.0.0.1"),
        ("127.0.0.1", ["192.0.2.1"], "unknown"),
        ("::1", ["::1"], "unknown"),
    ],
)
def test_only_trusted_proxies_name_the_client(sender: str, lines: list[str], client: str) -> None:
    headers = "".join(f"x-FORWARDED-for: {line}\r\n" for line in lines)
    head = f"GET / HTTP/1.1\r\nNot-X-Forwarded-For: 1.1.1.1\r\n{headers}\r\n".encode("latin-1")
    assert Sender(sender, ("10.0.0.0/24", "!10.0.0.66")).client_of(head) == client


@pytest.mark.parametrize(
    ("entry", "message"), [("proxy.example", "invalid range"), ("!10.0.0.1", "only excludes")]
)
def test_trusted_proxies_must_name_addresses(entry: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"trusted_proxies .*{message}"):
        HttpSettings(trusted_proxies=(entry,))


async def test_each_request_of_a_connection_has_its_own_client(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path, TRUSTING) as r, await r.connect() as wire:
        r.writer.add_token("office", Permission.READ, addresses=("192.0.2.1",))
        r.writer.put(b"k", b"v")
        clients = ["192.0.2.1"] * 3 + ["192.0.2.2", "192.0.2.1", "nonsense"]
        wanted = [200, 200, 200, 403, 200, 403]
        assert [(await wire.ask(get(address, "office"))).status for address in clients] == wanted
        await wire.send(b"".join(get(address, "office") for address in clients))
        assert [(await wire.reply()).status for _ in clients] == wanted
        for _ in range(2):
            await wire.ask(get("192.0.2.1"))
        with monkeypatch.context() as patch:  # without limits, all clients take the short path
            patch.delattr(Router, "start")
            assert (await wire.ask(get("192.0.2.2"))).status == 200
        assert (await wire.ask(get("192.0.2.2", "office"))).status == 403


async def test_audit_log_names_the_client_of_each_read(short_tmp_path: Path) -> None:
    clients = ["192.0.2.1", "192.0.2.1", "192.0.2.2", "2001:db8::1"]
    audit, file = AuditSettings(keys="all"), short_tmp_path / "audit.log"
    async with rig(short_tmp_path, TRUSTING, audit=audit) as r, await r.connect() as wire:
        r.writer.put(b"k", b"v")
        for address in clients:
            await wire.ask(get(address))
    assert [line["address"] for line in lines_of(file)] == clients


async def test_client_of_an_untrusted_local_proxy_is_not_local(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.add_token("local", Permission.READ, addresses=("127.0.0.1",))
        assert (await wire.ask(request("GET", "/v1/words/k", token="local"))).status == 404
        for claimed in ("192.0.2.1", "127.0.0.1"):
            reply = await wire.ask(get(claimed, "local"))
            assert reply.code == "address_not_allowed"
            assert "must be in trusted_proxies" in reply.error["message"]


async def test_port_without_tokens_refuses_a_proxy(short_tmp_path: Path) -> None:
    target = "/k?urlencoded=true"
    async with rig(short_tmp_path, TRUSTING) as r, await r.connect_to_namespace() as wire:
        r.writer.put(b"k", b"v")
        for _ in range(2):
            assert (await wire.ask(request("GET", target, token=None))).status == 200
        assert (await wire.ask(get("192.0.2.1", None, target))).status == 403
        put = request("PUT", target, b"w" * 100_000, token=None, headers={"X-Forwarded-For": "a"})
        assert (await wire.ask(put)).status == 403
        assert r.node.submitted == []


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"OPTIONS"])
async def test_health_check_without_host_gets_the_status_of_get(
    short_tmp_path: Path, method: bytes
) -> None:
    async def status_of(target: bytes) -> int:
        async with await r.connect() as wire:
            return (await wire.ask(b"%b %b HTTP/1.0\r\n\r\n" % (method, target))).status

    async with rig(short_tmp_path) as r:
        for target in (b"/healthz", b"/readyz", b"/readyz?for=writes"):
            assert await status_of(target) == 200
        await r.node.push_readiness(ReadinessReport(ready=False, reason="it lacks data"))
        await until(lambda: not r.node_port.readiness.ready)
        assert [await status_of(b"/healthz"), await status_of(b"/readyz")] == [200, 503]


async def test_options_with_an_origin_is_a_preflight(short_tmp_path: Path) -> None:
    origin = "https://app.example"
    async with rig(short_tmp_path, HttpSettings(cors_origins=(origin,))) as r:
        reply = await r.ask("OPTIONS", "/readyz", token=None, headers={"Origin": origin})
        assert (reply.status, reply.headers["access-control-allow-origin"]) == (204, origin)
