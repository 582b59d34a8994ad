"""Exports of an outbox, and the office that imports them."""

from typing import Any

from kvp2p.core.data.edges import edge_key, sessions_removal
from kvp2p.core.data.operations import Delete, Ending, Put, check_write
from kvp2p.core.data.outbox import OutboxEntry, WriteId, write_id
from kvp2p.core.edges.outbox.importing import ExportedEdge, Objections, OutboxImport
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.ids import SYSTEM_NAMESPACE
from tests.core.edges.outbox.leader_of_till import KEY, SALE, LeaderOfTill, session_id
from tests.core.edges.world import ACCOUNT

Export = dict[WriteId, OutboxEntry]


def entry(write: Put | Delete = SALE, **fields: Any) -> OutboxEntry:
    return OutboxEntry((write,), ACCOUNT, "", **fields)


def export(*entries: OutboxEntry, first: int = 1, session: int = 1) -> Export:
    return {
        write_id(session_id(session), number): queued
        for number, queued in enumerate(entries, first)
    }


class Office(LeaderOfTill):
    def begin(self, entries: Export, **edge: Any) -> OutboxImport:
        till = ExportedEdge("till", KEY, contact_ms=self.now().wall_ms)
        return OutboxImport(till._replace(**edge), entries, Directory())

    def check(self, work: OutboxImport, **more: Any) -> Objections:
        with self.store.read() as txn:
            return work.check(txn, self.now().wall_ms, **more)

    def finish(self, work: OutboxImport) -> list[str]:
        self.check(work)
        while batch := work.next_batch():
            check_write(batch)
            assert self.judge(*batch).ending is Ending.ACKED
            with self.store.read() as txn:
                assert work.settle(txn)
        return [end.result for end in work.results.values()]

    def run_import(self, entries: Export, **edge: Any) -> list[str]:
        return self.finish(self.begin(entries, **edge))

    def remove_till(self) -> None:
        self.write(
            Delete(SYSTEM_NAMESPACE, edge_key("till"), is_atomic=True), sessions_removal("till")
        )
