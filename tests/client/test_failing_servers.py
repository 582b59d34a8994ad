"""The client against servers that fail on the way, or that are no nodes."""

import inspect
import io
import os

import pytest

from kvp2p import AsyncClient, Client
from kvp2p.client import FileChanged, OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.core.limits import VALUE_BYTES_MAX
from tests.client.fake_server import (
    Caller,
    Seen,
    answer,
    fake_server,
    passing_probes,
    refusal,
    saying,
)

VALUE = os.urandom(1_000) * 20_000  # more than the buffers of a connection hold
VERSION = b"KV-Version: " + b"01" * 20


async def cut_at_once(caller: Caller) -> None:
    await caller.stream.receive_some(65_536)
    await caller.reset()


async def read_all_and_leave(caller: Caller) -> None:
    await caller.read()


async def test_partly_sent_file_goes_to_the_next_node_from_its_start() -> None:
    received = bytearray()

    async def store(caller: Caller) -> None:
        while not received.endswith(b"end"):
            received.extend(await caller.stream.receive_some(1 << 20))
        await caller.say(answer(200, b"", VERSION))

    file = io.BytesIO(b"skipped" + VALUE + b"end")
    file.seek(7)
    async with (
        fake_server(passing_probes(cut_at_once)) as first,
        fake_server(passing_probes(store)) as second,
    ):
        async with AsyncClient(first, retry_s=0) as client:
            with pytest.raises(Unavailable, match="stored nothing"):
                await client.put("n", "k", io.BytesIO(VALUE))
        async with AsyncClient([first, second], retry_s=0) as client:
            assert await client.put("n", "k", file) == "01" * 20
    assert received.partition(b"\r\n\r\n")[2] == VALUE + b"end"


async def test_completely_sent_file_is_unknown_without_a_response() -> None:
    seen: list[Seen] = []
    async with (
        fake_server(passing_probes(read_all_and_leave)) as first,
        fake_server(saying(answer(200), seen=seen)) as second,
        AsyncClient([first, second]) as client,
    ):
        with pytest.raises(OutcomeUnknown):
            await client.put("n", "k", io.BytesIO(VALUE[:500_000]))
    assert seen == []


async def test_file_above_the_limit_is_not_sent() -> None:
    async with AsyncClient("http://127.0.0.1:2") as client:
        with pytest.raises(RequestFailed, match=f"the limit is {VALUE_BYTES_MAX}"):
            await client.put("n", "k", io.BytesIO(bytes(VALUE_BYTES_MAX + 1)))


async def test_download_tells_an_empty_value_from_a_missing_key() -> None:
    said = (answer(200, b"", VERSION, b"KV-Metadata: [1]"), refusal(404, "key_not_found", "no"))
    parts: list[bytes] = []
    async with fake_server(saying(*said)) as url, AsyncClient(url) as client:
        found = await client.download("n", "k", parts.append)
        assert found is not None
        assert (found.metadata, parts) == ([1], [])
        assert await client.download("n", "k", parts.append) is None


async def test_download_that_ends_early_raises_an_error() -> None:
    async def cut(caller: Caller) -> None:
        await caller.read()
        await caller.say(answer(200, VALUE[:500_000], VERSION)[:-1])

    async with fake_server(cut) as url, AsyncClient(url) as client:
        with pytest.raises(Unavailable, match="lost after 499999 of 500000 bytes"):
            await client.download("n", "k", len)


def test_help_shows_what_the_calls_return() -> None:
    assert str(inspect.signature(Client.get)).endswith(
        "linearizable: bool = False) -> bytes | None"
    )
    assert str(inspect.signature(AsyncClient.watch)).endswith(
        "-> collections.abc.AsyncIterator[kvp2p.schema.documents.Change]"
    )


async def test_file_that_grows_is_not_stored() -> None:
    file, seen = io.BytesIO(VALUE[:600_000]), list[Seen]()

    def grow(done: int, _total: int) -> None:
        file.seek(0, io.SEEK_END)
        file.write(b"more")
        file.seek(done)

    async with fake_server(saying(answer(200), seen=seen)) as url, AsyncClient(url) as client:
        with pytest.raises(FileChanged):
            await client.put("n", "k", file, on_progress=grow)
    assert seen == []


async def test_success_page_of_another_server_acknowledges_no_write() -> None:
    async with (
        fake_server(saying(*[answer(200, b"<html>")] * 2)) as url,
        AsyncClient(url) as client,
    ):
        with pytest.raises(OutcomeUnknown, match="not like a kvp2p node"):
            await client.put("n", "k", "v")
        with pytest.raises(OutcomeUnknown, match="not like a kvp2p node"):
            await client.create_namespace("n")


async def test_atomic_write_whose_response_has_no_valid_body_is_unknown() -> None:
    said = answer(200, b'{"values": {"k": 1', VERSION)
    async with fake_server(saying(said)) as url, AsyncClient(url) as client:
        with pytest.raises(OutcomeUnknown):
            await client.increment("0" * 32, "k")


async def test_answer_of_a_node_is_raised_instead_of_a_later_failed_connection() -> None:
    async with (
        fake_server(passing_probes(saying(refusal(503, "no_leader", "no")))) as url,
        AsyncClient([url, "http://127.0.0.1:2"], retry_s=0) as client,
    ):
        with pytest.raises(Unavailable, check=lambda error: error.code == "no_leader"):
            await client.put("n", "k", "v")
