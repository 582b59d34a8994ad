"""Quotas as a feature of a run: an operator limits the account that all clients use.

Decides: the quotas. They are near the usage, and are lifted from time to time.
Keeps true: it raises an alarm unless all of this holds, as `guides/secure/quotas.md` promises.
* I5. The usage never rises above its quota. It is counted here, from the rows. The exception is a
  leader that has lost rows to damage.
* I4. The usage that a store reports is this count.
* I10. No delete is refused for a quota. Without a quota, the account can write again.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.row import counted_bytes, is_tombstone, row_value_at
from kvp2p.core.data.system_rows import Quota
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    EpochId,
    NamespaceId,
    Version,
    version_term,
)
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.exemptions import Exemption
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.history import Ended, Invoked
from tests.simulator.observers.store_inspection import is_namespace_shown, namespaces_in
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND

_AFTERWARDS: Final = NamespaceId(b"after all quotas")


class _Look(NamedTuple):
    """A state of the account. `used` has the fields of a `Quota`."""

    position: Version
    account_row: bytes
    used: dict[str, int]


def _count_usage(txn: ReadTransaction) -> dict[str, int]:
    shown = [stored for stored in namespaces_in(txn) if is_namespace_shown(txn, stored.namespace)]
    sizes = [
        counted_bytes(key, row)
        for stored in shown
        for key, row in txn.rows(stored.namespace)
        if not is_tombstone(row)
    ]
    return {"bytes": sum(sizes), "keys": len(sizes), "namespaces": len(shown)}


class Quotas(Feature):
    """The operator, and the checks."""

    NAME = "quotas"
    CHANCE = 0.25

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self._random = seeds.random("operator")
        self._key = system_rows.account_key(self.cluster.account)
        self._newest: dict[EpochId, _Look] = {}
        self._terms_with_losses: set[int] = set()
        self._changed_ns = 0
        self._is_stopped = False
        self.cluster.recorder.hidden_s = 1  # a hidden namespace may push an older one out
        self.cluster.for_each_host(lambda host: host.after_each_batch(lambda _: self._look(host)))

    def start(self) -> None:
        self.cluster.schedule.after(self._random.uniform(0.5, 3) * SECOND, self._change)

    def _change(self) -> None:
        if self._is_stopped:
            return
        self.start()
        cluster, random = self.cluster, self._random
        host = random.choice(cluster.hosts)
        if not host.is_alive or host is cluster.recorder.damaged:
            return
        with host.disk.store.read() as txn:
            used = _count_usage(txn)
        units = random.sample(list(used), random.choice((0, 1, 2)))
        limits = {unit: 1 + int(used[unit] * random.uniform(0.8, 1.3)) for unit in units}
        self._changed_ns = cluster.schedule.now_ns
        cluster.write(host, self._put(structs.replace(Quota(), **limits)))

    def _put(self, quota: Quota) -> Put:
        return Put(SYSTEM_NAMESPACE, self._key, system_rows.encode_account("first", quota))

    def _look(self, host: Host) -> None:
        recorder = self.cluster.recorder
        if host is recorder.damaged or host.disk.store.is_damaged:
            with host.disk.store.read() as txn:
                if txn.lost_ranges and host.machine and host.machine.shared.leads:
                    self._terms_with_losses.add(host.machine.shared.term)
            return
        with host.disk.store.read() as txn:
            before = self._newest.get(txn.epoch.id, _Look(VERSION_ZERO, b"", {}))
            if txn.position <= before.position or txn.uncovered != VERSION_ZERO:
                return
            row = txn.row(SYSTEM_NAMESPACE, self._key)
            has_two_logs = recorder.ledger.may_branch(txn.epoch.id)
            if row is None or Exemption.EPOCH_WITH_TWO_LOGS.applies(has_two_logs):
                return
            look = self._newest[txn.epoch.id] = _Look(txn.position, row, _count_usage(txn))
            usage = txn.usage(self.cluster.account)
        quota = system_rows.decode_quota(row[row_value_at(row) :])
        terms = range(version_term(before.position), version_term(look.position) + 1)
        has_losses = not self._terms_with_losses.isdisjoint(terms)
        for unit, used in look.used.items():
            limit, reported = getattr(quota, unit), getattr(usage, unit)
            if reported != used:
                recorder.alarm(host, "I4", f"reports a usage of {reported} {unit}, but has {used}")
            has_grown = row == before.account_row and limit and used > max(limit, before.used[unit])
            if has_grown and not Exemption.LOST_KEYS_AND_QUOTAS.applies(has_losses):
                recorder.alarm(host, "I5", f"has grown to {used} {unit}; the quota is {limit}")

    def stop(self) -> None:
        self._is_stopped = True

    def is_idle(self) -> bool:
        return self.cluster.schedule.now_ns > self._changed_ns + WRITE_DEADLINE_MS * MS

    def recover(self) -> None:
        cluster = self.cluster
        cluster.commit(self._put(Quota()))
        cluster.commit(CreateNamespace(_AFTERWARDS, cluster.account, _AFTERWARDS.decode()))
        cluster.commit(Put(_AFTERWARDS, b"key", b"has room"))
        writes = {record.write: record for record in cluster.history if isinstance(record, Invoked)}
        for end in [record for record in cluster.history if isinstance(record, Ended)]:
            if end.code in ("quota_exceeded", "namespace_limit"):
                self.counts["refusals"] += 1
                kinds = {operation.kind for operation in writes[end.write].operations}
                if kinds <= {"delete", "drop", "hide"}:
                    text = f"write {end.write} only deletes, but was refused for a quota"
                    cluster.recorder.alarm(cluster.hosts[0], "I10", text)
