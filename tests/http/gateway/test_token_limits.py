"""Tokens with limits and address ranges at the data port."""

import os
import socket
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.net.addresses import plain_address
from kvp2p.runtime.tokens.token_limits import (
    _SLOTS,
    BURST_NS,
    SharedRates,
    TokenRules,
    client_address,
    is_allowed,
    parse_addresses,
)
from tests.http.gateway.binding import reply_in_chunks
from tests.http.gateway.rig import ADMIN, Rig, Writer, request, rig
from tests.http.gateway.tokens import limited_token

SECOND = 1_000_000_000


def add_limited(writer: Writer, text: str, **limits: Any) -> None:
    writer.add_token(text, Permission.READ, Permission.WRITE, **limits)


class Clock:
    """A clock for the limits of gateways. Only the test moves it forward."""

    def __init__(self, *rigs: Rig) -> None:
        self.now_ns = 5 * SECOND
        for gateway_rig in rigs:
            gateway_rig.gateway._rules._clock_ns = lambda: self.now_ns


def wait_of(rules: TokenRules, **limits: Any) -> int:
    """Send one request. Return how long the token must wait, in seconds, or 0."""
    try:
        rules.admit(limited_token(**limits), "10.0.0.1")
    except RequestError as error:
        return error.retry_after_s
    return 0


@pytest.mark.parametrize("rate", [1, 3, 100, 1_000_000])
def test_token_may_use_one_second_at_once_and_then_its_rate(rate: int) -> None:
    now = 5 * SECOND
    rules = TokenRules(SharedRates(), lambda: now)
    burst = min(rate, 1_000)
    for _ in range(burst):
        assert not wait_of(rules, requests_per_second=rate)
    if burst < rate:
        return
    assert wait_of(rules, requests_per_second=rate) == 1
    sent = 0
    for _ in range(100):
        now += SECOND // 10
        while not wait_of(rules, requests_per_second=rate):
            sent += 1
    assert sent == pytest.approx(10 * rate, abs=1)


def test_wait_in_retry_after_is_enough() -> None:
    now = 5 * SECOND
    rules = TokenRules(SharedRates(), lambda: now)
    limits: dict[str, Any] = {"requests_per_second": 7, "bytes_per_second": 1_000}
    for size in (0, 1, 999, 1_000, 1_001, 5_500, 26_214_400):
        token = limited_token(**limits)
        rules.add_bytes(token, size)
        while not (wait := wait_of(rules, **limits)):
            pass
        now += wait * SECOND
        assert not wait_of(rules, **limits)


def test_large_response_delays_the_next_request() -> None:
    now = 5 * SECOND
    rules = TokenRules(SharedRates(), lambda: now)
    rules.add_bytes(limited_token(bytes_per_second=1_000), 10_000)
    assert wait_of(rules, bytes_per_second=1_000) == 10


def test_tokens_do_not_share_their_rates() -> None:
    rates = SharedRates()
    hashes = [number.to_bytes(8, "big") * 4 for number in range(5, 5 + 32 * _SLOTS, _SLOTS)]
    for token_hash in hashes:  # all of them have the same first slot
        assert rates.spare_ns(token_hash, SECOND)[0] >= BURST_NS
        rates.add(token_hash, BURST_NS, 0, SECOND)
    for token_hash in hashes:
        assert rates.spare_ns(token_hash, SECOND)[0] == 0
    later = SECOND + BURST_NS
    others = [number.to_bytes(8, "big") * 4 for number in range(6, 6 + 32 * _SLOTS, _SLOTS)]
    for token_hash in others:  # now their slots are free for other tokens
        rates.add(token_hash, BURST_NS, 0, later)
    assert {rates.spare_ns(other, later)[0] for other in others} == {0}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_limit_holds_for_all_processes_together() -> None:
    rates = SharedRates()
    processes = []
    rate = 200
    for _ in range(4):
        reader, writer = os.pipe()
        process = os.fork()
        if not process:
            status = 1
            try:
                rules = TokenRules(rates, lambda: SECOND)
                sent = sum(not wait_of(rules, requests_per_second=rate) for _ in range(rate))
                os.write(writer, b"%d" % sent)
                status = 0
            finally:
                os._exit(status)
        os.close(writer)
        processes.append((process, reader))
    total = 0
    for process, reader in processes:
        with os.fdopen(reader, "rb") as stream:
            total += int(stream.read())
        assert os.waitpid(process, 0)[1] == 0
    # Without locks, some requests are not counted: here up to a fifth, because the processes do
    # nothing else. If each process had its own limit, the total would be 4 * rate.
    assert rate <= total < 2 * rate


async def test_gateways_share_the_limit_of_a_token(short_tmp_path: Path) -> None:
    rates = SharedRates()
    (short_tmp_path / "1").mkdir()
    (short_tmp_path / "2").mkdir()
    async with (
        rig(short_tmp_path / "1", rates=rates) as a,
        rig(short_tmp_path / "2", rates=rates) as b,
    ):
        for gateway_rig in (a, b):
            add_limited(gateway_rig.writer, "slow", requests_per_second=10)
        Clock(a, b)
        statuses = []
        for gateway_rig in (a, b) * 10:
            reply = await gateway_rig.ask("GET", "/v1/words/k", token="slow")
            statuses.append(reply.status)
        assert statuses == [404] * 10 + [429] * 10


