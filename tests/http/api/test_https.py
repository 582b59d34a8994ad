"""HTTPS and plain HTTP for requests that a gateway forwards."""

from pathlib import Path

import httpx
import trio

from kvp2p.net.tls.contexts import client_context
from kvp2p.testing.ports import choose_ports
from tests.http.api.cloudflare_rest.rig import serving_rest


async def test_port_that_refuses_plain_http_answers_https(short_tmp_path: Path) -> None:
    (port,) = choose_ports(1)
    async with serving_rest(short_tmp_path, {"data_port": port, "http.plain_http": "never"}):
        plain = await trio.open_tcp_stream("127.0.0.1", port)
        async with plain:
            await plain.send_all(
                b"PUT /admin/v1/settings HTTP/1.1\r\nContent-Length: 9999\r\n\r\n" + bytes(5_000)
            )
            received = b""
            while data := await plain.receive_some():  # a reset would be an exception
                received += data
        assert received.startswith(b"HTTP/1.1 403 ")
        assert b'"code":"https_required"' in received.replace(b" ", b"")
        trusted = client_context(str(short_tmp_path / "n1" / "ca.pem"))
        async with httpx.AsyncClient(verify=trusted, trust_env=False) as client:
            answer = await client.get(f"https://127.0.0.1:{port}/console/")
        assert answer.status_code == 200
