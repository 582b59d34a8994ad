"""Reads with `KV-Consistency: linearizable`, and the 504 that such a read settles."""

import os
import time
from functools import partial
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, DeleteNamespace, Put, refused
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.state.store_port import PendingRow
from kvp2p.runtime.config import HttpSettings
from tests.http.gateway.linearizable import LINEARIZABLE, NEW, before_each_answer, set_uncovered
from tests.http.gateway.rig import ACCOUNT, NAMESPACE, READER, request, rig, version_of
from tests.waiting import until


@pytest.mark.parametrize("target", ["/v1/new/k", "/v1/new", "/v1/new/k?history", "/v1"])
async def test_read_finds_a_namespace_and_a_key_that_arrive_during_the_wait(
    short_tmp_path: Path, target: str
) -> None:
    def arrive() -> None:
        r.writer.write(CreateNamespace(NEW, ACCOUNT, "new"))
        r.writer.write(Put(NEW, b"k", b"value"))

    async with rig(short_tmp_path) as r:
        before = await r.ask("GET", target)
        before_each_answer(r, arrive)
        reply = await r.ask("GET", target, headers=LINEARIZABLE)
        assert reply.status == 200
        assert before.body != reply.body == (await r.ask("GET", target)).body
        assert (await r.ask("HEAD", target, headers=LINEARIZABLE)).status == 200
        assert len(r.node.submitted) == 2


async def test_read_sees_a_deleted_namespace_and_a_revoked_token(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"value")
        before_each_answer(
            r, lambda: r.writer.revoke(READER), lambda: r.writer.write(DeleteNamespace(NAMESPACE))
        )
        assert (await r.ask("GET", "/v1/words/k", token=READER, headers=LINEARIZABLE)).status == 401
        assert (
            await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)
        ).code == "namespace_not_found"


async def test_each_repeated_read_asks_the_node_and_local_reads_never_do(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"old")
        for number in range(3):
            for headers in ({}, {}, {"KV-Consistency": "local"}, {}):
                assert (
                    await wire.ask(request("GET", "/v1/words/k", headers=headers))
                ).status == 200
            for value in (b"a%d" % number, b"b%d" % number, b"c%d" % number):
                before_each_answer(r, partial(r.writer.put, b"k", value))
                reply = await wire.ask(request("GET", "/v1/words/k", headers=LINEARIZABLE))
                assert reply.body == value
        assert len(r.node.submitted) == 9


async def test_large_value_is_streamed(short_tmp_path: Path) -> None:
    value = os.urandom(1 << 20)
    async with rig(short_tmp_path) as r:
        before_each_answer(r, lambda: r.writer.put_large(b"k", value))
        assert (await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)).body == value


async def test_rejected_read_does_not_reach_the_node(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        for token in (None, "unknown"):
            assert (
                await r.ask("GET", "/v1/new/k", token=token, headers=LINEARIZABLE)
            ).status == 401
        for value in ("strong", "", "Linearizable"):
            reply = await r.ask("GET", "/v1/words/k", headers={"KV-Consistency": value})
            assert (reply.status, reply.code) == (400, "bad_request")
            assert "must be local or linearizable" in reply.error["message"]
        for target, more in (
            ("/v1/words?watch", {}),
            ("/v1/words/k", {"KV-Wait": "1"}),
        ):
            reply = await r.ask("GET", target, headers=LINEARIZABLE | more)
            assert (reply.status, b"cannot be linearizable" in reply.body) == (400, True)
        assert r.node.submitted == []


async def test_read_is_503_without_a_leader_or_a_node(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"value")
        r.node.answer = lambda _: refused("no_leader", "no node leads")
        reply = await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)
        assert (reply.status, reply.code) == (503, "no_leader")
        assert "linearizable read" in reply.error["message"]
        r.node.answer = lambda _: refused("overloaded", "the link to the leader is full")
        reply = await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)
        assert (reply.status, reply.code) == (503, "unavailable")
        r.node.answer = lambda _: r.node.stop()
        reply = await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)
        assert (reply.status, reply.code) == (503, "node_unavailable")


