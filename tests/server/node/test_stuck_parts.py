"""When readers, failed fetches and the check of the master key count as stuck."""

import os
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from kvp2p.runtime.heartbeat import ProcessHeartbeat
from kvp2p.server.node import process, stuck_parts
from kvp2p.server.node.process import StoreEncryption
from kvp2p.server.node.stuck_parts import GROWTH_BYTES, StuckParts
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from tests.waiting import until


@dataclass
class Clock:
    now: float = 0.0


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with LmdbStore.open(create_cluster(tmp_path / "n1", "n1").directory / "store") as store:
        yield store


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (stuck_parts, process):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


def test_only_failures_that_go_on_make_the_values_a_fault(store: LmdbStore, clock: Clock) -> None:
    parts = StuckParts(store, defaultdict(ProcessHeartbeat))
    found = []
    for clock.now, failures in ((0, 50), (10, 50), (60, 51), (70, 52), (99, 52), (100, 52)):
        parts.check({"kvp2p_cache_failed_reads_total": failures})
        found.append("values" in parts.found())
    assert found == [False, False, False, True, True, False]


def test_reader_that_works_is_no_fault_and_is_named_when_the_file_grows(
    store: LmdbStore, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts = StuckParts(store, defaultdict(ProcessHeartbeat))
    with store.read():
        for clock.now in (0, 3_600):
            parts.check({})
        assert (parts.found(), list(parts.warnings())) == ({}, [])
        grown = store.used_bytes() + GROWTH_BYTES
        monkeypatch.setattr(store, "used_bytes", lambda: grown)
        (warning,) = parts.warnings()
        assert warning.startswith(f"process {os.getpid()} ")
        assert "for 3600 s" in warning
        assert "has grown by 64 MiB" in warning
    parts.check({})
    assert list(parts.warnings()) == []


async def test_check_of_the_master_key_that_does_not_end_is_a_problem(
    store: LmdbStore, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def hang(_store: LmdbStore) -> str:
        has_begun.set()
        may_end.wait()
        return ""

    encryption = StoreEncryption(store)
    monkeypatch.setattr(process, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(process, "_master_key_problem", hang)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(encryption.run)
        await until(has_begun.is_set)
        clock.now = 21
        assert "the master key does not end" in encryption.problem
        may_end.set()
        await until(lambda: not encryption.problem)
        nursery.cancel_scope.cancel()
