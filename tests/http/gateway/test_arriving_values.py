"""Reads of a key whose first value is still arriving, in all protocols of a gateway."""

from pathlib import Path

import pytest
import trio

from kvp2p.core.data.row import chunk_id
from kvp2p.store.reads import arriving_values
from tests.http.flags.rig import evaluate, flags_rig
from tests.http.gateway.large_values import VALUE, receive_row
from tests.http.gateway.rig import ACCOUNT, NAMESPACE, Reply, Wire, request, rig
from tests.waiting import until

REST = f"/client/v4/accounts/{ACCOUNT.hex()}/storage/kv/namespaces/{NAMESPACE.hex()}"
BINDING = {"X-KV-Namespace": NAMESPACE.hex()}
READS = {
    "native": request("GET", "/v1/words/big"),
    "HEAD": request("HEAD", "/v1/words/big"),
    "conditional": request("GET", "/v1/words/big", headers={"If-Match": "*"}),
    "version": request("GET", "/v1/words/big?version=VERSION"),
    "many keys": request("GET", "/v1/words?key=small&key=big"),
    "binding": request("GET", "/big?urlencoded=true", headers=BINDING),
    "bulk get": request("POST", "/bulk/get", b'{"keys":["small","big"]}', headers=BINDING),
    "REST": request("GET", f"{REST}/values/big"),
    "metadata": request("GET", f"{REST}/metadata/big"),
}


async def ask(wire: Wire, data: bytes) -> Reply:
    await wire.send(data)
    return await wire.reply(is_head=data.startswith(b"HEAD"))


@pytest.mark.long
@pytest.mark.parametrize("read", READS)
async def test_read_gets_503_after_a_wait_and_the_value_if_it_arrives_meanwhile(
    read: str, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    polls: list[bool] = []

    def is_pending(*arguments: object) -> bool:
        polls.append(arriving_values.is_pending(*arguments))
        return polls[-1]

    async def bring_chunk() -> None:
        await until(lambda: polls)
        r.writer.stage((chunk_id(VALUE), VALUE))

    monkeypatch.setattr("kvp2p.http.gateway.response.delayed.is_pending", is_pending)
    monkeypatch.setattr("kvp2p.http.gateway.response.delayed.DelayedResponses.must_wait", False)
    monkeypatch.setattr(arriving_values, "ARRIVING_WAIT_SECONDS", 0.01)
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await ask(wire, READS[read])  # the gateway remembers a GET, to answer it quickly again
        data = READS[read].replace(b"VERSION", receive_row(r.writer))
        reply = await ask(wire, data)
        assert (reply.status, reply.headers["retry-after"]) == (503, "1")
        assert (await r.ask("GET", "/v1/words")).json["keys"] == []
        polls.clear()
        monkeypatch.setattr(arriving_values, "ARRIVING_WAIT_SECONDS", 60)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bring_chunk)
            assert (await ask(wire, data)).status == 200


async def test_wait_for_a_new_key_ends_when_its_value_has_arrived(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        receive_row(r.writer)
        await wire.send(request("GET", "/v1/words/big", headers={"KV-Wait": "60"}))
        assert (await r.ask("GET", "/v1/words/other")).status == 404
        r.writer.stage((chunk_id(VALUE), VALUE))
        assert (await wire.reply()).body == VALUE


async def test_flag_whose_value_is_arriving_is_not_reported_as_missing(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arriving_values, "ARRIVING_WAIT_SECONDS", 0.01)
    async with flags_rig(short_tmp_path) as r:
        receive_row(r.writer)
        reply = await evaluate(r, "/big")
        assert (reply.status, reply.headers["retry-after"]) == (503, "1")


async def test_history_is_not_empty_while_the_first_value_arrives(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        receive_row(r.writer)
        reply = await wire.ask(request("GET", "/v1/words/big?history"))
    assert (reply.status, reply.code) == (503, "value_unavailable")
