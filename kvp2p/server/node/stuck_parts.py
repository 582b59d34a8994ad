"""Finds the parts of a node that report no error, but make no progress.

Decides: when a process, a log, the disk, a reader of the store or the source of the cache is stuck,
and what the operator is told.
Keeps true: it waits for no part, because that part may be the stuck one.
In and out: heartbeats, the store and the counters in; `stuck_parts` of the status document out.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from time import monotonic
from typing import Final

from kvp2p.core.limits import STUCK_MS
from kvp2p.runtime.heartbeat import RESTART_SECONDS, SUPERVISOR, ProcessHeartbeat
from kvp2p.schema.status.wording import format_size, listed
from kvp2p.server.supervisor.process_group import process_name, processor_seconds
from kvp2p.store.full_disk import open_readers
from kvp2p.store.lmdb_store import LmdbStore

SLOW_SYNC_SECONDS: Final = 0.5  # guess: a write needs two syncs, and a leader must answer in 1.2 s
PAUSED_SECONDS: Final = 10.0  # a reader is paused after this long without processor time; guess
GROWTH_BYTES: Final = 64 * 1024 * 1024  # a reader that works is named after this growth; guess
# Fetches and uploads fail if they have failed for STUCK_MS, with no pause as long as this. Guess.
_FAILURE_PAUSE_SECONDS: Final = 30.0
_FAILURE_COUNTERS: Final = ("kvp2p_cache_failed_reads_total", "kvp2p_bucket_failed_uploads_total")


@dataclass(slots=True)
class _Read:
    """An open read transaction. `worked_at` is when its process last used the processor."""

    process_id: int
    began_at: float
    file_bytes: int  # at its begin
    worked_at: float
    processor_s: float = 0.0


class StuckParts:
    """The parts of one node. Call `check` about once a second."""

    def __init__(self, store: LmdbStore, heartbeats: Mapping[str, ProcessHeartbeat]) -> None:
        self._store = store
        self._heartbeats = heartbeats
        self._reads: dict[tuple[int, int], _Read] = {}  # by process and commit
        self._failures = 0.0
        self._failing_since = self._failed_at = -_FAILURE_PAUSE_SECONDS

    def check(self, counters: Mapping[str, float]) -> None:
        """Look at the readers of the store, and at the counters of the node."""
        now = monotonic()
        file_bytes = self._store.used_bytes()
        self._reads = {
            reader: self._reads.get(reader) or _Read(reader[0], now, file_bytes, now)
            for reader in open_readers(self._store.environment.handle)
        }
        for read in self._reads.values():
            if (processor_s := processor_seconds(read.process_id)) != read.processor_s:
                read.processor_s, read.worked_at = processor_s, now
        failures = sum(counters.get(name, 0) for name in _FAILURE_COUNTERS)
        if failures > self._failures:
            if now - self._failed_at >= _FAILURE_PAUSE_SECONDS:
                self._failing_since = now
            self._failures, self._failed_at = failures, now

    def found(self) -> dict[str, str]:
        """Return what is wrong with each stuck part, by the kind of the part."""
        texts = {
            "process": self._processes(),
            "log": self._log(),
            "disk": self._disk(),
            "reader": self._readers(),
            "values": self._values(),
        }
        return {part: text for part, text in texts.items() if text}

    def warnings(self) -> Iterator[str]:
        """Yield a text for each reader that works, but makes the file grow."""
        for read in self._reads.values():
            if not _is_paused(read) and self._growth(read) >= GROWTH_BYTES:
                yield f"{self._describe(read)}. `kvp2p compact` can shrink the file afterwards"

    def samples(self) -> dict[str, float]:
        heartbeats = self._heartbeats.values()
        times = self._store.write_times
        now = monotonic()
        return {
            "kvp2p_node_hung_process_restarts_total": sum(beat.restarts for beat in heartbeats),
            "kvp2p_node_dropped_log_lines_total": sum(
                beat.dropped_log_lines for beat in heartbeats
            ),
            "kvp2p_node_sync_seconds_total": times.sync_seconds_total,
            "kvp2p_node_oldest_write_seconds": times.unfinished_s(),
            "kvp2p_node_oldest_read_seconds": max(
                (now - read.began_at for read in self._reads.values()), default=0
            ),
        }

    def _processes(self) -> str:
        if hung_ms := self._heartbeats[SUPERVISOR].hung_ms():
            return (
                f"the supervisor of this node has been silent for {hung_ms // 1_000} s, and"
                " restarts no process. Check the disk, and restart the node"
            )
        hung = {name: ms for name, beat in self._heartbeats.items() if (ms := beat.hung_ms())}
        if not hung:
            return ""
        subject = "processes {} have" if len(hung) > 1 else "process {} has"
        return (
            f"its {subject.format(listed(hung))} been silent for {min(hung.values()) // 1_000} s."
            f" The node restarts a process after {RESTART_SECONDS:.0f} s, unless its disk hangs"
        )

    def _log(self) -> str:
        wait_ms = max(beat.log_wait_ms for beat in self._heartbeats.values())
        if wait_ms < STUCK_MS:
            return ""
        return (
            f"its log has been blocked for {wait_ms // 1_000} s, so lines may be dropped. Check"
            " the program that reads its stderr, or the disk of the log file"
        )

    def _disk(self) -> str:
        times = self._store.write_times
        if (unfinished_s := times.unfinished_s()) >= STUCK_MS / 1_000:
            return (
                f"its disk has not finished a write for {unfinished_s:.0f} s. Check the disk, and"
                " whether a command such as `kvp2p encrypt` is paused there"
            )
        if (sync_s := times.recent_sync_s()) >= SLOW_SYNC_SECONDS:
            return (
                f"its disk is slow: a sync takes {sync_s:.1f} s, and each write needs two. Check"
                " the disk, and other programs that use it"
            )
        return ""

    def _readers(self) -> str:
        read = next(filter(_is_paused, self._reads.values()), None)
        if read is None:
            return ""
        return f"{self._describe(read)}. That process does not run: resume it, or end it"

    def _values(self) -> str:
        has_lasted = self._failed_at - self._failing_since >= STUCK_MS / 1_000
        if not has_lasted or monotonic() - self._failed_at >= _FAILURE_PAUSE_SECONDS:
            return ""
        return "it keeps failing to fetch values, or to store them in the bucket. See its log"

    def _growth(self, read: _Read) -> int:
        return self._store.used_bytes() - read.file_bytes

    def _describe(self, read: _Read) -> str:
        return (
            f"process {read.process_id} ({process_name(read.process_id)}) has been in one read of"
            f" the store for {monotonic() - read.began_at:.0f} s. Meanwhile the file cannot reuse"
            f" its pages, and has grown by {format_size(self._growth(read))}"
        )


def _is_paused(read: _Read) -> bool:
    return monotonic() - read.worked_at >= PAUSED_SECONDS
