"""Planted bugs of large values: chunks that are removed too early or never, and values that are
shown without their chunks.
"""

from dataclasses import replace

from kvp2p.core.data.messages import LaneFragment
from kvp2p.core.data.row import row_chunks
from kvp2p.core.member.events import Event, Received
from kvp2p.core.state.batches import ApplyBatch, Batch, BatchResult, ChunkBatch
from tests.simulator.world.host import Host


class ChunkFreed(Host):
    """A chunk that no upload needs is removed, although a row needs it [I4]."""

    def on_persisted(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        if isinstance(batch, ChunkBatch):
            with self.disk.store.write() as txn:
                for chunk in batch.release:
                    state = txn.chunk_state(chunk)
                    txn.set_chunk_state(chunk, None)
                    # The line above has removed the content, too. Restore only the state, so that
                    # the chunk seems to be stored.
                    txn.set_chunk_state(chunk, state)
        super().on_persisted(ticket, batch, result)


class ShownWithoutChunks(Host):
    """Readers see a new value before all its chunks have arrived [I3]."""

    def on_persisted(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        if isinstance(batch, ApplyBatch):
            with self.disk.store.write() as txn:
                for pending in list(txn.pending_rows()):
                    txn.delete_pending(pending.version)
        super().on_persisted(ticket, batch, result)


class UploadKeepsChunks(Host):
    """Chunks stay staged after their upload has ended [I4]."""

    def persist(self, ticket: int, batch: Batch) -> None:
        super().persist(
            ticket, replace(batch, release=()) if isinstance(batch, ChunkBatch) else batch
        )


class WaitEndsEarly(Host):
    """A reader's wait for a version ends before the chunks of the value have arrived [I3]."""

    def on_persisted(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        if result.pending is not None:
            result = result._replace(pending=result.pending._replace(since=()))
        super().on_persisted(ticket, batch, result)


class ChunkCountedTwice(Host):
    """The first chunk of a value is counted twice, so it can never be removed [I4]."""

    def on_persisted(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        if isinstance(batch, ApplyBatch):
            with self.disk.store.write() as txn:
                for _, _, row in batch.entries[0].rows:
                    for chunk in row_chunks(row)[:1]:
                        state = txn.chunk_state(chunk)
                        if state is not None and state.references:
                            txn.set_chunk_state(
                                chunk, replace(state, references=state.references + 1)
                            )
        super().on_persisted(ticket, batch, result)


class FragmentsIgnored(Host):
    """Only a whole message is progress, so a slow transfer is asked for again and again [I3]."""

    def deliver(self, event: Event) -> None:
        if not (isinstance(event, Received) and isinstance(event.message, LaneFragment)):
            super().deliver(event)
