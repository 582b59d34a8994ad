"""Members with their uploaders and a bucket, without member machines. Time passes in ticks."""

from collections.abc import Callable
from random import Random

from msgspec import structs

from kvp2p.core.archive.objects import StoredObject, epoch_folder, objects_in
from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.archive.uploader import (
    ArchiveUploader,
    BucketAction,
    UploaderRequest,
    UploaderResult,
    UploaderSettings,
    UploaderTick,
    progress_of,
    waiting_since_ms,
)
from kvp2p.core.data import system_rows
from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveProgress, ArchiveRow, archive_put
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Put, refused
from kvp2p.core.errors import BucketError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Now
from kvp2p.core.member.events import Notice
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.batches import ChunkBatch
from kvp2p.server.archiver.main import perform
from tests.core.harness import CLUSTER, all_rows, apply, node_id
from tests.core.logs import Log, chunk_batch, receive
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.archive.hosts import KEY
from tests.simulator.features.archive.restores import restore
from tests.simulator.world.memory_store import MemoryStore

TICK_MS = 100
HOUR_S = 3_600


class World:
    """Members with one-letter names. The first one leads, and has the store of `log`.

    The others get each entry at the next tick, unless they are in `behind`. Members in `down` run
    no uploader. A request fails if `fails` says so, and stays open if `hangs` says so.
    """

    def __init__(self, names: str = "a", retention_s: int = 86_400, **settings: int) -> None:
        self.log, self.bucket = Log(), MemoryBucket()
        self.settings = UploaderSettings(**settings)
        self.log.write(
            Put(
                SYSTEM_NAMESPACE, system_rows.LEADER_KEY, system_rows.encode_leader(node_id("a"), 1)
            )
        )
        self.stores = {name: self.log.store.copy() for name in names} | {"a": self.log.store}
        for name, store in self.stores.items():
            with store.write() as txn:
                txn.set_identity(structs.replace(txn.identity, node=node_id(name), name=name))
                txn.set_members(tuple(Member(node_id(name), 1, name, "", "") for name in names))
        self.machines = {name: self._new_machine(name) for name in names}
        self.down: set[str] = set()
        self.behind: set[str] = set()
        self.has_leader = True
        self.is_stopping = False
        self.wall_ahead_ms = 0
        self.fails: Callable[[str, BucketAction], bool] = lambda _name, _action: False
        self.hangs: Callable[[str, BucketAction], bool] = lambda _name, _action: False
        self.sent: list[BucketAction] = []
        self.notices: list[str] = []
        self._open: list[tuple[str, ArchiveUploader, UploaderRequest]] = []
        self._mono_ms = 0
        self._delivered = dict.fromkeys(names, len(self.log.entries))
        self.log.write(archive_put(ArchiveRow(self.bucket.url, "", retention_s), None))

    def _new_machine(self, name: str) -> ArchiveUploader:
        return ArchiveUploader(self.settings, b"the cluster key", Random(name))

    def restart(self, name: str) -> None:
        self.machines[name] = ArchiveUploader(self.settings, b"", Random(self._mono_ms))

    # --- time

    def run(self, seconds: float, tick_ms: int = TICK_MS) -> None:
        for _ in range(round(1_000 * seconds / tick_ms)):
            self._mono_ms += tick_ms
            self.log.clock_ms += tick_ms
            self.deliver()
            requests, self._open = self._open, []
            for name, machine, request in requests:
                self._answer(name, machine, request)
            for name, machine in self.machines.items():
                self._handle(name, machine, UploaderTick(self.is_stopping))

    def until(self, is_true: Callable[[], object], seconds: float = 60) -> float:
        """Run until a condition holds. Return the seconds that have passed."""
        began_ms = self._mono_ms
        while not is_true():
            assert self._mono_ms - began_ms < 1_000 * seconds, f"{self.progress} at the deadline"
            self.run(TICK_MS / 1_000)
        return (self._mono_ms - began_ms) / 1_000

    def settle(self) -> float:
        """Run until the row shows that a restore would get all writes."""
        return self.until(lambda: not self.waiting_since_ms)

    def deliver(self) -> None:
        for name, store in self.stores.items():
            if name != "a" and name not in self.behind:
                receive(store, *self.log.entries[self._delivered[name] :])
                self._delivered[name] = len(self.log.entries)

    def _handle(
        self, name: str, machine: ArchiveUploader, event: UploaderTick | UploaderResult
    ) -> None:
        if name in self.down or machine is not self.machines[name]:
            return
        now = Now(self._mono_ms * 1_000_000, self.log.clock_ms + self.wall_ahead_ms)
        with self.stores[name].read() as txn:
            effects = machine.handle(event, now, txn)
        for effect in effects:
            if isinstance(effect, Notice):
                self.notices.append(effect.kind)
            else:
                self._open.append((name, machine, effect))

    def _answer(self, name: str, machine: ArchiveUploader, request: UploaderRequest) -> None:
        number, _, action = request
        if isinstance(action, Put):
            outcome = self.log.outcome(action) if self.has_leader else refused("no_leader", "")
            self._handle(name, machine, UploaderResult(number, outcome))
        elif self.hangs(name, action):
            self._open.append((name, machine, request))
        else:
            self.sent.append(action)
            is_failed = self.fails(name, action)
            result = BucketError("it fails") if is_failed else perform(self.bucket, KEY, action)
            self._handle(name, machine, UploaderResult(number, result))

    # --- writes and questions

    def put_large(self, key: bytes, value: bytes) -> None:
        """Write a large value whose chunks all members have."""
        others = [store for name, store in self.stores.items() if name != "a"]
        for store in others:
            apply(store, chunk_batch(value))
        self.log.put_large(key, value)
        self.deliver()
        for store in others:
            apply(store, ChunkBatch(release=chunk_batch(value).stage))

    @property
    def archive(self) -> ArchiveRow:
        with self.log.store.read() as txn:
            archive = archive_of(txn)
        assert archive is not None
        return archive

    @property
    def uploader(self) -> str:
        return bytes.fromhex(self.archive.uploader)[:1].decode()

    @property
    def progress(self) -> ArchiveProgress:
        with self.log.store.read() as txn:
            return progress_of(txn, self.archive)

    @property
    def waiting_since_ms(self) -> int:
        with self.log.store.read() as txn:
            return waiting_since_ms(txn, self.progress)

    @property
    def folder(self) -> str:
        with self.log.store.read() as txn:
            return epoch_folder(CLUSTER, txn.epoch.id)

    def objects(self, kind: str) -> list[StoredObject]:
        """Return the objects below `log`, `parts` or `snapshots`, in order."""
        sizes = {name: 0 for name in self.bucket.objects if name.startswith(self.folder + kind)}
        return objects_in(self.bucket.list("")._replace(sizes=sizes))

    def rows(self) -> list[KeyedRow]:
        return rows_of(self.log.store)

    def restored(self, at_ms: int = NEWEST_MS) -> list[KeyedRow]:
        return rows_of(restore(self.bucket, self.folder, at_ms))


def rows_of(store: MemoryStore) -> list[KeyedRow]:
    """Return the rows that a restore must give."""
    return [
        keyed_row
        for keyed_row in all_rows(store)
        if keyed_row[:2] != (SYSTEM_NAMESPACE, ARCHIVE_KEY)
    ]


def started(names: str = "a", retention_s: int = 86_400, **settings: int) -> World:
    """Return a world whose archive has its first snapshot, and rests."""
    world = World(names, retention_s, **settings)
    world.settle()
    world.run(1.5)
    return world
