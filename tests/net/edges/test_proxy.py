"""Links of edges through `HTTPS_PROXY`, on real sockets."""

import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from kvp2p.core.edges.events import Dial
from kvp2p.core.errors import LinkClosed
from kvp2p.net.edges import tunnels
from kvp2p.net.edges.proxy import Proxy, proxy_for
from kvp2p.net.edges.tunnels import open_way
from kvp2p.testing.ports import choose_ports
from tests.net.edges.link_ends import ends
from tests.system.edges.http_proxy import CREDENTIALS, serve


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@asynccontextmanager
async def proxy(
    handler: Callable[[trio.SocketStream], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
    credentials: str = CREDENTIALS,
) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        listeners: Any = await nursery.start(partial(trio.serve_tcp, handler, 0, host="127.0.0.1"))
        port = listeners[0].socket.getsockname()[1]
        monkeypatch.setenv("HTTPS_PROXY", f"http://{credentials}@127.0.0.1:{port}")
        yield
        nursery.cancel_scope.cancel()


async def test_link_and_tunnel_reach_a_member_whose_name_only_the_proxy_knows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    targets: list[str] = []
    async with ends(3) as (edge, relay, member), proxy(partial(serve, targets.append), monkeypatch):
        member.url = member.url.replace("127.0.0.1", "member.test")
        relay.ways = [(member.url, False)]
        await edge.dial(member)
        await edge.dial(member, -2, via=relay)
    assert targets == [member.url.removeprefix("wss://")] * 2


@pytest.mark.parametrize("kind", ["is_neighbour", "is_tunnel"])
async def test_neighbour_and_relay_are_dialled_directly(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.net.edges.proxy.is_loopback", lambda _: False)
    targets: list[str] = []
    async with ends(1) as (edge,), proxy(partial(serve, targets.append), monkeypatch):
        edge.links.perform(Dial(-1, f"wss://127.0.0.1:{choose_ports(1)[0]}", **{kind: True}))
        assert await edge.ending() == "connection refused"
    assert not targets


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (b"HTTP/1.1 407 secret\r\n\r\n", "answers 407; put a valid USER:PASSWORD@"),
        (b"HTTP/1.1 403 No\r\n\r\n", "answers 403; let it allow CONNECT to member.test:8789"),
        (b"HTTP/1.1 503 No\r\n\r\n", "answers 503; check that it can reach member.test:8789"),
        (b"SSH-2.0 secret\r\n\r\n", "does not answer as an HTTP proxy does"),
        (b"HTTP/1.1 200 " + bytes(20_000), "does not answer as an HTTP proxy does"),
        (b"", "has failed: it closed the connection"),
        (None, "has not answered within"),
    ],
    ids=["407", "403", "503", "no HTTP", "endless head", "closed", "silent"],
)
async def test_failure_names_the_proxy_but_not_the_password(
    answer: bytes | None, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        if answer is None:
            await trio.sleep_forever()
        await stream.send_all(answer)

    if answer is None:
        monkeypatch.setattr(tunnels, "_PROXY_SECONDS", 0.05)
    async with proxy(refuse, monkeypatch, "till:secret"):
        with pytest.raises(LinkClosed, match=rf"proxy 127.0.0.1:\d+ of HTTPS_PROXY {problem}") as e:
            await open_way("wss://member.test:8789", is_tunnel=False)
    assert "secret" not in str(e.value)


@pytest.mark.parametrize(
    "url",
    [
        "socks5://u:secret@p:1",
        "https://u:secret@p",
        "http://u:secret/x@p:1",
        "http://secret:1#x@p:1",
        "http://u:[secret@p",
        "http://u:secret@",
    ],
)
def test_invalid_url_is_not_shown(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", url)
    with pytest.raises(LinkClosed, match="HTTPS_PROXY must be a URL such as") as raised:
        proxy_for("member.test", 1)
    assert "secret" not in "".join(traceback.format_exception(raised.value))


def test_lower_case_comes_first_and_the_scheme_is_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    assert proxy_for("member.test", 1) is None
    monkeypatch.setenv("HTTPS_PROXY", "http://upper")
    monkeypatch.setenv("https_proxy", "lower:3128")
    found = proxy_for("member.test", 1)
    assert found == Proxy("lower", 3128, b"")
    assert found.request("fd00::1", 1) == b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n\r\n" % (
        (b"[fd00::1]:1",) * 2
    )


@pytest.mark.parametrize(
    ("exceptions", "host", "is_direct"),
    [
        ("", "127.0.0.2", True),
        ("*", "n1.example", True),
        ("other, .Example", "n1.example", True),
        ("*.example", "n1.example", True),
        ("n1.example:8789", "n1.example", True),
        ("n1.example:443", "n1.example", False),
        ("ample", "n1.example", False),
        ("10.0.0.0/8", "10.1.2.3", True),
        ("10.0.0.0/8,2.3.4", "1.2.3.4", False),
        ("[fd00::1]:8789", "fd00::1", True),
        ("fd00::/8", "fd00::1", True),
    ],
)
def test_no_proxy_names_the_members_that_are_dialled_directly(
    exceptions: str, host: str, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy:3128")
    monkeypatch.setenv("NO_PROXY", exceptions)
    assert (proxy_for(host, 8789) is None) == is_direct