async def test_limited_token_gets_429_and_others_do_not(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        clock = Clock(r)
        add_limited(r.writer, "slow", requests_per_second=1)
        r.writer.put(b"k", b"v")
        assert (await wire.ask(request("GET", "/v1/words/k", token="slow"))).body == b"v"
        reply = await wire.ask(request("GET", "/v1/words/k", token="slow"))
        assert (reply.status, reply.code, reply.headers["retry-after"]) == (
            429,
            "rate_limited",
            "1",
        )
        assert "may use 1 request a second" in reply.error["message"]
        for _ in range(5):
            assert (await wire.ask(request("GET", "/v1/words/k", token=ADMIN))).status == 200
        clock.now_ns += SECOND
        assert (await wire.ask(request("GET", "/v1/words/k", token="slow"))).status == 200


async def test_limited_worker_gets_the_reason_phrase_of_cloudflare(short_tmp_path: Path) -> None:
    headers = {"X-KV-Namespace": "words"}
    async with rig(short_tmp_path) as r:
        Clock(r)
        add_limited(r.writer, "slow", bytes_per_second=1_000)
        reply = await r.ask("PUT", "/k", b"x" * 20_000, token="slow", headers=headers)
        assert reply.status == 200
        reply = await r.ask("GET", "/k", token="slow", headers=headers)
        assert (reply.status, reply.reason) == (429, "Too Many Requests")
        assert int(reply.headers["retry-after"]) == 20


@pytest.mark.long
@pytest.mark.parametrize("value_bytes", [1_000, 200_000, 600_000])
async def test_bytes_of_downloads_and_uploads_are_counted(
    short_tmp_path: Path, value_bytes: int
) -> None:
    async with rig(short_tmp_path) as r:
        Clock(r)
        rate = value_bytes // 10
        for text in ("reads", "writes"):
            add_limited(r.writer, text, bytes_per_second=rate)
        assert (await r.ask("PUT", "/v1/words/k", b"x" * value_bytes, token="writes")).status == 200
        assert len((await r.ask("GET", "/v1/words/k", token="reads")).body) == value_bytes
        for text in ("reads", "writes"):
            reply = await r.ask("PUT", "/v1/words/k", b"y" * value_bytes, token=text)
            assert reply.status == 429
            assert 10 <= int(reply.headers["retry-after"]) <= 14  # with the heads of the responses
        assert len(r.node.submitted) == 1


async def test_bytes_of_a_bulk_get_are_counted_and_those_of_a_head_are_not(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        Clock(r)
        r.writer.put_large(b"large", b"x" * 200_000)
        for text in ("head", "bulk"):
            add_limited(r.writer, text, bytes_per_second=10_000)
        for _ in range(3):
            assert (await r.ask("HEAD", "/v1/words/large", token="head")).status == 200
        headers = {"X-KV-Namespace": "words"}
        bulk = request("POST", "/bulk/get", b'{"keys":["large"]}', token="bulk", headers=headers)
        for status in (200, 429):
            async with await r.connect() as wire:
                await wire.send(bulk)
                assert (await reply_in_chunks(wire)).status == status


async def test_token_works_only_from_its_addresses(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        add_limited(r.writer, "inside", addresses=("127.0.0.0/8",))
        add_limited(r.writer, "outside", addresses=("10.0.0.0/8",))
        add_limited(r.writer, "excluded", addresses=("!127.0.0.1/32",))
        for text, status in (("inside", 404), ("outside", 403), ("excluded", 403)):
            for _ in range(3):  # also when the gateway knows the token
                assert (await r.ask("GET", "/v1/words/k", token=text)).status == status
        reply = await r.ask("PUT", "/v1/words/k", b"v", token="outside")
        assert reply.code == "address_not_allowed"
        assert not r.node.submitted


def test_ranges_are_matched_for_both_versions_of_ip() -> None:
    ranges = ("10.0.0.0/8", "!10.1.0.0/16", "2001:db8::/32")
    for address, allowed in (
        ("10.0.0.1", True),
        ("10.1.0.1", False),
        ("11.0.0.1", False),
        ("2001:db8::5", True),
        ("2001:db9::5", False),
        ("", False),
    ):
        assert is_allowed(ranges, address) is allowed
    assert is_allowed(("!10.0.0.0/8",), "11.0.0.1")
    assert not is_allowed(("everywhere",), "11.0.0.1"), "an invalid range allows nothing"
    assert not is_allowed(("!nowhere",), "11.0.0.1")


def test_mapped_address_counts_as_ipv4() -> None:
    assert plain_address(("::ffff:10.0.0.1", 5, 0, 0)) == "10.0.0.1"
    assert plain_address(("fe80::1%eth0", 5, 0, 2)) == "fe80::1"
    assert plain_address(("", 5)) == plain_address(None) == plain_address("path") == ""
    with socket.socket(socket.AF_UNIX) as client:
        assert client_address(client) == ""
    with socket.socket() as client:
        assert client_address(client) == ""  # not connected any more


def test_ranges_of_new_tokens_are_checked() -> None:
    assert parse_addresses(None) == ()
    assert parse_addresses(["10.0.0.1", "!2001:db8::/32"]) == ("10.0.0.1/32", "!2001:db8::/32")
    for invalid in ([], "10.0.0.0/8", ["10.0.0.1/8"], ["::ffff:10.0.0.1"], [1], ["!"], ["x"] * 101):
        with pytest.raises(RequestError):
            parse_addresses(invalid)
