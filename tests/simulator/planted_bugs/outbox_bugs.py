"""Planted bugs of queued writes, at the edge and at the leader."""

from dataclasses import replace
from unittest.mock import patch

from msgspec import structs

from kvp2p.core.data.edges import SESSIONS_PREFIX, decode_row_value
from kvp2p.core.data.idempotency import IdempotencyRecord, decode_record
from kvp2p.core.data.operations import Operation, OutboxHeadV3, Put
from kvp2p.core.data.outbox import NO_WRITE_ID, split_write_id
from kvp2p.core.data.outbox_sessions import SessionsRow
from kvp2p.core.data.row import ROW_HEAD_BYTES
from kvp2p.core.data.sites import SITE_PREFIX, SiteRow
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.edges.edge.store import RewindBatch
from kvp2p.core.edges.messages import EdgeMessage, OutboxRequest
from kvp2p.core.edges.outbox.store import (
    WAITING,
    EnqueueBatch,
    OutboxResult,
    SettleBatch,
    rebuild_outbox,
)
from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, NamespaceId
from kvp2p.core.state import judge_queued
from kvp2p.core.state.judge import Judgement, WriteGroup
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.features.edges.hosts import AnyBatch, AnyResult, EdgeHost
from tests.simulator.features.edges.outbox_promises import entries_of
from tests.simulator.planted_bugs.bucket_bugs import changed_view
from tests.simulator.world.host import Host


class RestartLosesWrite(EdgeHost):
    """An edge that starts has lost the last of its waiting writes [O1]."""

    def start(self) -> None:
        if self.store.file is None:
            with self.store.write() as txn:
                txn.remove_from_outbox(WAITING, [write for write, _ in txn.outbox(WAITING)][-1:])
                rebuild_outbox(txn, ())
        super().start()


class BatchReversed(EdgeHost):
    """An edge sends the writes of a batch in reverse order [O2]."""

    def transmit(self, links: tuple[int, ...], message: EdgeMessage) -> None:
        if isinstance(message, OutboxRequest):
            message = structs.replace(message, writes=message.writes[::-1])
        super().transmit(links, message)


class RefusalsIgnored(EdgeHost):
    """An edge calls each write applied that the leader has judged [O3]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        if isinstance(batch, SettleBatch) and batch.receipt is not None:
            batch = replace(batch, receipt=structs.replace(batch.receipt, refusals=()))
        return super().apply(batch)


class SessionReused(EdgeHost):
    """An edge goes on with the session of its directory, even if that was put back [O3]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        last = self.machine.outbox.stored.totals.last
        if isinstance(batch, EnqueueBatch) and last != NO_WRITE_ID:
            batch = replace(batch, session=split_write_id(last)[0])
        return super().apply(batch)


class ProgressForgotten(Host):
    """A leader applies a batch again when an edge repeats it [O2]."""

    def misread(self, sessions: SessionsRow) -> SessionsRow:
        return SessionsRow(sessions.public_key)

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        def read(namespace: NamespaceId, key: bytes) -> bytes | None:
            row = txn.ignoring_losses().row(namespace, key)
            sessions = key.startswith(SESSIONS_PREFIX) and decode_row_value(row, SessionsRow)
            if row and sessions:
                return row[:ROW_HEAD_BYTES] + encode_value(self.misread(sessions))
            return row

        return super().judge(changed_view(txn, row=read), group)


class DroppedSessionIsNew(ProgressForgotten):
    """A leader takes a session that it has dropped for a new one [O2]."""

    def misread(self, sessions: SessionsRow) -> SessionsRow:
        return structs.replace(sessions, dropped_upto=b"")


class PrefixLeftToEdge(Host):
    """A leader leaves the write prefixes of queued writes to the edge [E6]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        def read(namespace: NamespaceId, key: bytes) -> bytes | None:
            row = txn.ignoring_losses().row(namespace, key)
            site = key.startswith(SITE_PREFIX) and decode_row_value(row, SiteRow)
            if row and site:
                rights = structs.replace(site.rights, write_prefixes=())
                return row[:ROW_HEAD_BYTES] + encode_value(SiteRow(rights))
            return row

        return super().judge(changed_view(txn, row=read), group)


class RecordIgnored(Host):
    """A leader ignores the record of an idempotency key [O4]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        def read(namespace: NamespaceId, key: bytes) -> bytes | None:
            row = txn.ignoring_losses().row(namespace, key)
            return row and (None if self.ignores(namespace, row) else row)

        return super().judge(changed_view(txn, row=read), group)

    def ignores(self, namespace: NamespaceId, _row: bytes) -> bool:
        return namespace == IDEMPOTENCY_NAMESPACE


class RefusalForgotten(RecordIgnored):
    """A leader forgets the final refusal of a queued write, so a copy passes later [O4]."""

    def ignores(self, namespace: NamespaceId, _row: bytes) -> bool:
        record = namespace == IDEMPOTENCY_NAMESPACE and decode_record(_row, IdempotencyRecord)
        return bool(record and record.code)


class NothingResent(EdgeHost):
    """An edge that rewinds does not send its lost writes again [O1]."""

    def apply(self, batch: AnyBatch) -> AnyResult:
        return super().apply(
            replace(batch, resends=False) if isinstance(batch, RewindBatch) else batch
        )


class ResentWritesPassed(EdgeHost):
    """An edge sends its newest waiting write before those that it sends again [O1]."""

    _has_rewound = False

    def apply(self, batch: AnyBatch) -> AnyResult:
        result = super().apply(batch)
        if isinstance(batch, RewindBatch):
            self._has_rewound = True
        elif isinstance(result, OutboxResult) and self._has_rewound and result.state.waiting > 1:
            with self.store.read() as txn:
                newest = max(entries_of(txn, WAITING).items())
            self._has_rewound = not result.next_writes
            return result._replace(next_writes=(newest,) if result.next_writes else ())
        return result


class ImportWithoutSessions(Host):
    """A leader forgets the sessions of an edge when it removes or replaces the edge [O2]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        def keep_nothing(name: str, row: SessionsRow) -> Put:
            is_removal = row.site and not any(map(_is_import, group.writes))
            return keep(name, SessionsRow(row.public_key, site=row.site) if is_removal else row)

        keep = judge_queued._sessions_put
        with patch.object(judge_queued, "_sessions_put", keep_nothing):
            return super().judge(txn, group)


def _is_import(write: tuple[Operation, ...]) -> bool:
    return any(isinstance(head, OutboxHeadV3) and head.imported for head in write[:1])


class AbsenceIgnored(EdgeHost):
    """An edge does not say how long a write with an idempotency key has waited [O4]."""

    def transmit(self, links: tuple[int, ...], message: EdgeMessage) -> None:
        if isinstance(message, OutboxRequest):
            keys = tuple(structs.replace(key, since_ms=0) for key in message.keys)
            message = structs.replace(message, keys=keys)
        super().transmit(links, message)


class LifetimeRenewed(EdgeHost):
    """An edge does not say when a write that it sends again was first committed [O5]."""

    def transmit(self, links: tuple[int, ...], message: EdgeMessage) -> None:
        if isinstance(message, OutboxRequest):
            message = structs.replace(message, first_commits_ms=())
        super().transmit(links, message)
