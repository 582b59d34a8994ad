"""Clients with a JWT file or a token file get each new token, and keep the old one as needed."""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvp2p import Client
from kvp2p.client import Change, ConfigError, RequestFailed, Unavailable
from kvp2p.client.tokens import sign_in, sources
from tests.client.rig import KINDS, client_of_kind
from tests.system.token_sources.conftest import Tenant
from tests.waiting import wait_until

pytestmark = pytest.mark.long


class Clock:
    """The time that token sources see. It runs, and a test can also set it forward."""

    ahead_s = 0.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    shifted = SimpleNamespace(
        time=lambda: time.time() + clock.ahead_s, monotonic=lambda: time.monotonic() + clock.ahead_s
    )
    for module in (sign_in, sources):
        monkeypatch.setattr(module, "time", shifted)
    return clock


def next_put(events: Iterator[Change]) -> str:
    """Return the key of the next change. The watch must not start anew."""
    change = next(event for event in events if event.event not in ("ready", "caught_up"))
    assert change.event == "put"
    return change.key


def exchanges(tenant: Tenant) -> int:
    """Count the attempts to sign in by the rule of a test, up to a mark in the audit log."""
    log, mark = tenant.member.directory / "audit.log", f"mark-{time.monotonic_ns()}"
    tenant.admin.create_namespace(mark)
    wait_until(lambda: mark in log.read_text())
    lines = log.read_text().splitlines()
    return sum('"token.sign_in"' in line and tenant.name in line for line in lines)


@pytest.mark.parametrize("kind", KINDS)
def test_many_callers_cause_one_exchange_at_each_half_of_the_life(
    tenant: Tenant, clock: Clock, kind: str
) -> None:
    tenant.add_rule()
    with (
        client_of_kind(kind, jwt_file=tenant.jwt_file, rule=tenant.name) as client,
        ThreadPoolExecutor(8) as threads,
    ):
        for clock.ahead_s, tokens in ((0, 1), (1_600, 1), (1_900, 2), (9_000, 3)):
            assert set(threads.map(client.get, [tenant.name] * 16, ["key"] * 16)) == {b"value"}
            assert len(tenant.signed_in()) == tokens


def test_failed_renewal_keeps_the_token_and_is_repeated_with_the_next_jwt(
    tenant: Tenant, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sign_in, "RETRY_S_MIN", sign_in.RETRY_S_MAX)
    tenant.add_rule()
    with Client(jwt_file=tenant.jwt_file, rule=tenant.name) as client:
        client.get(tenant.name, "key")
        tenant.write_jwt(sub=f"not {tenant.name}")
        clock.ahead_s = 2_000
        assert [client.get(tenant.name, "key") for _ in range(5)] == [b"value"] * 5
        assert exchanges(tenant) == 2
        clock.ahead_s = 4_000
        with pytest.raises(RequestFailed, match="cannot sign in by the rule") as refused:
            client.get(tenant.name, "key")
        assert refused.value.code == "sign_in_refused"
        tenant.write_jwt()
        clock.ahead_s += 10
        assert client.get(tenant.name, "key") == b"value"


def test_revoked_token_is_replaced_early(tenant: Tenant, clock: Clock) -> None:
    tenant.add_rule()
    with Client(jwt_file=tenant.jwt_file, rule=tenant.name) as client:
        client.get(tenant.name, "key")
        tenant.revoke(*tenant.signed_in())
        clock.ahead_s = 20
        client.put(tenant.name, "key", "new")
        assert len(tenant.signed_in()) == 1


def test_edge_that_is_cut_off_gets_the_old_token(tenant: Tenant, clock: Clock) -> None:
    tenant.add_rule()
    urls = [tenant.edge.url, tenant.member.url]
    tenant.cluster.wait_until_current()
    with Client(urls, jwt_file=tenant.jwt_file, rule=tenant.name) as client:
        with tenant.cluster.delay(tenant.edge, ms=300):  # there is no old token, so the call waits
            assert client.get(tenant.name, "key") == b"value"
        with tenant.cluster.partition(tenant.edge):
            tenant.admin.put(tenant.name, "key", "not at the edge")
            clock.ahead_s = 2_000
            assert client.get(tenant.name, "key") == b"value"
            assert len(tenant.signed_in()) == 2
    tenant.cluster.wait_until_current()


