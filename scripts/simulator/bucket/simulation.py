"""One run with values in a bucket: members with their faults, keepers, and a bucket with faults.

Decides: what a seed makes of such a run. It has its own clients, because those of other runs
expect that only they write keys.
Keeps true: it reports a violation of L unless, after the faults, all moves and the copy end, and
the epoch's folder has just the objects that rows name. `promises.py` judges all steps before.
In and out: a seed in; a `Report` out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from kvp2p.core.bucket.keeper_state import KeeperSettings
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import BucketRow, bucket_put, epoch_folder, object_names
from kvp2p.core.data.entry import (
    decode_object,
    is_object,
    object_uploaded_ms,
    row_expires_at,
    row_object_id,
    row_value_at,
    row_value_bytes,
)
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, UndeleteNamespace
from kvp2p.core.errors import ObjectDamaged
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.transaction.batches import Batch, BatchResult
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.core.transaction.system_state import bucket_of, bucket_progress_of
from scripts.simulator.archive.hosts import FAILURES, TIMEOUT_S, BucketWeather
from scripts.simulator.bucket.clients import KEEP_S, LOCAL, MOVED, BucketClients, storage_put
from scripts.simulator.bucket.hosts import KeeperHost, first_of
from scripts.simulator.bucket.promises import BucketPromises, namespaces_in
from scripts.simulator.checkers.write_outcomes import check_no_alarm
from scripts.simulator.faults.all_faults import FAULTS
from scripts.simulator.faults.nemesis import FaultPlan
from scripts.simulator.host import Host
from scripts.simulator.run_plan import RunPlan, draw_plan
from scripts.simulator.seeds import Seeds
from scripts.simulator.simulation import CONVERGE_S_MAX, Part, Report, Simulation
from scripts.simulator.virtual_time import SECOND

BUCKET_EVERY: Final = 10  # one seed of this many has a bucket
BUCKET_FAULTS: Final = ("errors", "outage", "read_only", "slow", "crash_keeper")
MEMBER_FAULTS: Final = (
    *("crash_leader", "crash_replica", "pause", "clock", "cut", "cut_off_leader", "disk_full"),
    *("wipe", "move_leader", "force_leader", "force_two_leaders"),
)
TIDY_S_MAX: Final = 240.0  # enough for late requests, an expiry and two holds; guess
_SAFETY_S: Final = 45.0
_MEMBERS_MAX: Final = 5
KeeperBug = type[KeeperHost] | type[Host]


def has_bucket(seed: int) -> bool:
    """Return whether `scripts/simulate` runs a seed with values in a bucket."""
    return seed % BUCKET_EVERY == BUCKET_EVERY - 2


def draw_members(seeds: Seeds) -> RunPlan:
    """Draw a small cluster, and up to three kinds of faults of its members."""
    plans = (draw_plan(seeds.child(f"members {attempt}")) for attempt in range(1_000))
    plan = next(one for one in plans if one.cluster.nodes <= _MEMBERS_MAX)
    random = seeds.random("faults of members")
    kinds = [one for one in MEMBER_FAULTS if FAULTS[one].nodes_min <= plan.cluster.nodes]
    chosen = random.sample(kinds, random.choice((0, 1, 2, 3)))
    faults = tuple(FaultPlan(one, 2 * FAULTS[one].every_s) for one in chosen)
    return RunPlan(replace(plan.cluster, joining=0, hidden_s=0), plan.workload, faults, _SAFETY_S)


class BucketSimulation(Simulation):
    """A run with values in a bucket. `bug` is a kind of keeper or of member with a planted bug."""

    def __init__(
        self,
        seed: int,
        *,
        plan: RunPlan | None = None,
        bucket_faults: list[str] | None = None,
        part: Part | None = None,
        bug: KeeperBug = KeeperHost,
        printer: Callable[[str], None] | None = None,
    ) -> None:
        seeds = Seeds(seed).child("bucket")
        host_type, keeper_type = (bug, KeeperHost) if issubclass(bug, Host) else (Host, bug)
        plan = plan or draw_members(seeds)
        super().__init__(seed, plan=plan, part=part, host_type=host_type, printer=printer)
        random = self._random = seeds.random("plan")
        # Short times and small pieces, so that a run has many sweeps, each with many steps.
        settings = KeeperSettings(
            history_ms=2_000,
            upload_ms=random.choice((200, 1_500)),
            sweep_ms_min=random.choice((200, 1_000)),
            count_ms=2_000,
            retry_ms=250,
            retry_ms_max=2_000,
            slice_items=random.choice((4, 500)),
            list_ids_max=random.choice((2, 1_000)),
            batch_values_max=random.choice((2, 16)),
            retried_keys_max=random.choice((1, 100)),
        )
        self._kinds = bucket_faults or random.sample(BUCKET_FAULTS, random.choice((0, 1, 2, 5)))
        self.weather = BucketWeather()
        self.promises = BucketPromises(self.cluster, settings.history_ms)
        shared = (self.weather, self.promises, settings)
        self.keepers = [
            keeper_type(self.cluster, host, *shared, seeds.random(f"keeper {host.name}"))
            for host in self.cluster.hosts
        ]
        is_calm = not plan.faults and plan.cluster.nodes == 1
        self.clients = BucketClients(self.keepers, seeds.random("clients"), expects_acks=is_calm)
        for host in self.cluster.hosts:
            self._observe(host)

    def _observe(self, host: Host) -> None:
        record = host.disk.on_applied

        def on_applied(batch: Batch, result: BatchResult) -> None:
            record(batch, result)
            with host.disk.store.read() as txn:
                self.promises.on_applied(host, txn)

        host.disk.on_applied = on_applied

    # --- the phases

    def _boot(self) -> bool:
        def lacking(txn: ReadTransaction) -> list[Operation]:
            known = {one.namespace for one in namespaces_in(txn)}
            new = [one for one in (LOCAL, *MOVED) if one not in known]
            row = bucket_put(BucketRow(self.promises.bucket.url, KEEP_S[0]), None)
            created = [CreateNamespace(one, self.cluster.account, one.decode()) for one in new]
            return [*created, row] if bucket_of(txn) is None else [*created]

        return super()._boot() and self._operate("the bucket is set", lacking)

    def _safety(self) -> bool:
        self.cluster.note(f"faults: {[one.kind for one in self.plan.faults]}, {self._kinds}")
        self._safety_began_ns = self.cluster.schedule.now_ns
        self._administrator.start()
        self.nemesis.start()
        self.clients.act()
        self._strike()
        self.cluster.run_for((self.part or self.plan).safety_s)
        return True

    def _liveness(self) -> bool:
        cluster = self.cluster
        cluster.note("liveness phase: all faults have ended")
        self._safety_ended_ns, self.clients.is_stopped = cluster.schedule.now_ns, True
        self.nemesis.stop()
        if any(check_no_alarm(cluster.history)):
            return False
        cluster.run_for(2 * TIMEOUT_S + 5)  # late requests arrive
        if not self._reach(
            "all are equal", CONVERGE_S_MAX, lambda: cluster.are_equal(cluster.hosts)
        ):
            return False
        # A leader whose clock was ahead has given later times to objects. These stay until then.
        clock_ms = cluster.estimated_clock_ms(cluster.leader() or cluster.hosts[0])
        return self._operate("all is tidy", lambda txn: self._commands(txn, clock_ms))

    def _check(self) -> None:
        self._violations.extend(check_no_alarm(self.cluster.history))

    def _operate(
        self, what: str, commands: Callable[[ReadTransaction], list[Operation] | None]
    ) -> bool:
        """Send the commands for the state of the cluster until there are none. None means: wait."""
        cluster, keeper = self.cluster, self.keepers[0]

        def is_done() -> bool:
            with keeper.host.disk.store.read() as txn:
                operations = commands(txn)
            for operation in operations or ():
                keeper.write(operation, lambda _: None)
            if operations:
                cluster.run_for(1.0)
            return operations == [] and cluster.are_equal(cluster.hosts)

        return self._reach(what, TIDY_S_MAX, is_done)

    def _commands(self, txn: ReadTransaction, clock_ms: int) -> list[Operation] | None:
        """Return what an operator must do for a tidy bucket, or None if the keeper has work."""
        bucket, named = self.promises.bucket, set()
        commands: list[Operation] = []
        for namespace in (namespaces := namespaces_in(txn)):
            own = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace.namespace))
            if system_rows.hides_namespace(own):
                return [UndeleteNamespace(namespace.namespace, namespace.title)]
            for key, row in txn.rows(namespace.namespace):
                # A node may have placed a value before it knew of the move.
                is_misplaced = is_object(row) != (
                    0 < namespace.bucket_threshold < row_value_bytes(row)
                )
                if is_misplaced and not (namespace.is_moving or row_expires_at(row)):
                    return [storage_put(txn, namespace, namespace.bucket_threshold)]
                if is_object(row):
                    named.add(row_object_id(row))
                    stored = decode_object(row[row_value_at(row) :])
                    names = object_names(txn.identity.cluster, txn.epoch, stored)
                    # An epoch that began with an old state may name objects whose time was over.
                    if names[1:] and isinstance(first_of(bucket, names), ObjectDamaged):
                        commands.append(Delete(namespace.namespace, key))
        folder = f"{epoch_folder(txn.identity.cluster, txn.epoch.id)}objects/"
        ids = {bytes.fromhex(name[-32:]) for name in bucket.objects if name.startswith(folder)}
        progress = bucket_progress_of(txn, bucket_of(txn) or BucketRow(""))
        is_swept = named <= ids and all(object_uploaded_ms(one) > clock_ms for one in ids - named)
        is_moving = any(one.is_moving for one in namespaces)
        is_shown = progress.is_copied and not progress.problem and progress.objects == len(ids)
        return commands if commands or (is_swept and is_shown and not is_moving) else None

    def _strike(self) -> None:
        """End the present fault of the bucket, and perhaps begin another one."""
        random, weather = self._random, self.weather
        weather.delay_ms, weather.failure_share = BucketWeather().delay_ms, 0.0
        kind = "calm" if self.clients.is_stopped else random.choice((*self._kinds, "calm", "calm"))
        self.cluster.note(f"bucket: {kind}")
        weather.is_read_only = kind == "read_only"
        for keeper in self.keepers:
            keeper.is_down = kind == "crash_keeper" and keeper.host is self.cluster.leader()
        if kind in ("errors", "outage"):
            weather.failure_share = 1.0 if kind == "outage" else 0.3
            weather.failures = tuple(random.sample(FAILURES, 2))
        elif kind == "slow":
            weather.delay_ms = random.choice((300.0, 200.0 * TIMEOUT_S))
        if not self.clients.is_stopped:
            self.cluster.schedule.after(random.uniform(0.2, 5.0) * SECOND, self._strike)

    def _report(self, real_s: float) -> Report:
        counts = {**self.promises.counts, "failed requests": self.weather.struck.total()}
        return replace(super()._report(real_s), acked=counts.pop("writes", 0), bucket=counts)
