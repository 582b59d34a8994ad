"""A thin line as a feature of a run: a member without a vote is behind it, until the end.

Decides: the rate, and which transfer crosses the line after the other faults.
Keeps true: the run is slow or stuck [L] unless every transfer ends in a time that follows from its
bytes and the rate. For what the faults have left behind, that bound is wide (`backlog_s`). In a
calm cluster it is tight:
1. Entries, a large value in either direction, a snapshot and a repair take about the line's time.
2. Their bytes cross the line once, its queue stays short, and no link of the member closes.
3. Small writes pass chunks within SMALL_WRITE_S_MAX, in both directions.
Nothing is promised for a voter behind a thin line.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from kvp2p.core.data.admission import admission
from kvp2p.core.data.operations import CreateNamespace, Ending, Outcome, Put
from kvp2p.core.data.row import Kind, encode_row, row_chunks, row_version
from kvp2p.core.ids import DISK_BYTES, SYSTEM_NAMESPACE, DiskId, NamespaceId
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.member.events import RepairStore
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch, ChunkBatch
from kvp2p.core.state.serving.pulls import sent_bytes
from kvp2p.core.state.serving.snapshots import rows_of_snapshot, runs_after
from kvp2p.store.tables.layout import ROWS
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host
from tests.simulator.world.thin_lines import Line
from tests.simulator.world.virtual_time import SECOND

RATES: Final = (4_000, 4_000, 16_000, 64_000)  # bytes a second: from 32 kbit/s up
SMALL_WRITE_S_MAX: Final = 5.0
_RATIO_MAX: Final = 1.25  # of the bytes on the line to those of the data: heads of all layers
_HEARTBEAT_BYTES_PER_S: Final = 440  # four heartbeats or acks
_DIGEST_BYTES_PER_S: Final = 130  # for each peer of an idle cluster: a digest every 2 s
# More of them while other features write: digests of each peer, and the probes of the leader.
_BUSY_BYTES_PER_S: Final = 350
_SLACK_S: Final = 15.0  # for handshakes, the first round trips, and the rounds of a repair
_QUEUE_S_MAX: Final = 4.0  # a quiet link ends if its ping takes longer
_FEW_BYTES: Final = 2_000  # the small writes of this feature
_ROW_BYTES: Final = 30_000
_ROWS: Final = 8  # more than one part of a snapshot
_LARGE_BYTES: Final = 400_000


class ThinLine(Feature):
    """The member behind the line, and the transfers."""

    NAME = "thin_line"
    CHANCE = 0.1

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self._random = seeds.random("line")
        self.rate = self._random.choice(RATES)
        self.transfer = self._random.choice(list(TRANSFERS))
        if self.transfer == "repair" and "archive" in stage.drawn:
            # Its wrong rows have valid checksums. See "rows_are_damaged" in `run_plan.py`.
            self.transfer = "snapshot"
        self._member = self.cluster.hosts[-1]
        self._down, self._up = Line(self.rate), Line(self.rate)
        self._entry_bytes = Counter[Host]()
        self._chunk_bytes = Counter[Host]()
        self._namespace = NamespaceId(self._random.randbytes(16))
        self.cluster.for_each_host(self._attach)

    def _attach(self, host: Host) -> None:
        host.after_each_batch(partial(self._count_stored, host))

    def _count_stored(self, host: Host, batch: Batch) -> None:
        if isinstance(batch, ApplyBatch | AppendBatch):
            self._entry_bytes[host] += sum(entry.size() for entry in batch.entries)
        elif isinstance(batch, ChunkBatch):
            self._chunk_bytes[host] += sum(len(content) for _, content in batch.contents)

    def boot(self) -> None:
        """Admit the member as a join token with `--no-vote` does."""
        assert self.cluster.plan.voters < self.cluster.plan.nodes, "the last node is no voter"
        self.cluster.commit(admission(self._member.node, b"public key", no_vote=True))

    def start(self) -> None:
        if self.transfer == "snapshot":
            # It has the values of the clients. A round trip fetches six chunks, so the small chunks
            # of other runs could not fill the line.
            self.cluster.chunk_bytes = CHUNK_BYTES
        self.cluster.note(f"the line of {self._member.name} carries {self.rate} bytes a second")
        self.cluster.network.lines[self._member.node] = (self._up, self._down)

    def backlog_s(self) -> float:
        """Return the time that the line needs for all data of the run."""
        return _RATIO_MAX * max((self._entry_bytes + self._chunk_bytes).values()) / self.rate

    def effects(self) -> Mapping[str, int]:
        return {self.NAME: int(self._down.carried_bytes > 0)}

    # --- transfers in a calm cluster

    def recover(self) -> None:
        cluster = self.cluster
        if self._member not in cluster.hosts:
            return  # it was lost, and the new machine has a fast line
        self._rest()
        cluster.commit(CreateNamespace(self._namespace, cluster.account, "behind a thin line"))
        self._rest()
        TRANSFERS[self.transfer](self)
        self.counts[self.transfer] += 1

    def _rest(self) -> None:
        self.cluster.reach("the member has all data", 60 + self.backlog_s(), self._has_all)
        # A former leader may still be sending entries that the member has got from the new one.
        self.cluster.reach("the line is idle", 60 + self.backlog_s(), self._is_line_idle)
        self.cluster.run_for(5.0)

    def _is_line_idle(self) -> bool:
        return max(self._up.free_ns, self._down.free_ns) <= self.cluster.schedule.now_ns

    def _has_all(self) -> bool:
        with self._member.disk.store.read() as txn:
            has_chunks = next(txn.pending_rows(), None) is None
        return has_chunks and self.cluster.are_equal(self.cluster.hosts)

    def _watch(self, what: str, line: Line, size: int, has_ended: Callable[[], bool]) -> None:
        """Wait for a transfer of `size` bytes that has just begun. Raises NotReached."""
        cluster, schedule = self.cluster, self.cluster.schedule
        began_ns, carried_bytes = schedule.now_ns, line.carried_bytes
        leader = self._leader()
        stored_bytes = self._entry_bytes[leader]
        links = self._links()
        problems: dict[str, str] = {}  # by the usual time or size that was missed

        def bytes_max(took_s: float) -> float:
            """Return what the line may carry for the transfer, and for the writes meanwhile."""
            written = self._entry_bytes[leader] - stored_bytes
            busy = len(cluster.hosts) * _BUSY_BYTES_PER_S if written > _FEW_BYTES else 0
            idle = _HEARTBEAT_BYTES_PER_S + (len(cluster.hosts) - 1) * _DIGEST_BYTES_PER_S
            return _RATIO_MAX * (size + written) + (idle + busy) * took_s

        def look() -> bool:
            took_s = (schedule.now_ns - began_ns) / SECOND
            if line.free_ns - schedule.now_ns > _QUEUE_S_MAX * SECOND:
                problems["the queue of a thin line is short"] = f"it is over {_QUEUE_S_MAX:g} s"
            if links - self._links():
                problems["links over a thin line stay open"] = "one has closed"
            if (took_s - _SLACK_S) * self.rate > bytes_max(took_s):
                problems["a transfer fills a thin line"] = f"it has not ended after {took_s:.0f} s"
            return has_ended()

        cluster.reach("a transfer over a thin line ends", _SLACK_S + 2 * size / self.rate, look)
        cluster.run_for(_SLACK_S)  # copies of the data may still follow
        carried_bytes = line.carried_bytes - carried_bytes
        if carried_bytes > bytes_max(_SLACK_S + (schedule.now_ns - began_ns) / SECOND):
            problems["data crosses a thin line once"] = f"it has carried {carried_bytes} bytes"
        transfer = f"{what} of {size} bytes, at {self.rate} bytes a second"
        for subject, text in problems.items():
            cluster.recorder.slow("L", subject, f"{text}, during {transfer}")

    def _links(self) -> set[tuple[bytes, bytes]]:
        return {pair for pair in self.cluster.network.links_up() if self._member.node in pair}

    def _leader(self) -> Host:
        leader = self.cluster.leader()
        assert leader is not None, "the cluster has taken writes"
        return leader

    def _write_rows(self, namespace: NamespaceId) -> list[bytes]:
        keys = [b"long row %d" % number for number in range(_ROWS)]
        for key in keys:
            self.cluster.commit(Put(namespace, key, self._random.randbytes(_ROW_BYTES)))
        return keys

    def _large_value(self) -> Put:
        return Put(self._namespace, b"large", self._random.randbytes(_LARGE_BYTES), is_chunked=True)

    def _write_small_soon(self) -> list[bool]:
        """Write at the member and at the leader. The result gets True for each that was in time."""
        cluster, member = self.cluster, self._member
        results: list[bool] = []

        def write(host: Host) -> None:
            outcomes: list[Outcome | None] = []
            key = b"small, at " + host.name.encode()
            put = Put(self._namespace, key, self._random.randbytes(100))

            def look() -> None:
                with member.disk.store.read() as txn:
                    row = txn.row(self._namespace, key)
                is_shown = row is not None and row.endswith(put.value)
                results.append(is_shown and _is_acked(outcomes))

            cluster.write(host, put, on_outcome=outcomes.append)
            cluster.schedule.after(SMALL_WRITE_S_MAX * SECOND, look)

        for host in (member, self._leader()):
            cluster.schedule.after(self._random.uniform(1, 5) * SECOND, partial(write, host))
        return results

    def _watch_with_small_writes(self, what: str, line: Line, ended: Callable[[], bool]) -> None:
        results = self._write_small_soon()
        self._watch(what, line, _LARGE_BYTES, ended)
        if results != [True, True]:
            text = f"one has taken over {SMALL_WRITE_S_MAX:g} s during {what}"
            self.cluster.recorder.slow("L", "small writes pass chunks on a thin line", text)

    def send_entries(self) -> None:
        """Write long rows much faster than the line carries them."""
        self._write_rows(self._namespace)
        self._watch("entries", self._down, _ROWS * _ROW_BYTES, self._has_all)

    def send_value(self) -> None:
        """Write a large value at the leader."""
        self.cluster.commit(self._large_value())
        self._watch_with_small_writes("a large value", self._down, self._has_all)

    def send_upload(self) -> None:
        """Write a large value at the member."""
        outcomes: list[Outcome | None] = []
        self.cluster.write(
            self._member, self._large_value(), on_outcome=outcomes.append, upload_ms_max=600_000
        )
        self._watch_with_small_writes("an upload", self._up, lambda: bool(outcomes))
        if not _is_acked(outcomes):
            text = f"it has ended as {outcomes[0]}"
            self.cluster.recorder.slow("L", "an upload crosses a thin line in time", text)

    def send_snapshot(self) -> None:
        """Let the member begin again with an empty disk, as one that joins does."""
        self.send_entries()
        member = self._member
        with member.disk.store.read() as txn:
            chunks = {chunk for _, _, row in txn.all_rows() for chunk in row_chunks(row)}
            size = sum(map(sent_bytes, txn.all_rows())) + sum(
                len(txn.chunk(chunk) or b"") for chunk in chunks
            )
        self.cluster.crash(member)
        member.disk.wipe(DiskId(self._random.randbytes(DISK_BYTES)))
        self.cluster.run_for(2.0)
        member.start()
        self._watch("a snapshot", self._down, size, self._has_all)

    def send_repair(self) -> None:
        """Damage long system rows of the member, which no client reads."""
        cluster, member = self.cluster, self._member
        if 2 * (len(cluster.hosts) - 1) <= cluster.plan.nodes:
            return  # a repair needs a majority of all members with intact rows
        keys = self._write_rows(SYSTEM_NAMESPACE)
        self._rest()
        cluster.recorder.damaged = member
        with member.disk.store.write() as txn:
            intact_runs = runs_after(txn, None)
            rows = {key: txn.row(SYSTEM_NAMESPACE, key) or b"" for key in keys}
            for key, row in rows.items():
                damaged = encode_row(Kind.VALUE, bytes(_ROW_BYTES), None, 0, row_version(row))
                txn.tables.put(ROWS, SYSTEM_NAMESPACE + key, damaged)
            # A repair sends each run that differs, also its intact rows.
            runs = runs_after(txn, None)
            size = sum(
                sent_bytes(keyed_row)
                for row_key, keyed_row in rows_of_snapshot(txn, None)
                if next((run for run in runs if row_key <= run.upto), None) not in intact_runs
            )

        def is_repaired() -> bool:
            with member.disk.store.read() as txn:
                is_equal = all(txn.row(SYSTEM_NAMESPACE, key) == row for key, row in rows.items())
            return is_equal and self._has_all()

        member.request(RepairStore, lambda _: None)
        self._watch("a repair", self._down, size, is_repaired)
        cluster.recorder.damaged = None


def _is_acked(outcomes: list[Outcome | None]) -> bool:
    return any(outcome is not None and outcome.ending is Ending.ACKED for outcome in outcomes)


TRANSFERS: Final[dict[str, Callable[[ThinLine], None]]] = {
    "entries": ThinLine.send_entries,
    "value": ThinLine.send_value,
    "upload": ThinLine.send_upload,
    "snapshot": ThinLine.send_snapshot,
    "repair": ThinLine.send_repair,
}
