"""Planted bugs of edges and publishers. They run in `tests/simulator/features/edges`."""

from dataclasses import replace

from msgspec import structs

from kvp2p.core.data.row import chunk_id, is_tombstone
from kvp2p.core.edges.edge.store import DeltaBatch, EdgeResult, EdgeSummary, PartBatch
from kvp2p.core.edges.events import (
    Arrived,
    CallerWrite,
    EdgeEffect,
    EdgeEvent,
    Progress,
    PublisherEffect,
    PublisherEvent,
)
from kvp2p.core.edges.messages import Delta, Push, Slice, WriteRequest, decode_signed, encode_body
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from tests.simulator.features.edges.hosts import (
    CLUSTER_KEY,
    AnyBatch,
    AnyResult,
    EdgeHost,
    PublisherHost,
)


class _TakesAnyDelta(EdgeHost):
    """Signs each delta that arrives with the cluster's first key, after `change`."""

    def change(self, delta: Delta) -> Delta:
        return delta

    def _handle(self, event: EdgeEvent) -> list[EdgeEffect]:
        state = self.machine.state
        is_first_key = state.enrolment.key.generation == 0
        if isinstance(event, Arrived) and isinstance(event.message, Push) and is_first_key:
            try:
                delta = self.change(decode_signed(event.message.signed, Delta))
            except RemoteProtocolError:
                return super()._handle(event)
            signed = PrivateKey(CLUSTER_KEY, bytes(32)).sign(
                state.delta_context, encode_body(delta)
            )
            event = Arrived(event.link, Push(signed))
        return super()._handle(event)


class SignatureIgnored(_TakesAnyDelta):
    """An edge does not check the signature of a delta [E1]."""


class GapIgnored(_TakesAnyDelta):
    """An edge applies a delta that starts beyond its position [E1]."""

    def change(self, delta: Delta) -> Delta:
        return structs.replace(delta, start=min(delta.after, self.machine.state.head))


class SnapshotKeepsRows(EdgeHost):
    """A snapshot does not remove the rows that the members have purged [E1]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        if isinstance(batch, PartBatch):
            equal = tuple(run.digest for run in batch.runs)
            batch = replace(batch, part=structs.replace(batch.part, equal=equal, patch=None))
        return super().apply(batch)


class RevocationIgnored(EdgeHost):
    """An edge keeps a token that a delta revokes [E2]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        if isinstance(batch, DeltaBatch):
            writes = batch.delta.writes
            kept = (
                (namespace, key, row, version)
                for namespace, key, row, version in writes
                if namespace != SYSTEM_NAMESPACE or not is_tombstone(row)
            )
            batch = replace(batch, delta=structs.replace(batch.delta, writes=tuple(kept)))
        return super().apply(batch)


class RemovedEdgeIsFed(EdgeHost):
    """A relay goes on feeding an edge whose certificate is revoked [E3]."""

    def start(self) -> None:
        super().start()
        self.machine.links.on_signed_rows = lambda clock_ms, rows: None


class LagFromStart(EdgeHost):
    """After a restart, the lag of an edge counts from the start of its process [E5]."""

    def summary(self) -> EdgeSummary:
        summary = super().summary()
        now_ms = self.now().wall_ms + summary.clock_offset_ms
        progress = structs.replace(summary.state.progress, current_ms=now_ms)
        return summary._replace(state=summary.state._replace(progress=progress))


class LargeValuesCountAsShown(EdgeHost):
    """An edge reports that it shows a write whose chunks are still missing [E11]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        result = super().apply(batch)
        if not isinstance(result, EdgeResult):
            return result
        return result._replace(state=result.state._replace(held_back=()))


class UnstoredDeltasCountAsShown(EdgeHost):
    """An edge reports that it shows all that it has accepted, also in a snapshot [E11]."""

    _accepted = VERSION_ZERO

    def start(self) -> None:
        super().start()
        shown = self.machine.shown
        self.machine.shown = lambda: structs.replace(shown(), upto=self._accepted)

    def _handle(self, event: EdgeEvent) -> list[EdgeEffect]:
        self._accepted = max(self._accepted, self.machine.state.head)
        return super()._handle(event)


class SliceIsTrusted(EdgeHost):
    """An edge does not check the hash of a chunk that it fetches for its cache [B6]."""

    def _handle(self, event: EdgeEvent) -> list[EdgeEffect]:
        if isinstance(event, Arrived) and isinstance(piece := event.message, Slice) and piece.data:
            for miss in self.machine.misses._misses.values():
                ids = (chunk_id(piece.data) if x == piece.chunk else x for x in miss.chunks.ids)
                miss.chunks = miss.chunks._replace(ids=tuple(ids))
        return super()._handle(event)


class ProgressIsIgnored(EdgeHost):
    """An edge takes a link for silent until a message is complete [L]."""

    def _handle(self, event: EdgeEvent) -> list[EdgeEffect]:
        return [] if isinstance(event, Progress) else super()._handle(event)


class CachedRowsStayEmpty(EdgeHost):
    """An edge does not pull the chunks of a namespace that it no longer only caches [E1]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        result = super().apply(batch)
        if isinstance(result, EdgeResult) and result.state.awaits_chunks:
            with self.store.write() as txn:
                caching = structs.replace(txn.edge_progress.caching, converting=())
                txn.set_edge_progress(structs.replace(txn.edge_progress, caching=caching))
        return result


class IdleLinkIsTrusted(EdgeHost):
    """An edge sends a write on an idle link without a probe [I10]."""

    def _handle(self, event: EdgeEvent) -> list[EdgeEffect]:
        if isinstance(event, CallerWrite):
            for link in self.machine.state.open_links(to_members=True):
                link.heard_ns = self.now().mono_ns
        return super()._handle(event)


class LeavingNamespaceIsSent(PublisherHost):
    """A publisher goes on sending a namespace whose new title no longer matches [E3]."""

    def _handle(self, event: PublisherEvent) -> list[PublisherEffect]:
        directory = self.machine.directory
        if not isinstance(directory.namespaces, _FirstTitles):
            directory.namespaces = _FirstTitles(directory.namespaces)
        return super()._handle(event)


class _FirstTitles(dict):
    def __setitem__(self, key: bytes, value: object) -> None:
        self.setdefault(key, value)


class TokenOfEarlierWrite(PublisherHost):
    """A publisher checks the token of the previous write of any edge [E6]."""

    _previous = b""

    def _handle(self, event: PublisherEvent) -> list[PublisherEffect]:
        if isinstance(event, Arrived) and isinstance(write := event.message, WriteRequest):
            token, self._previous = self._previous or write.token, write.token
            event = Arrived(event.link, structs.replace(write, token=token))
        return super()._handle(event)
