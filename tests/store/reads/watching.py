"""A log that tests append to, and a client that watches it."""

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Pull, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Put
from kvp2p.core.data.row import row_value_at
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.state.batches import ApplyBatch
from kvp2p.core.state.serving.requests import serve
from kvp2p.store.reads.watch import Event, StopReason, Watch, encode_position
from tests.simulator.world.memory_store import MemoryStore
from tests.store.batches import IDENTITY, NAMESPACES, WALL_MS, apply, purge, write

SPACE = NAMESPACES[0]
NOW_S = WALL_MS // 1_000


class Log:
    """The store of a leader, with one namespace."""

    def __init__(self, store: MemoryStore | None = None) -> None:
        self.store = store or MemoryStore(IDENTITY)
        if store is None:
            self.write(CreateNamespace(SPACE, IDENTITY.account, "things"))

    def write(self, *operations: Operation) -> Version:
        return write(self.store, *operations)

    def put(self, key: bytes, value: bytes = b"v", expires_at: int = 0) -> Version:
        return self.write(Put(SPACE, key, value, None, expires_at))

    def delete(self, key: bytes) -> Version:
        return self.write(Delete(SPACE, key))

    def purge(self, before_s: int = 0) -> None:
        apply(self.store, purge(self.store, before_s))

    def pulled(self) -> tuple[LogEntry, ...]:
        with self.store.read() as txn:
            return tuple(
                message
                for message in serve(txn, Pull(VERSION_ZERO, 1 << 20))
                if isinstance(message, LogEntry)
            )

    def replicate(self, follower: MemoryStore | None = None) -> MemoryStore:
        """Bring a follower up to date, by default a new one."""
        follower = follower or MemoryStore(IDENTITY)
        apply(follower, ApplyBatch(self.pulled(), may_use_reserve=False))
        return follower

    def snapshot(self) -> SnapshotPart:
        with self.store.read() as txn:
            (part,) = serve(txn, SnapshotRequest(1, None))
        assert isinstance(part, SnapshotPart)
        return part


def atomic(**values: bytes | None) -> list[Operation]:
    return [
        Delete(SPACE, key.encode(), is_atomic=True)
        if value is None
        else Put(SPACE, key.encode(), value, is_atomic=True)
        for key, value in values.items()
    ]


def shown(event: Event) -> str:
    value = event.row[row_value_at(event.row) :][:9] if event.row[:1] == b"\x01" else b""
    return b" ".join(filter(None, [event.kind.encode(), event.key, value])).decode()


class Client:
    """A watcher that remembers its last position, as clients do."""

    def __init__(self, store: MemoryStore, prefix: bytes = b"", after: str | None = None) -> None:
        self.store = store
        self.prefix = prefix
        self.position = after
        self.watch = Watch(SPACE, prefix, after)

    def step(self, now_s: float = NOW_S) -> list[str]:
        """Return the next groups of events. The events of a group are joined by `+`."""
        with self.store.read() as txn:
            groups = self.watch.read(txn, now_s)
        self.position = encode_position(self.watch.position, SPACE, self.prefix)
        return [" + ".join(map(shown, group.events)) for group in groups]

    def read(self, now_s: float = NOW_S) -> list[str]:
        events = self.step(now_s)
        while self.watch.progress in {StopReason.MORE, StopReason.LOST}:
            events += self.step(now_s)
        return events

    def move_to(self, store: MemoryStore) -> Client:
        return Client(store, self.prefix, self.position)


def ready_client(store: MemoryStore, prefix: bytes = b"") -> Client:
    client = Client(store, prefix)
    assert client.read()[-1] == "ready"
    return client
