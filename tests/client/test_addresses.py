"""Which address gets a call, and when it is probed: the rules, on a clock of the test."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from kvp2p.client import OutcomeUnknown, Unavailable
from kvp2p.client.addresses import ALTERNATIVES_S, KNOWN_S, PROBE_TIMEOUT_S, SILENT_S
from kvp2p.client.errors import failure_of
from kvp2p.client.failover import Nodes
from kvp2p.client.idempotency import KeyedWrite
from kvp2p.client.steps import Pause, Plan, SendRequest, Unanswered
from kvp2p.schema.response import Response

REFUSAL = b'{"error": {"code": "no_leader", "applied": "no"}}'
TIMEOUT_S = 15


class World:
    """A client of the addresses a, b and c. Those in `silent` answer nothing."""

    def __init__(self) -> None:
        self.now = 0.0
        self.lags: dict[str, int] = {}
        self.silent: set[str] = set()
        self.edges: set[str] = set()
        self.refuses_writes: set[str] = set()
        self.loses_writes: set[str] = set()
        self.shows_page: set[str] = set()
        self.probed: list[str] = []
        self.asked: list[str] = []
        self._probes: list[tuple[float, Callable[[], None]]] = []
        self.nodes = Nodes("abc", TIMEOUT_S, 0, start_probe=self._start_probe)

    def _start_probe(self, step: SendRequest, on_result: Callable[[Any], None]) -> None:
        self.probed.append(step.url)
        result = self._result_of(step)
        ends_at = self.now + (0.002 if isinstance(result, Response) else PROBE_TIMEOUT_S)
        self._probes.append((ends_at, lambda: on_result(result)))

    def _result_of(self, step: SendRequest) -> Response | Unanswered:
        if step.url in self.silent or (step.is_write and step.url in self.loses_writes):
            return Unanswered("timed out")
        if step.url in self.shows_page:
            return Response(200, [(b"Content-Type", b"text/html")], b"Back soon")
        headers = [(b"KV-Lag", b"%d" % self.lags.get(step.url, 0))]
        if step.is_write and step.url in self.refuses_writes:
            return Response(503, headers, REFUSAL)
        body = json.dumps({"node_id": "1", "is_edge": step.url in self.edges})
        return Response(200, headers, body.encode())

    def wait(self, seconds: float) -> None:
        self.now += seconds
        for probe in [probe for probe in self._probes if probe[0] <= self.now]:
            self._probes.remove(probe)
            probe[1]()

    def run(self, plan: Plan[Response]) -> tuple[str, float]:
        """Return the address that has served a call, and the seconds that the call has taken."""
        began, result = self.now, None
        while True:
            try:
                step = plan.send(result)
            except StopIteration:
                return self.asked[-1], self.now - began
            if isinstance(step, Pause):
                result = None
                self.wait(step.seconds)
            else:
                assert isinstance(step, SendRequest)
                self.asked.append(step.url)
                result = self._result_of(step)
                self.wait(0 if isinstance(result, Response) else TIMEOUT_S)

    def read(self) -> tuple[str, float]:
        return self.run(self.nodes.read(None, "/"))

    def write(self) -> tuple[str, float]:
        return self.run(self.nodes.write("PUT", "/", (), b""))

    def reads(self, seconds: int) -> list[tuple[str, float]]:
        """Read once a second."""
        results = []
        for _ in range(seconds):
            self.wait(1)
            results.append(self.read())
        return results


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    world = World()
    monkeypatch.setattr("kvp2p.client.addresses.monotonic", lambda: world.now)
    return world


def test_client_leaves_an_address_that_begins_to_show_a_maintenance_page(world: World) -> None:
    world.read()
    world.shows_page.add("a")
    assert [address for address, _ in world.reads(30)].count("a") == 1


def test_busy_client_of_a_current_node_sends_one_probe(world: World) -> None:
    world.read()
    assert (world.reads(100), world.probed) == ([("a", 0)] * 100, ["a"])


def test_client_leaves_a_node_that_lags_and_returns_when_it_is_current(world: World) -> None:
    world.read()
    world.lags["a"] = 10
    assert world.reads(60) == [("a", 0)] + [("b", 0)] * 59
    world.lags.clear()
    assert world.reads(7)[-1] == ("a", 0)


@pytest.mark.parametrize("others", ["are silent", "lag less"])
def test_reads_in_a_shop_that_is_cut_off_never_wait(world: World, others: str) -> None:
    world.refuses_writes.add("a")
    assert world.write()[0] == "b"  # so the client knows a current member
    world.reads(10)
    world.lags = {"a": 500, "b": 10, "c": 10}
    world.silent = {"b", "c"} if others == "are silent" else set()
    world.probed.clear()
    assert world.reads(100) == [("a", 0)] * 100
    assert world.probed.count("b") <= 20


def test_client_does_not_return_to_a_node_that_lags_too(world: World) -> None:
    world.lags["a"] = 3_600
    assert world.read()[0] == "b"
    world.lags |= {"b": 10, "c": 10}
    assert world.reads(60) == [("b", 0)] * 60


@pytest.mark.parametrize(("edges", "wait_s_max"), [({"a"}, 0.01), (set(), 1.2 * ALTERNATIVES_S)])
def test_first_read_at_a_node_that_lags_waits_briefly_and_not_at_an_edge(
    world: World, edges: set[str], wait_s_max: float
) -> None:
    world.edges, world.lags, world.silent = edges, {"a": 60}, {"b", "c"}
    url, waited_s = world.read()
    assert (url, waited_s < wait_s_max) == ("a", True)


def test_idle_client_probes_before_it_reads(world: World) -> None:
    world.read()
    world.wait(KNOWN_S)
    world.lags["a"] = 20
    assert world.read()[0] == "b"


def test_first_write_waits_once_for_all_silent_addresses(world: World) -> None:
    world.silent = {"a", "b"}
    assert SILENT_S <= world.write()[1] < 2
    assert world.asked == ["c"]


def test_refused_write_is_not_sent_to_a_silent_address(world: World) -> None:
    world.silent, world.refuses_writes = {"a"}, {"b", "c"}
    with pytest.raises(Unavailable):
        world.write()
    assert world.asked == ["b", "c"]


def test_call_tries_silent_addresses_if_there_are_no_others(world: World) -> None:
    world.silent = set("abc")
    with pytest.raises(Unavailable):
        world.read()
    assert sorted(world.asked) == list("abc")


@pytest.mark.parametrize(("is_silent", "url"), [(True, "b"), (False, "a")])
def test_cancelled_call_moves_the_client_on_only_if_the_node_is_silent(
    world: World, is_silent: bool, url: str
) -> None:
    world.read()
    world.silent = {"a"} if is_silent else set()
    cancelled = world.nodes.read(None, "/")
    assert isinstance(next(cancelled), SendRequest)
    cancelled.close()
    world.wait(2)
    assert world.write()[0] == url


def test_node_that_passes_probes_and_loses_writes_is_tried_less_and_less(world: World) -> None:
    world.loses_writes.add("a")
    unknown = 0
    while world.now < 600:
        world.wait(1)
        try:
            world.write()
        except OutcomeUnknown:
            unknown += 1
    assert 2 <= unknown <= 11


def test_queued_writes_stay_at_an_edge_that_lags_and_leave_a_silent_one(world: World) -> None:
    keyed = KeyedWrite("0" * 32, None, checks_only_versions=True, is_queued=True)
    world.lags["a"] = 60
    assert world.reads(2)[-1][0] == "b"
    assert world.run(world.nodes.queue("/", b"", keyed))[0] == "a"
    world.silent.add("a")
    world.reads(10)
    assert world.run(world.nodes.queue("/", b"", keyed)) == ("b", 0)


@pytest.mark.parametrize(
    "body", [b"", b"404 page not found", b'{"error": {"code": "not_found"}}', b'{"error": {}}']
)
def test_404_of_another_program_means_unavailable_and_refuses_no_write(body: bytes) -> None:
    assert isinstance(failure_of(Response(404, [], body), "a", is_write=True), OutcomeUnknown)
    failure = failure_of(Response(404, [], body), "a", is_write=False)
    assert isinstance(failure, Unavailable)
    assert failure.code == "http_404"
