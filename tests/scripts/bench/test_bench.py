"""The command `scripts/bench` runs, offers every figure, and refuses to measure wrong answers."""

import json
from itertools import count
from pathlib import Path

import pytest

from scripts.programs import ROOT
from scripts.programs.bench import figures, main
from scripts.programs.bench.bench_report import text_of
from scripts.programs.bench.peers import protocols, templates
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.bench.watch_client import Recording, last_arrivals
from tests.programs import output_of


@pytest.mark.slow
@pytest.mark.long
def test_command_measures_a_figure_and_offers_all_others() -> None:
    printed = output_of([ROOT / "scripts" / "bench", "--quick", "--json", "replica"])
    document = json.loads(printed)
    assert document["machine"]["cores"] >= 1
    assert document["commit"]
    assert document["not_measured"] == {}
    (figure,) = document["figures"]
    assert (figure["name"], figure["repetitions"]) == ("replica", 3)
    spread = figure["rows"][0]["cells"]["per_s"]
    assert 0 < spread["least"] <= spread["median"] <= spread["greatest"]
    assert "Replica.get" in text_of(document)

    # The command imports each figure that it offers, so the run has shown that they all import.
    offered = {measure.__module__.rpartition(".")[2] for measure in main.FIGURES.values()}
    files = Path(figures.__file__).parent.glob("*.py")
    written = {file.stem for file in files if "\ndef measure(" in file.read_text()}
    assert written - offered == {"other_checkout"}, "--against measures that one"
    assert [name for name in main.FIGURES if f"\n    {name} " not in main.__doc__] == []


def event(number: int) -> bytes:
    return b'event: put\ndata: {"key":"k","size":3,"value":"%d  "}\nid: abc\n\n' % number


def recording(*pieces: tuple[float, bytes]) -> Recording:
    recorded = Recording()
    for at, piece in pieces:
        recorded.times.append(at)
        recorded.pieces.append(piece)
    return recorded


@pytest.mark.parametrize("numbers", [(0, 2), (0, 1), (0, 2, 1), (0, 1, 1, 2)])
def test_missing_repeated_or_reordered_event_fails_the_measurement(
    numbers: tuple[int, ...],
) -> None:
    wrong = recording((1, b"".join(map(event, numbers))))
    with pytest.raises(CannotMeasure, match="a watcher got the writes"):
        last_arrivals([(wrong, range(3))])


ADDRESS = templates.Address("host", "account", "namespace", "token")
ERRORS = {
    "HTTP 404": (
        protocols.kvp2p(templates.NATIVE_GET, ADDRESS, count()),
        b"HTTP/1.1 404 Not Found\r\nContent-Length: 200\r\n\r\nThe key is missing.",
    ),
    "etcd without the key": (
        protocols.etcd_json("GET", count()),
        b"HTTP/1.1 200 OK\r\nContent-Length: 120\r\n\r\n",
    ),
    "Redis without the key": (protocols.redis("GET", count()), b"$-1\r\n"),
    "NATS error": (protocols.nats("PUT", count()), b'MSG answers.0 1 9\r\n{"error":{}}\r\n'),
    "gRPC trailers without data": (protocols.etcd_grpc("GET", count()), b"\0\0\1\1\5\0\0\0\1t"),
}


@pytest.mark.parametrize(("conversation", "response"), ERRORS.values(), ids=ERRORS)
def test_error_of_a_server_fails_the_measurement(
    conversation: protocols.Conversation, response: bytes
) -> None:
    with pytest.raises(protocols.WrongResponseError):
        conversation.is_complete(response)