def test_node_that_reports_a_lag_causes_no_further_exchange(tenant: Tenant, clock: Clock) -> None:
    tenant.add_rule()
    tenant.cluster.wait_until_current()
    with tenant.cluster.partition(tenant.edge), tenant.cluster.client(tenant.edge) as at_edge:
        wait_until(lambda: at_edge.health().is_edge and at_edge.lag_s)
        tenant.rotate()
        lone = Client(tenant.edge.url, token_file=tenant.token_file, retry_s=0)
        with lone, pytest.raises(Unavailable, match="does not know the token, and lags"):
            lone.get(tenant.name, "key")
        urls = [tenant.edge.url, tenant.member.url]
        with Client(urls, jwt_file=tenant.jwt_file, rule=tenant.name) as client:
            for clock.ahead_s in (0, 100):
                assert client.get(tenant.name, "key") == b"value"
        assert len(tenant.signed_in()) == 1
    tenant.cluster.wait_until_current()


def test_watch_outlives_tokens_of_ten_seconds(tenant: Tenant) -> None:
    tenant.add_rule(lifetime_s=10)
    breaks: list[Unavailable] = []
    with Client(jwt_file=tenant.jwt_file, rule=tenant.name) as client:
        events = client.watch(tenant.name, on_break=breaks.append)
        assert next_put(events) == "key"
        first = tenant.signed_in()[0]
        wait_until(lambda: first not in tenant.signed_in())
        for key in ("second", "third"):
            tenant.admin.put(tenant.name, key, "")
            assert next_put(events) == key
    assert not breaks


@pytest.mark.parametrize("kind", KINDS[:2])
def test_watch_and_mirror_continue_with_the_new_token_of_a_file(tenant: Tenant, kind: str) -> None:
    first = tenant.rotate()
    breaks: list[Unavailable] = []
    with (
        client_of_kind(kind, token_file=tenant.token_file) as client,
        client.mirror(tenant.name) as mirror,
    ):
        events = client.watch(tenant.name, on_break=breaks.append)
        assert next_put(events) == "key"
        tenant.rotate()
        tenant.revoke(first)
        client.put(tenant.name, "rotated", "")
        assert (next_put(events), breaks) == ("rotated", [])
        wait_until(lambda: "rotated" in mirror)


def test_watch_waits_until_the_file_has_a_valid_token_again(tenant: Tenant) -> None:
    first = tenant.rotate()
    os.utime(tenant.token_file, (0, 0))
    with Client(token_file=tenant.token_file) as client:
        events = client.watch(tenant.name, on_break=lambda _: tenant.rotate())
        assert next_put(events) == "key"
        tenant.revoke(first)
        tenant.admin.put(tenant.name, "meanwhile", "")
        assert next_put(events) == "meanwhile"


def test_file_without_a_whole_token_changes_nothing(tenant: Tenant, clock: Clock) -> None:
    tenant.rotate()
    with Client(token_file=tenant.token_file) as client:
        whole = tenant.token_file.read_text()
        for text in (whole[:20], whole[:30], "", None):
            if text is None:
                tenant.token_file.unlink()
            else:
                tenant.token_file.write_text(text)
            clock.ahead_s += 20
            assert client.get(tenant.name, "key") == b"value"
            with pytest.raises(ConfigError, match="token file"):
                Client(token_file=tenant.token_file)


def test_program_that_starts_at_a_cut_off_edge_uses_the_second_line(tenant: Tenant) -> None:
    tenant.rotate()
    old = tenant.token_file.read_text()
    tenant.cluster.wait_until_current()
    with tenant.cluster.partition(tenant.edge):
        tenant.rotate()
        tenant.token_file.write_text(tenant.token_file.read_text() + old)
        with Client(tenant.edge.url, token_file=tenant.token_file) as client:
            assert client.get(tenant.name, "key") == b"value"
    tenant.cluster.wait_until_current()


def test_arguments_name_one_source(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="only one of"):
        Client(token="kv_secret", token_file=tmp_path)
    with pytest.raises(ConfigError, match="pass both"):
        Client(jwt_file=tmp_path)
