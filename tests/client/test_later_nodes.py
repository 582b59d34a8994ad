"""The clients and the command line work with the nodes and the files of a later release."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from kvp2p import Client
from kvp2p.client import KeyPut, RequestFailed, Unavailable
from kvp2p.client.errors import failure_of
from kvp2p.client.watching import EventStream
from kvp2p.schema.documents import MissingNode
from kvp2p.schema.response import Response
from tests.client.later_node import extended, later_node
from tests.client.rig import NOWHERE, changes, until_ready

pytestmark = pytest.mark.slow


@pytest.fixture
def later_url(urls: list[str]) -> Iterator[str]:
    with later_node(urls[0]) as url:
        yield url


def test_client_reads_the_same_from_a_later_node(admin: Client, space: str, later_url: str) -> None:
    with Client(later_url) as later:
        later.put_many(space, {"a": "1", "b": "2"})
        version = later.put(space, "large", bytes(50_000), metadata={"m": 1})
        assert later.increment(space, "count") == 1
        assert later.wait(space, version).complete
        assert later.url_token(space).token.startswith("kvu_")
        reads: tuple[Callable[[Client], object], ...] = (
            lambda client: client.get(space, "absent"),
            lambda client: client.get_many(space, ["a", "large"]),
            lambda client: list(client.list(space, values=True)),
            lambda client: list(client.history(space, "a")),
            lambda client: client.find_namespace(space),
            lambda client: (client.health().node_id, client.status().name, client.members()),
        )
        for read in reads:
            assert read(later) == read(admin)
        events = later.watch(space, values=True)
        assert [change.key for change in until_ready(events)] == ["a", "b", "count", "large"]
        later.write(space, [KeyPut("x", ""), KeyPut("y", "")])
        assert [(put.key, put.has_more) for put in changes(events, 2)] == [
            ("x", True),
            ("y", False),
        ]
        with later.mirror(space) as mirror:
            assert (mirror["a"], len(mirror)) == (b"1", 6)


@pytest.mark.long
def test_commands_work_with_a_later_node(
    space: str, later_url: str, run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVP2P_URL", later_url)
    lists = ("namespace", "account", "token", "member", "site", "edge", "join-token")
    for command in (
        f"put {space} a 1",
        *(f"{name} {space} a" for name in ("get", "history")),
        *(f"{name} {space}" for name in ("list", "export")),
        *(f"{name} list" for name in lists),
        "access",
        "leader voters",
        "leader acknowledge",
        "leader journal",
        "status",
    ):
        result = run_command(*command.split())
        assert result.status == 0, (command, result.out, result.err)


def test_unknown_words_and_error_codes_are_passed_on() -> None:
    node = {"name": "n", "role": "edge", "reason": "behind", "message": "", "silent_ms": None}
    assert msgspec.convert(extended(node), MissingNode).role == "later"
    body = json.dumps(extended({"error": {"code": "new", "message": "m", "applied": "no"}}))
    for status, kind in ((409, RequestFailed), (421, RequestFailed), (507, Unavailable)):
        failure = failure_of(Response(status, [], body.encode()), "", is_write=True)
        assert isinstance(failure, RequestFailed)
        assert (type(failure), failure.code, failure.is_misdirected) == (kind, "new", status == 421)


def test_unknown_event_with_an_id_ends_a_group_and_moves_the_position() -> None:
    stream = EventStream("", None)
    put = b'event: put\ndata: {"key":"a","more":true}\n\n'
    (change,) = stream.feed(put + b"event: later\ndata: text\nid: p\n\n")
    assert (change.key, change.has_more, stream.position) == ("a", False, "p")


def test_mirror_reads_a_file_with_more_fields_but_not_one_of_a_later_format(
    admin: Client, space: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "copy"
    admin.put(space, "a", "1")
    admin.mirror(space, file=file).close()
    saved = extended(json.loads(file.read_text()))
    with Client(NOWHERE, retry_s=0) as offline:
        file.write_text(json.dumps(saved))
        with offline.mirror(space, file=file) as mirror:
            assert mirror == {"a": b"1"}
        file.write_text(json.dumps(saved | {"format": 2}))
        with pytest.raises(Unavailable):
            offline.mirror(space, file=file)
    assert "it has format 2, and this client reads format 1" in caplog.text
