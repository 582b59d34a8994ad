"""Which hosts can be dialled, and which URLs are valid."""

import re
import socket

import pytest

from kvp2p.net.addresses import (
    connection_failure,
    dial_problem,
    parse_data_url,
    parse_mesh_url,
    parse_url,
)

ALL_ADDRESSES = "it means all addresses of a machine"
MANY_MACHINES = "it is a multicast or broadcast address"
NO_HOST = "it is neither an IP address nor a host name"
NO_ZONE = "it is a link-local address without a zone, such as %eth0"


@pytest.mark.parametrize(
    ("problem", "hosts"),
    [
        ("", "127.0.0.1 ::1 10.1 10.0.0.1 ::ffff:10.0.0.1 fe80::1%eth0 localhost n1 n1. a_b 4u.ü"),
        (ALL_ADDRESSES, "0.0.0.0 0 00 0.0 0x0 000.000.000.000 0.0.0.1"),
        (ALL_ADDRESSES, ":: ::0 0::0 0:0:0:0:0:0:0:0 ::0.0.0.0 ::ffff:0.0.0.0 ::%eth0"),
        (MANY_MACHINES, "224.0.0.1 255.255.255.255 0xffffffff ff02::1 ff02::1%eth0"),
        (NO_ZONE, "fe80::1"),
        (NO_HOST, f"10.0.0.256 1.2.3.4.5 1:2 [::1] a..b {'x' * 64}.example"),
    ],
)
def test_address_that_no_node_can_dial_is_found_in_any_spelling(problem: str, hosts: str) -> None:
    assert {host: dial_problem(host) for host in hosts.split()} == dict.fromkeys(
        hosts.split(), problem
    )
    assert dial_problem("") == NO_HOST


@pytest.mark.parametrize(
    ("url", "parsed"),
    [
        ("ws://127.0.0.1:8789", ("127.0.0.1", 8789)),
        ("wss://[::1]:8789/", ("::1", 8789)),
        ("ws://Node-1.example:80", ("node-1.example", 80)),
    ],
)
def test_mesh_url_consists_of_scheme_host_and_port(url: str, parsed: tuple[str, int]) -> None:
    assert parse_mesh_url(url) == parsed


@pytest.mark.parametrize(
    ("error", "urls"),
    [
        (
            "it must be the URL of a mesh port, such as wss://10.0.0.1:8789",
            "http://a:1 a:1 ws:// ws://a ws://a:0 ws://:1 ws://a:65536 ws://a:b ws://[a:1 ws://a:1/p",
        ),
        (
            "it must be the URL of a mesh port, such as wss://10.0.0.1:8789",
            "ws://user@a:1 ws://a:1?query",
        ),
        (f"no node can connect to 0.0.0.0: {ALL_ADDRESSES}", "ws://0.0.0.0:1"),
        (f"no node can connect to ::0: {ALL_ADDRESSES}", "ws://[::0]:1"),
    ],
)
def test_error_for_an_invalid_mesh_url_says_what_to_change(error: str, urls: str) -> None:
    for url in urls.split():
        with pytest.raises(ValueError, match=f"^{re.escape(error)}$"):
            parse_mesh_url(url)


def test_port_of_an_http_url_may_be_missing() -> None:
    assert parse_url("http://kv.example/", "http", "") == ("kv.example", None)


def test_failed_connection_is_described_with_the_error_of_the_system() -> None:
    library_error = RuntimeError("all attempts failed")
    library_error.__cause__ = ExceptionGroup("both addresses", [ConnectionRefusedError(111, "x")])
    assert connection_failure(library_error) == "connection refused"
    unknown_name = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    assert connection_failure(unknown_name) == "DNS has failed (Name or service not known)"
    assert connection_failure(TimeoutError("timed out")) == "timed out"


def test_url_for_clients_may_have_the_path_of_a_proxy() -> None:
    assert parse_data_url("http://[::1]:8787/") == ("::1", 8787, "")
    assert parse_data_url("https://a.example/api/v1/my%20kv/") == (
        "a.example",
        None,
        "/api/v1/my%20kv",
    )
    for rest in ("/kv?a", "/kv#a", "?a/b", "/a b", "/é", "/a/../b", "/.", "//kv", "/%2", "/kv\n"):
        with pytest.raises(ValueError, match="it must be the URL of a data port"):
            parse_data_url(f"http://a.example{rest}")
    for own in ("/v1", "/v1/settings", "/client/v4", "/console"):
        with pytest.raises(ValueError, match=f"leave out {own}"):
            parse_data_url(f"http://a.example{own}/")


@pytest.mark.parametrize("path", ["/a/%2e%2E/b", "/%2e", "/a%2f..", "/a%00", "/%761"])
def test_path_of_a_proxy_is_checked_after_it_is_decoded(path: str) -> None:
    with pytest.raises(ValueError, match="it must be the URL of a data port"):
        parse_data_url(f"http://a.example{path}")


def test_address_is_checked_as_the_resolver_reads_it() -> None:
    host = "\N{IDEOGRAPHIC FULL STOP}".join("0000")
    assert socket.getaddrinfo(host, 1, flags=socket.AI_NUMERICHOST)
    assert dial_problem(host) == ALL_ADDRESSES
