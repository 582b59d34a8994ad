"""The operator who exports the outbox of an edge, and imports it at a member.

Decides: when. During the faults any edge may be exported, and an export is imported several times,
also much later. After the faults the operator imports each edge that the cluster no longer feeds.
Keeps true: the product's own code makes the batches. It raises an alarm if an import calls a write
applied that is not committed [O3]. `outbox_promises.py` judges the commits.
"""

from collections import Counter
from functools import partial
from random import Random

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.data.outbox import OutboxEntry, WriteId
from kvp2p.core.edges.outbox.importing import ExportedEdge, OutboxImport, Result
from kvp2p.core.edges.outbox.store import FAILED, KEPT, WAITING
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import Version
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Write
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.inspector import Inspector
from tests.simulator.features.edges.outbox_promises import OutboxPromises, Queued, entries_of
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND


class Export:
    """The file of `kvp2p outbox export`. `result` is None until an import has reached its end.

    It is then "", or the code with which the member has refused the import.
    """

    def __init__(self, edge: EdgeHost, promises: OutboxPromises) -> None:
        promises.on_exported(edge)
        with edge.store.read() as txn:
            self.entries: dict[WriteId, OutboxEntry] = entries_of(txn, WAITING, FAILED, KEPT)
            contact_ms = txn.edge_progress.current_ms
        self.edge = ExportedEdge(edge.name, edge.public_key, contact_ms)
        self.writes = {write.id: write for write in promises.directories[edge.store]}
        self.result: str | None = None
        self.applied: list[Queued] = []


class Importer:
    """`counts` has the results of all writes. `waiting` counts the batches without an outcome."""

    def __init__(self, inspector: Inspector, promises: OutboxPromises, random: Random) -> None:
        self.counts = Counter[str]()
        self.waiting = 0
        self.is_stopped = False
        self._inspector = inspector
        self._cluster = inspector.mesh.cluster
        self._promises = promises
        self._random = random

    def export_and_import(self, edge: EdgeHost) -> None:
        """Export an outbox now, and import it a few times."""
        export = Export(edge, self._promises)

        def start() -> None:
            if not self.is_stopped and self._cluster.alive():
                self.start(export, self._random.choice(self._cluster.alive()))

        for _ in range(self._random.randint(1, 3)):
            self._cluster.schedule.after(20 * self._random.random() ** 2 * SECOND, start)

    def start(self, export: Export, host: Host) -> None:
        """Run `kvp2p outbox import --force` at a running member."""
        work = OutboxImport(export.edge, export.entries, Directory())
        host.note(f"operator imports the outbox of {export.edge.name}")
        try:
            with host.disk.store.read() as txn:
                work.check(txn, self._cluster.estimated_clock_ms(host))
        except RequestError as error:
            export.result = error.code
            self.counts[f"import: {error.code}"] += 1
        else:
            self._send_next(export, work, host)

    def _send_next(self, export: Export, work: OutboxImport, host: Host) -> None:
        def ended(outcome: Outcome | None) -> None:
            self.waiting -= 1
            if outcome is not None and outcome.ending is Ending.ACKED and outcome.visible:
                self._cluster.schedule.after(0, partial(self._send_next, export, work, host))

        with host.disk.store.read() as txn:
            work.settle(txn)
            position = max(txn.position, txn.uncovered)  # a snapshot brings rows beyond the log
        if not (batch := work.next_batch()):
            self._end(export, work, position)
        elif host.is_alive:
            self.waiting += 1
            deadline_ns = host.now().mono_ns + WRITE_DEADLINE_MS * MS
            host.request(lambda request: Write(request, batch, deadline_ns), ended)

    def _end(self, export: Export, work: OutboxImport, position: Version) -> None:
        export.result, export.applied = "", []
        for write_id, (result, _, _) in work.results.items():
            self.counts[f"import: {result}"] += 1
            write = export.writes.get(write_id)
            if write is not None and result in (Result.APPLIED, Result.ALREADY_APPLIED):
                export.applied.append(write)
                if export.entries[write_id].applied is None:  # else the member may be behind it
                    problems = self._promises.check_applied(write, position)
                    self._inspector.alarm(export.edge.name, problems)
