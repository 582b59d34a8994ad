"""HTTPS on the data port."""

import socket
import ssl
from pathlib import Path
from typing import NoReturn

import pytest
import trio

from kvp2p.client import Found, Unavailable
from kvp2p.core.errors import ConfigError
from kvp2p.http import port_certificate
from kvp2p.http.gateway import server
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.tls.authority import create_private_key
from kvp2p.runtime.config import HttpSettings
from scripts.programs.outcome_client import Acked, ClientConfig, open_client
from scripts.programs.pipelining import PipelineConfig
from tests.http.gateway.certificates import client_settings, issued, renew
from tests.http.gateway.rig import READER, TITLE, WRITER, request, rig
from tests.net.tls.connections import AUTHORITY, PRIVATE_KEY
from tests.waiting import until


@pytest.fixture
def ca_file(tmp_path: Path) -> str:
    path = tmp_path / "ca.pem"
    path.write_text(AUTHORITY.trusted)
    return str(path)


def config(ca_file: str | None) -> ClientConfig:
    return ClientConfig(connection=PipelineConfig(ca_file=ca_file))


async def test_values_of_all_sizes_travel_encrypted(short_tmp_path: Path, ca_file: str) -> None:
    async with rig(short_tmp_path) as r:
        renew(r)
        url = f"https://127.0.0.1:{r.port}"
        async with open_client(url, WRITER, config=config(ca_file)) as client:
            for size in (0, 1, 16_384, 30_000, 2_000_000):
                value = bytes([size % 251]) * size
                assert isinstance(await client.put(TITLE, f"k{size}", value), Acked)
        async with open_client(url, READER, config=config(ca_file)) as client:
            for size in (0, 1, 16_384, 30_000, 2_000_000):
                found = await client.get(TITLE, f"k{size}")
                assert isinstance(found, Found)
                assert found.value == bytes([size % 251]) * size


async def test_client_refuses_a_certificate_of_an_unknown_authority(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        renew(r)
        with pytest.raises(Unavailable, match="its certificate is from an unknown authority"):
            async with open_client(f"https://127.0.0.1:{r.port}", config=config(None)):
                pass
        await until(lambda: r.gateway.context.counters.tls_failed == 1)


async def test_client_can_resume_its_session(short_tmp_path: Path) -> None:
    context = client_settings()

    def ask(port: int, session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool]:
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname="localhost", session=session) as tls,
        ):
            tls.sendall(request("GET", "/healthz", token=None))
            assert tls.recv(15) == b"HTTP/1.1 200 OK"
            return tls.session, bool(tls.session_reused)

    async with rig(short_tmp_path) as r:
        renew(r)
        session, is_resumed = await trio.to_thread.run_sync(ask, r.port, None)
        assert not is_resumed
        renew(r)  # the certificate is renewed, and sessions go on
        assert (await trio.to_thread.run_sync(ask, r.port, session))[1]


async def test_plain_request_is_refused_if_the_settings_say_so(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, HttpSettings(plain_http="never")) as r:
        renew(r)
        reply = await r.ask("GET", "/v1/words/k")
        assert (reply.status, reply.error["code"]) == (403, "https_required")
        assert "replace the token" in reply.error["message"]


@pytest.mark.parametrize(
    ("plain_http", "allowed"),
    [("loopback", "127.0.0.1 127.9.9.9 ::1 ::ffff:127.0.0.1"), ("never", ""), ("always", None)],
)
def test_setting_decides_who_may_use_plain_http(plain_http: str, allowed: str | None) -> None:
    addresses = [
        "127.0.0.1",
        "127.9.9.9",
        "::1",
        "::ffff:127.0.0.1",
        "10.0.0.1",
        "fe80::1%eth0",
        "2001:db8::1",
    ]
    certificate = PortCertificate(
        client_settings(),
        HttpSettings(plain_http=plain_http),
        None,
    )
    found = [address for address in addresses if certificate.allows_plain((address, 8787))]
    assert found == (addresses if allowed is None else allowed.split())


async def test_slow_handshakes_end_and_delay_nobody(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TICK_SECONDS", 0.02)
    settings = HttpSettings(head_timeout_ms=100_000, idle_timeout_ms=600_000, connections_max=60)
    async with rig(short_tmp_path, settings) as r:
        renew(r)
        slow = [await trio.open_tcp_stream("127.0.0.1", r.port) for _ in range(50)]
        for stream in slow:
            await stream.send_all(b"\x16\x03\x01\x02")
        await until(lambda: len(r.gateway._new_clients) == 50)
        assert (await r.ask("GET", "/healthz", token=None)).status == 200
        assert len(r.gateway._new_clients) == 50
        monkeypatch.setattr(server, "monotonic", lambda: trio.current_time() + 100)
        for stream in slow:
            assert await stream.receive_some() == b""
            await stream.aclose()
        await until(lambda: not r.gateway._new_clients)
        assert r.gateway.context.counters.connections_timed_out == 50


async def test_certificate_of_the_operator_is_read_again_when_it_changes(
    short_tmp_path: Path,
) -> None:
    certificate, key = short_tmp_path / "own.pem", short_tmp_path / "own.key"

    def write(text: str, private_key: str) -> None:
        certificate.write_text(text)
        key.write_text(private_key)

    write(issued().chain, PRIVATE_KEY)
    settings = HttpSettings(certificate_file=str(certificate), key_file=str(key))
    async with rig(short_tmp_path, settings) as r:

        def seen() -> str:
            r.gateway._certificate.refresh()
            return ssl.get_server_certificate(("127.0.0.1", r.port))

        first = await trio.to_thread.run_sync(seen)
        other_key = create_private_key()
        write(issued(other_key).chain, other_key)
        second = await trio.to_thread.run_sync(seen)
        assert first != second
        key.write_text(PRIVATE_KEY)  # the certificate still has the other key
        assert await trio.to_thread.run_sync(seen) == second
        assert "cannot be used" in r.gateway._certificate.problem
        write(issued().chain, other_key)  # now the certificate has arrived before its key
        assert await trio.to_thread.run_sync(seen) == second
        write("nothing", other_key)
        assert await trio.to_thread.run_sync(seen) == second
        certificate.unlink()
        assert await trio.to_thread.run_sync(seen) == second
        assert r.gateway._certificate.expires_at() is not None


def test_certificate_is_read_again_when_its_permissions_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = tmp_path / "own.pem", tmp_path / "own.key"
    certificate.write_text(issued().chain)
    key.write_text(PRIVATE_KEY)
    settings = HttpSettings(certificate_file=str(certificate), key_file=str(key))
    port = PortCertificate(client_settings(), settings, None)

    def refuse(*_: object) -> NoReturn:
        raise ConfigError("Permission denied")

    with monkeypatch.context() as patched:  # root can read every file
        patched.setattr(port_certificate, "load_certificate_files", refuse)
        port.refresh()
        assert (port.is_loaded, port.problem) == (False, "Permission denied")
    port.refresh()
    assert not port.is_loaded, "the files have not changed"
    key.chmod(0o640)
    port.refresh()
    assert (port.is_loaded, port.problem) == (True, "")


def test_certificate_needs_its_key() -> None:
    with pytest.raises(ConfigError, match="certificate_file and key_file must be set together"):
        HttpSettings(certificate_file="x")
