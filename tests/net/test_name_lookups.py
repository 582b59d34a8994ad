"""Lookups of host names, with a resolver that answers only when the test lets it."""

import os
import queue
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import trio

from kvp2p import AsyncClient
from kvp2p.client import Unavailable
from kvp2p.net import name_lookups
from kvp2p.net.name_lookups import look_up
from kvp2p.net.tcp import NameLookups
from tests.waiting import WAIT_S, wait_until

NAME = "n1.example"
FAILED = socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
UNKNOWN = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


class Resolver:
    """Each lookup of a name waits for one item of `results`."""

    def __init__(self) -> None:
        self.results = queue.SimpleQueue[str | OSError]()
        self._real = socket.getaddrinfo

    def getaddrinfo(self, host: str, *more: Any, **named: Any) -> Any:
        is_numeric = named.get("flags") or len(more) > 1
        if is_numeric or not host.endswith(".example"):
            return self._real(host, *more, **named)
        if isinstance(result := self.results.get(), OSError):
            raise result
        return self._real(result, *more, **named)

    def answer(self, result: str | OSError) -> None:
        """End all running lookups."""
        for _ in threads():
            self.results.put(result)
        wait_until(lambda: not threads())


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "kvp2p.dns"]


@pytest.fixture(autouse=True)
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    made = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", made.getaddrinfo)
    monkeypatch.setattr(name_lookups, "FRESH_SECONDS", 0.001)
    yield made
    made.answer(UNKNOWN)
    name_lookups._answers.clear()


def assert_silent(name: str = NAME) -> None:
    with pytest.raises(socket.gaierror, match=f"DNS has not answered .*{name}.*resolv.conf"):
        look_up(name, 0)


@pytest.fixture
def known(resolver: Resolver) -> None:
    resolver.results.put("192.0.2.1")
    assert look_up(NAME, WAIT_S).addresses == ("192.0.2.1",)
    wait_until(lambda: not threads())


def test_callers_share_a_lookup_whose_late_answer_serves_the_next_one(resolver: Resolver) -> None:
    for _ in range(3):
        assert_silent()
    assert len(threads()) == 1
    resolver.answer("192.0.2.1")
    assert look_up(NAME, 1e6).addresses == ("192.0.2.1",)
    resolver.answer("192.0.2.2")
    assert look_up(NAME, 1e6).addresses == ("192.0.2.2",)


@pytest.mark.usefixtures("known")
@pytest.mark.parametrize(("setting", "seconds"), [("FRESH_SECONDS", WAIT_S), ("RECENT_SECONDS", 0)])
def test_new_address_is_used_if_dns_is_quick_or_the_last_one_is_old(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch, setting: str, seconds: float
) -> None:
    monkeypatch.setattr(name_lookups, setting, seconds)
    threading.Timer(0.05, resolver.results.put, ["192.0.2.2"]).start()
    assert look_up(NAME, WAIT_S).addresses == ("192.0.2.2",)
    wait_until(lambda: not threads())


@pytest.mark.usefixtures("known")
def test_name_keeps_its_address_until_dns_says_that_it_has_none(resolver: Resolver) -> None:
    look_up(NAME, 0)
    resolver.answer(FAILED)
    addresses, problem, *_ = look_up(NAME, 0)
    assert addresses == ("192.0.2.1",)
    assert problem.startswith("DNS has failed for n1.example (Temporary failure)")
    resolver.answer(UNKNOWN)
    with pytest.raises(socket.gaierror, match=f"DNS has no address for {NAME}"):
        look_up(NAME, 0)


def test_lookup_that_hangs_is_not_the_last_one(monkeypatch: pytest.MonkeyPatch) -> None:
    assert_silent()
    monkeypatch.setattr(name_lookups, "RESOLVER_SECONDS", 0)
    assert_silent()
    assert len(threads()) == 2


def test_threads_and_names_are_limited(resolver: Resolver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_lookups, "THREADS_MAX", 5)
    monkeypatch.setattr(name_lookups, "NAMES_MAX", 3)
    for number in range(8):
        assert_silent(f"n{number}.example")
    assert len(threads()) == 5
    assert look_up("192.0.2.9", 0).addresses == ("192.0.2.9",)
    resolver.answer("192.0.2.1")
    assert len(name_lookups._answers) == 3


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_of_fork_does_not_wait_for_a_lookup_of_its_parent() -> None:
    assert_silent()
    if not (child := os.fork()):
        os._exit(len(name_lookups._running))
    assert os.waitpid(child, 0)[1] == 0


async def test_dial_that_fails_leaves_an_answer_for_the_next_one(resolver: Resolver) -> None:
    trio.socket.set_custom_hostname_resolver(NameLookups(0.01))
    with pytest.raises(socket.gaierror, match="DNS has not answered"):
        await trio.socket.getaddrinfo(NAME, 8789)
    assert trio.to_thread.current_default_thread_limiter().borrowed_tokens == 0
    resolver.answer("192.0.2.1")
    ((*_, address),) = await trio.socket.getaddrinfo(NAME, 8789, type=socket.SOCK_STREAM)
    assert address == ("192.0.2.1", 8789)
    with pytest.raises(socket.gaierror, match="DNS has no address of this kind"):
        await trio.socket.getaddrinfo(NAME, 8789, socket.AF_INET6)


async def test_async_client_names_dns_when_its_time_is_over() -> None:
    async with AsyncClient(f"http://{NAME}", "", timeout_s=0.01, retry_s=0) as client:
        with pytest.raises(Unavailable, match=f"DNS has not answered for {NAME} within 0.01 s"):
            await client.get("prices", "tea")


@pytest.mark.usefixtures("known")
def test_old_address_serves_at_once_after_a_failure_but_not_for_ever(resolver: Resolver) -> None:
    def age_by(seconds: float) -> None:
        answer = name_lookups._answers[NAME]
        name_lookups._answers[NAME] = answer._replace(found_at=answer.found_at - seconds)

    age_by(3_600)
    look_up(NAME, 0)
    resolver.answer(FAILED)
    assert look_up(NAME, 86_400).addresses == ("192.0.2.1",)  # the resolver does not answer
    age_by(name_lookups.STALE_SECONDS)
    assert_silent()
