"""Values in a bucket as a feature of a run: housekeeping at each member, and a faulty bucket.

Decides: the settings of housekeeping, and what the operator does after the faults.
Keeps true: it reports a violation of L unless, after the faults, all moves and the copy end, and
the epoch's folder has just the objects that rows name. `promises.py` judges all steps before.
"""

from dataclasses import replace
from typing import Final

from kvp2p.core.bucket.housekeeping_state import HousekeepingSettings
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import BucketRow, bucket_put, epoch_folder, object_names
from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Operation,
    UndeleteNamespace,
)
from kvp2p.core.data.row import (
    decode_object,
    is_object,
    object_uploaded_ms,
    row_expires_at,
    row_object_id,
    row_value_at,
    row_value_bytes,
)
from kvp2p.core.errors import ObjectDamaged
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.state.batches import Batch
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of, bucket_progress_of
from tests.simulator.exemptions import Exemption
from tests.simulator.features.archive.weather import BucketWeather, weather_kinds
from tests.simulator.features.bucket.clients import LOCAL, MOVED, BucketClients, storage_put
from tests.simulator.features.bucket.hosts import HousekeepingHost, first_of
from tests.simulator.features.bucket.promises import BucketPromises
from tests.simulator.features.copies.time_commands import ARCHIVE_COMMANDS, KEEP_S, TimeCommands
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.observers.store_inspection import namespaces_in
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host

TIDY_S_MAX: Final = 240.0  # enough for late requests, an expiry and two grace periods; guess


