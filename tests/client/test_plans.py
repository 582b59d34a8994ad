"""The decisions of the clients for answers that real nodes seldom or never give."""

import json
from collections.abc import Sequence

import pytest

from kvp2p.client import OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.client.errors import failure_of
from kvp2p.client.failover import Nodes
from kvp2p.client.steps import Deliver, Pause, Receive, SendRequest
from kvp2p.client.watching import EVENT_BYTES_MAX, EventStream, ValueFetcher, watch_events
from kvp2p.schema.documents import Change
from kvp2p.schema.response import Response

STORED = Response(200, [], b"")


def error(status: int, applied: str | None) -> Response:
    """Return the error of a node, or without `applied` the error page of a proxy."""
    document = {"error": {"code": "code", "message": "message", "applied": applied}}
    body = json.dumps(document).encode() if applied else b"<html>"
    return Response(status, [(b"Retry-After", b"3")], body)


def steps_of_a_write(answers: Sequence[Response], retry_s: float = 60) -> list[str | float]:
    """Return the nodes that a write is sent to, and the seconds of its pauses."""
    plan, left = Nodes(["a", "b"], 1, retry_s).write("PUT", "/", (), b""), list(answers)
    steps: list[str | float] = []
    answer = None
    while True:
        try:
            step = plan.send(answer)
        except StopIteration:
            return steps
        assert isinstance(step, SendRequest | Pause)
        steps.append(step.url if isinstance(step, SendRequest) else step.seconds)
        answer = left.pop(0) if isinstance(step, SendRequest) else None


@pytest.mark.parametrize("refusal", [error(503, "no"), error(507, "no"), error(429, "no")])
def test_refused_write_goes_round_the_nodes_with_the_requested_pause(refusal: Response) -> None:
    assert steps_of_a_write([refusal, refusal, STORED]) == ["a", "b", 3, "a"]
    with pytest.raises(Unavailable):
        steps_of_a_write([refusal, refusal, STORED], retry_s=2)


def test_client_may_wait_for_a_rate_beyond_its_time_for_retries() -> None:
    body = b'{"error": {"code": "rate_limited", "applied": "no"}}'
    plan = Nodes(["a"], 1, 10, wait_for_rate=True).write("PUT", "/", (), b"")
    for _ in range(2):
        assert isinstance(next(plan), SendRequest)
        assert plan.send(Response(429, [(b"Retry-After", b"60")], body)) == Pause(60)


@pytest.mark.parametrize(
    ("answer", "wait_s"),
    [(error(504, "unknown"), 0), *((error(status, None), 10) for status in (401, 429, 503, 504))],
)
def test_write_is_not_repeated_without_proof(answer: Response, wait_s: int) -> None:
    with pytest.raises(OutcomeUnknown) as raised:
        steps_of_a_write([answer, STORED])
    assert raised.value.wait_s == wait_s


@pytest.mark.parametrize(("body_bytes", "wait_s"), [(30_000, 20), (25 << 20, 90)])
def test_large_write_may_be_on_its_way_for_longer(body_bytes: int, wait_s: int) -> None:
    failure = failure_of(error(502, None), "a", is_write=True, body_bytes=body_bytes)
    assert isinstance(failure, OutcomeUnknown)
    assert failure.wait_s == wait_s


def test_events_are_the_same_wherever_the_stream_is_split() -> None:
    stream = (
        ": a comment\n\n"
        'event: put\ndata: {"key":"é","version":"1","more":true}\n\n'
        'event: skipped\nid: p1\ndata: {"key":"b","version":"1"}\n\n'
        "event: newer\ndata: {}\n\n"
        'event: heartbeat\nid: p2\ndata: {"lag_s":0}\n\n'
        'event: expired\ndata: {"key":"c","version":"2"}\n\n'
    ).encode()
    for cut in range(len(stream)):
        parser = EventStream("a", None)
        events = [*parser.feed(stream[:cut]), *parser.feed(stream[cut:])]
        assert [(event.event, event.key, event.has_more, event.position) for event in events] == [
            ("put", "é", True, None),
            ("skipped", "b", False, "p1"),
            ("expired", "c", False, "p2"),
        ]


def test_large_value_that_was_replaced_before_it_was_read_is_reported_as_skipped() -> None:
    events = (Deliver(Change("put", "k", "1" * 40, position="p1")) for _ in range(1))
    plan = ValueFetcher(Nodes(["a"], 1, 0), "space", None).add_to(events)
    assert isinstance(next(plan), SendRequest)
    error = {"code": "precondition_failed", "message": "", "retryable": False, "applied": "no"}
    step = plan.send(Response(412, [], json.dumps({"error": error}).encode()))
    assert step == Deliver(Change("skipped", "k", "1" * 40, position="p1"))


def test_watch_pauses_when_each_connection_ends_after_an_event() -> None:
    plan = watch_events(Nodes(["a", "b"], 1, 0), lambda _: "/", None, None)
    answers = [None, STORED, b"event: ready\ndata: {}\n\n", None, b""] * 2
    assert [type(plan.send(answer)) for answer in answers] == [
        SendRequest,
        Receive,
        Deliver,
        Receive,
        Pause,
    ] * 2


@pytest.mark.parametrize(("other_lag_s", "step"), [(0, Pause), (10, Receive), (None, Receive)])
def test_watch_leaves_a_node_that_lags_only_for_a_current_one(
    other_lag_s: int | None, step: type
) -> None:
    nodes, breaks = Nodes(["a", "b"], 1, 0), list[Unavailable]()
    plan = watch_events(nodes, lambda _: "/", None, breaks.append)
    next(plan)
    plan.send(Response(200, [(b"KV-Lag", b"10")], b""))
    if other_lag_s is not None:
        nodes.addresses.note_answer(1, other_lag_s)
    assert isinstance(plan.send(b'event: heartbeat\ndata: {"lag_s":10}\n\n'), step)
    assert list(map(str, breaks)) == ["a lags by 10 s"] * (step is Pause)


@pytest.mark.parametrize(
    ("received", "is_retried"),
    [
        (b'event: end\ndata: {"code":"unavailable","message":"","retryable":true}\n\n', True),
        (b'event: end\ndata: {"code":"forbidden","message":"","retryable":false}\n\n', False),
        (b"data: {\n\n", True),
        (bytes(EVENT_BYTES_MAX + 1), True),
    ],
    ids=["node stops", "token is revoked", "invalid", "endless"],
)
def test_stream_ends_with_the_right_error(received: bytes, is_retried: bool) -> None:
    with pytest.raises(RequestFailed) as raised:
        list(EventStream("a", None).feed(received))
    assert raised.value.retryable == is_retried


@pytest.mark.parametrize(("may_exist", "awaited"), [(False, b"1"), (True, b"2")])
def test_read_awaits_the_last_write_even_if_a_recovery_has_lowered_the_versions(
    *, may_exist: bool, awaited: bytes
) -> None:
    nodes = Nodes(["a"], 1, 0)
    for version in (b"2", b"1"):
        plan = nodes.write("PUT", "/", (), b"", may_exist=may_exist)
        next(plan)
        with pytest.raises(StopIteration):
            plan.send(Response(200, [(b"KV-Version", version)], b""))
    read = next(nodes.read("n", "/"))
    assert isinstance(read, SendRequest)
    assert read.headers == ((b"KV-Min-Version", awaited),)
