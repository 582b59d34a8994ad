"""Quotas as a feature of a run: an operator limits the one account, or some of its namespaces.

Decides: the quotas. They are near the usage, and are lifted from time to time.
Keeps true: it raises an alarm unless all of this holds, as `guides/secure/quotas.md` promises.
* I5. The usage never rises above its quota. It is counted here, from the rows. The exception is a
  leader that has lost rows to damage.
* I4. The usage that a store reports is this count.
* I10. No delete is refused for a quota. Without a quota, the account can write again.
* I10. A full namespace refuses no write to another. Half of the namespaces never get a quota, and
  in some runs the account gets none.
"""

from collections import defaultdict
from itertools import cycle
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.row import counted_bytes, is_tombstone, row_value_at, row_version
from kvp2p.core.data.system_rows import Quota, StoredNamespace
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
from tests.simulator.world.cluster import COMMIT_S, NotReached
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND

_AFTERWARDS: Final = NamespaceId(b"after all quotas")
_ACCOUNT: Final = "the account"  # as an owner of a quota. That of a namespace is its id


class _Use(NamedTuple):
    """A state of the account or of a namespace. `used` has fields of a `Quota`."""

    row: bytes
    quota: Quota
    used: dict[str, int]


class _Look(NamedTuple):
    position: Version
    uses: dict[str, _Use]  # by owner


def _shown_namespaces(txn: ReadTransaction) -> list[StoredNamespace]:
    return [stored for stored in namespaces_in(txn) if is_namespace_shown(txn, stored.namespace)]


def _count_usage(txn: ReadTransaction) -> dict[str, _Use]:
    """Return the state of each owner."""
    uses = {}
    for stored in _shown_namespaces(txn):
        rows = txn.rows(stored.namespace)
        sizes = [counted_bytes(key, row) for key, row in rows if not is_tombstone(row)]
        uses[stored.namespace.hex()] = _Use(
            txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(stored.namespace)) or b"",
            Quota(stored.quota_bytes, stored.quota_keys),
            {"bytes": sum(sizes), "keys": len(sizes)},
        )
    used = {unit: sum(use.used[unit] for use in uses.values()) for unit in ("bytes", "keys")}
    row = txn.row(SYSTEM_NAMESPACE, system_rows.account_key(txn.identity.account)) or b""
    quota = system_rows.decode_quota(row[row_value_at(row) :]) if row else Quota()
    return uses | {_ACCOUNT: _Use(row, quota, used | {"namespaces": len(uses)})}


def _namespace_put(txn: ReadTransaction, stored: StoredNamespace, quota: Quota) -> Put:
    """Return the write of `kvp2p namespace quota`."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(stored.namespace)) or b""
    changed = structs.replace(stored, quota_bytes=quota.bytes, quota_keys=quota.keys)
    return system_rows.namespace_put(changed, row_version(row))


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
        self._namespace_share = seeds.random("share").choice((0, 0.5, 1))  # of the changes
        self._may_limit = defaultdict[NamespaceId, bool](cycle((True, False)).__next__)
        self._limited_ns: dict[str, int] = {}  # when each owner was first given a quota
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
            some = [
                stored for stored in _shown_namespaces(txn) if self._may_limit[stored.namespace]
            ]
            is_for_namespace = random.random() < self._namespace_share
            if is_for_namespace and not some:
                return
            stored = random.choice(some) if is_for_namespace else None
            owner = _ACCOUNT if stored is None else stored.namespace.hex()
            used = _count_usage(txn)[owner].used
            units = random.sample(list(used), random.choice((0, 1, 2)))
            limits = {unit: 1 + int(used[unit] * random.uniform(0.8, 1.3)) for unit in units}
            quota = structs.replace(Quota(), **limits)
            put = self._put(quota) if stored is None else _namespace_put(txn, stored, quota)
        self._changed_ns = cluster.schedule.now_ns
        if limits:
            self._limited_ns.setdefault(owner, self._changed_ns)
            self.counts["of namespaces"] += is_for_namespace
        cluster.write(host, put)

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
            before = self._newest.get(txn.epoch.id, _Look(VERSION_ZERO, {}))
            if txn.position <= before.position or txn.uncovered != VERSION_ZERO:
                return
            if Exemption.EPOCH_WITH_TWO_LOGS.applies(recorder.ledger.may_branch(txn.epoch.id)):
                return
            look = self._newest[txn.epoch.id] = _Look(txn.position, _count_usage(txn))
            usage = txn.usage(self.cluster.account)
        for unit, used in look.uses[_ACCOUNT].used.items():
            if (reported := getattr(usage, unit)) != used:
                recorder.alarm(host, "I4", f"reports a usage of {reported} {unit}, but has {used}")
        terms = range(version_term(before.position), version_term(look.position) + 1)
        has_losses = not self._terms_with_losses.isdisjoint(terms)
        for owner, use in look.uses.items():
            earlier = before.uses.get(owner)
            if earlier is None or earlier.row != use.row:
                continue
            for unit, used in use.used.items():
                limit = getattr(use.quota, unit)
                has_grown = limit and used > max(limit, earlier.used[unit])
                if has_grown and not Exemption.LOST_KEYS_AND_QUOTAS.applies(has_losses):
                    text = f"lets {owner} grow to {used} {unit}; the quota is {limit}"
                    recorder.alarm(host, "I5", text)

    def stop(self) -> None:
        self._is_stopped = True

    def is_idle(self) -> bool:
        return self.cluster.schedule.now_ns > self._changed_ns + WRITE_DEADLINE_MS * MS

    def recover(self) -> None:
        cluster = self.cluster
        cluster.commit(self._put(Quota()))
        if not cluster.wait("no namespace has a quota", COMMIT_S, self._lift_quotas, every_s=0.5):
            raise NotReached("a cluster without faults has not removed the quota of a namespace")
        cluster.commit(CreateNamespace(_AFTERWARDS, cluster.account, _AFTERWARDS.decode()))
        cluster.commit(Put(_AFTERWARDS, b"key", b"has room"))
        writes = {record.write: record for record in cluster.history if isinstance(record, Invoked)}
        for end in [record for record in cluster.history if isinstance(record, Ended)]:
            if end.code in ("quota_exceeded", "namespace_limit"):
                self.counts["refusals"] += 1
                if why := self._why_unjust(writes[end.write], end):
                    text = f"write {end.write} {why}, but was refused for a quota"
                    cluster.recorder.alarm(cluster.hosts[0], "I10", text)

    def _lift_quotas(self) -> bool:
        """Return whether no namespace has a quota. Otherwise ask the leader to remove them."""
        if (leader := self.cluster.running_leader()) is None:
            return False
        with leader.disk.store.read() as txn:
            limited = [stored for stored in _shown_namespaces(txn) if stored.has_quota]
            puts = [_namespace_put(txn, stored, Quota()) for stored in limited]
        for put in puts:
            self.cluster.write(leader, put)
        return not puts

    def _why_unjust(self, write: Invoked, end: Ended) -> str:
        if {operation.kind for operation in write.operations} <= {"delete", "drop", "hide"}:
            return "only deletes"
        owners = {_ACCOUNT, *(operation.namespace for operation in write.operations)}
        if all(self._limited_ns.get(owner, end.at_ns + 1) > end.at_ns for owner in owners):
            return "has no owner with a limit"
        return ""