class Bucket(Feature):
    """The bucket of a run."""

    NAME = "bucket"
    CHANCE = 0.2
    KINDS = weather_kinds(NAME)
    HOST_TYPES = (HousekeepingHost,)

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        random = seeds.random("plan")
        # Short times and small pieces, so that a run has many sweeps, each with many steps.
        self._settings = HousekeepingSettings(
            history_ms=2_000,
            upload_ms=random.choice((200, 1_500)),
            sweep_ms_min=random.choice((500, 2_000)),
            count_ms=2_000,
            retry_ms=250,
            retry_ms_max=2_000,
            slice_items=random.choice((4, 500)),
            list_ids_max=random.choice((2, 1_000)),
            batch_values_max=random.choice((2, 16)),
            retried_keys_max=random.choice((1, 100)),
        )
        if "thin_line" in stage.drawn:  # writes must take less than half of such a line
            self._settings = replace(self._settings, sweep_ms_min=10_000, count_ms=10_000)
        self.weather = BucketWeather(self.cluster, seeds.random("weather"))
        self.promises = BucketPromises(stage, self._settings.history_ms)
        self.counts = self.promises.counts
        self.processes: list[HousekeepingHost] = []
        self.cluster.for_each_host(self._add_process)
        self.clients = BucketClients(stage, self.processes, seeds.random("clients"))
        self._operator = stage.class_of(TimeCommands)(self.cluster, seeds.random("operator"))

    def _add_process(self, host: Host) -> None:
        def look(_batch: Batch) -> None:
            with host.disk.store.read() as txn:
                self.promises.on_applied(host, txn)

        process_type = self.stage.class_of(HousekeepingHost)
        random = self.seeds.random(f"keeper {host.name}")
        self.processes.append(
            process_type(self.cluster, host, self.weather, self.promises, self._settings, random)
        )
        host.after_each_batch(look)

    # --- the phases

    def boot(self) -> None:
        cluster = self.cluster
        for namespace in (LOCAL, *MOVED):
            cluster.commit(CreateNamespace(namespace, cluster.account, namespace.decode()))
        cluster.commit(
            bucket_put(BucketRow(self.promises.bucket.url, KEEP_S[0], is_used=True), None)
        )

    def start(self) -> None:
        self.clients.act()
        # Without archivers, the row of an archive alone makes its promises for the bucket.
        of_archive = () if "archive" in self.stage.drawn else ARCHIVE_COMMANDS
        self._operator.start(["bucket_keep", *of_archive])
        self.weather.start(
            [kind for kind in weather_kinds(self.NAME) if kind in self.kinds],
            lambda: [host for host in self.cluster.hosts if host.serves],
        )

    def stop(self) -> None:
        self.clients.is_stopped = self._operator.is_stopped = True
        self.weather.stop()

    def is_idle(self) -> bool:
        return not self._operator.waiting and not any(process.waiting for process in self.processes)

    def recover(self) -> None:
        cluster = self.cluster
        host = self.cluster.hosts[0]
        cluster.schedule.run_until(self.weather.last_arrival_ns)
        # A leader whose clock was ahead has given later times to objects. These stay until then.
        clock_ms = cluster.estimated_clock_ms(cluster.leader() or host)

        def is_tidy() -> bool:
            with host.disk.store.read() as txn:
                operations = self._commands(txn, clock_ms)
                self._remove_lists_of_copy(txn)
            for operation in operations or ():
                cluster.write(host, operation)
            if operations != []:
                cluster.run_for(1.0)
            return operations == [] and cluster.are_equal(cluster.hosts)

        cluster.reach("the bucket is tidy", TIDY_S_MAX, is_tidy)
        for process in self.processes:
            process.rest()

    def _remove_lists_of_copy(self, txn: ReadTransaction) -> None:
        """Do what the status advises after a disk was put back by hand [B9]."""
        folder = f"{epoch_folder(txn.identity.cluster, txn.epoch.id)}unused/"
        problem = bucket_progress_of(txn, bucket_of(txn) or BucketRow("")).problem
        if folder in problem and self.cluster.recorder.ledger.may_branch(txn.epoch.id):
            Exemption.PUT_BACK_DISK_FORGETS_COPIES.applies()
            self.promises.bucket.delete(list(self.promises.bucket.list(folder).sizes))

    def effects(self) -> dict[str, int]:
        return {
            self.NAME: self.counts["removals"] + self.counts["moved values"],
            **self.weather.fired,
        }

    def _commands(self, txn: ReadTransaction, clock_ms: int) -> list[Operation] | None:
        """Return what an operator must do for a tidy bucket, or None if housekeeping has work."""
        bucket = self.promises.bucket
        named = set()
        commands: list[Operation] = []
        is_moving = False
        for namespace in namespaces_in(txn):
            own = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace.namespace))
            is_hidden = system_rows.hides_namespace(own)
            if is_hidden and namespace.namespace in MOVED and not self.cluster.plan.hidden_s:
                return [UndeleteNamespace(namespace.namespace, namespace.namespace.hex())]
            is_moving |= namespace.is_moving and not is_hidden
            for key, row in txn.rows(namespace.namespace):
                # A node may have placed a value before it knew of the move.
                is_misplaced = is_object(row) != (
                    0 < namespace.bucket_threshold < row_value_bytes(row)
                )
                if is_misplaced and not (is_hidden or namespace.is_moving or row_expires_at(row)):
                    commands.append(storage_put(txn, namespace, namespace.bucket_threshold))
                    break
                if is_object(row):
                    named.add(row_object_id(row))
                    stored = decode_object(row[row_value_at(row) :])
                    names = object_names(txn.identity.cluster, txn.epoch, stored)
                    is_old = names[1:] or self.cluster.recorder.ledger.may_branch(txn.epoch.id)
                    if is_old and isinstance(first_of(bucket, names), ObjectDamaged):
                        Exemption.OBJECT_OF_AN_OLD_STATE.applies()
                        commands.append(
                            DeleteNamespace(namespace.namespace)
                            if is_hidden
                            else Delete(namespace.namespace, key)
                        )
        folder = f"{epoch_folder(txn.identity.cluster, txn.epoch.id)}objects/"
        ids = {bytes.fromhex(name[-32:]) for name in bucket.objects if name.startswith(folder)}
        bucket_row = bucket_of(txn) or BucketRow("")
        progress = bucket_progress_of(txn, bucket_row)
        is_done = named <= ids and progress.is_copied and not (progress.problem or is_moving)
        if bucket_row.keep_s < TIDY_S_MAX:  # an archive may keep objects for a day
            is_done &= all(object_uploaded_ms(unused) > clock_ms for unused in ids - named)
            is_done &= progress.objects == len(ids)
        return commands if commands or is_done else None