async def test_read_asks_again_while_the_store_has_uncovered_rows(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        set_uncovered(r, is_uncovered=True)
        before_each_answer(
            r, lambda: r.writer.put(b"k", b"value"), lambda: set_uncovered(r, is_uncovered=False)
        )
        assert (await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)).body == b"value"
        assert len(r.node.submitted) == 2


@pytest.mark.parametrize("state", ["uncovered", "not bootstrapped"])
async def test_read_is_503_when_the_store_does_not_catch_up(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    def fall_behind() -> None:
        set_uncovered(r, is_uncovered=state == "uncovered")
        with r.writer.store.write() as txn:
            txn.set_bootstrapped(state == "uncovered")

    monkeypatch.setattr("kvp2p.http.gateway.native.read_router.WRITE_DEADLINE_MS", 500)
    async with rig(short_tmp_path) as r:
        before_each_answer(r, fall_behind)
        reply = await r.ask("GET", "/v1/words/k", headers=LINEARIZABLE)
        assert (reply.status, reply.code) == (503, "not_caught_up")


async def test_node_that_takes_a_new_snapshot_serves_no_reads(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"value")
        for _ in range(2):
            assert (await wire.ask(request("GET", "/v1/words/k"))).status == 200
        with r.writer.store.write() as txn:
            txn.set_bootstrapped(False)
        r.writer.revoke(READER)  # a snapshot begins with the system rows
        assert (await wire.ask(request("GET", "/v1/words/k"))).code == "not_ready"


@pytest.mark.parametrize("path", ["/v1/words", "/v1/words/big"])
async def test_read_asks_again_while_one_of_its_rows_is_pending(
    short_tmp_path: Path, path: str
) -> None:
    def store_chunks() -> None:
        with r.writer.store.write() as txn:
            txn.delete_pending(version)

    async with rig(short_tmp_path) as r:
        version = version_of(r.writer.put_large(b"big", os.urandom(1 << 16)))
        with r.writer.store.write() as txn:
            txn.put_pending(PendingRow(version, NAMESPACE, b"big", b"", VERSION_ZERO))
        for target in ("/v1/other", "/v1/words?prefix=small"):
            assert (await r.ask("GET", target, headers=LINEARIZABLE)).json["keys"] == []
        before_each_answer(r, lambda: None, store_chunks)
        reply = await r.ask("GET", path, headers={"KV-Consistency": "linearizable "})
        assert (reply.status, version.hex() in str(reply)) == (200, True)
        assert len(r.node.submitted) == 4


async def test_browser_may_send_the_header(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, HttpSettings(cors_origins=("https://app.example",))) as r:
        reply = await r.ask("OPTIONS", "/v1/words/k", headers={"Origin": "https://app.example"})
        allowed = set(reply.headers["access-control-allow-headers"].split(", "))
        # `*` covers the headers of later clients, such as Prefer. It never covers Authorization.
        assert {"KV-Consistency", "Authorization", "*"} <= allowed


@pytest.mark.parametrize("value_bytes", [1, 1 << 16])
async def test_504_waits_for_the_deadline_when_the_node_ends(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value_bytes: int
) -> None:
    monkeypatch.setattr("kvp2p.http.gateway.merged_puts.WRITE_DEADLINE_MS", 500)
    monkeypatch.setattr("kvp2p.http.uploads.WRITE_DEADLINE_MS", 0)  # a large value adds 1 s
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: r.node.stop()
        reply = await r.ask("PUT", "/v1/words/k", bytes(value_bytes))
        assert time.monotonic_ns() > r.node.submitted[0].deadline_ns
        assert (reply.status, reply.error["applied"]) == (504, "unknown")
        assert "KV-Consistency: linearizable" in reply.error["message"]


async def test_stopping_gateway_closes_the_connection_instead_of_an_early_504(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.gateway.server.REQUESTS_DRAIN_SECONDS", 0.05)
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: None
        await wire.send(request("PUT", "/v1/words/k", b"value"))
        await until(lambda: bool(r.node.submitted))
        await r.gateway.drain()
        assert await wire.is_closed()
