"""Random versions, rows and writes for the messages of `random_messages.py`.

Decides: most values are close to the state of the machine, and some are extreme.
Keeps true: the same random numbers and the same state of the harness give the same value.
"""

import json
from base64 import b64encode
from random import Random
from typing import Final, TypeGuard

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, encode_cluster_version
from kvp2p.core.data.idempotency import IDEMPOTENCY_SETTINGS_KEY, IdempotencySettings
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    IdempotencyKey,
    ImportedEdge,
    Operation,
    OutboxHead,
    OutboxHeadV3,
    OutboxHeadV4,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    encode_amount,
    is_atomic,
)
from kvp2p.core.data.row import ChunkId, ChunkList, Kind, chunk_id, encode_chunk_list, encode_row
from kvp2p.core.data.voters import VoterId
from kvp2p.core.formats import INT64_MAX
from kvp2p.core.ids import (
    DISK_BYTES,
    FIRST_DISK,
    FIRST_EPOCH,
    IDEMPOTENCY_NAMESPACE,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    DiskId,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    version_stamp,
)
from kvp2p.core.limits import (
    COUNTER_MAX,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    IDEMPOTENCY_KEY_BYTES_MAX,
    STAMP_MAX,
    STAMP_OBSERVED_MAX,
    TERM_MAX,
)
from kvp2p.version import CLUSTER_VERSIONS
from tests.fuzz.member_harness import ACCOUNT, ME, SPACES, MemberHarness, peer_id

KEYS: Final = (*(b"a", b"b", b"c", b"d") * 4, b"k" * 512, b"\x00", b"\xff" * 512)
CONTENTS: Final = tuple(
    bytes([letter]) * size
    for letter, size in zip(b"uvwxyz", (1, 60, 100, 100, 256, 600), strict=True)
)
PEERS: Final = 4
_NEST: Final = b'{"nodes":' + b"[" * 3_000


class ValueGenerator:
    """Makes values for the machine of one harness."""

    def __init__(self, harness: MemberHarness, random: Random) -> None:
        self.harness = harness
        self.random = random
        # In a calm case, peers seldom name another term or epoch. So a leader lasts longer.
        self.is_calm = random.random() < 0.5
        self._issued: dict[Version, KeyedRow] = {}

    def one_of[Item](self, *items: Item) -> Item:
        """Return a random item."""
        return items[int(self.random.random() * len(items))]

    def chance(self, share: float) -> bool:
        """Return True with this probability."""
        return self.random.random() < share

    # --- numbers

    def stamp(self) -> Stamp:
        """Return a stamp: near the present, near the end of the log, or an extreme one."""
        now = self.harness.now().wall_ms << 16
        last = version_stamp(self.harness.machine.log.last)
        near = self.one_of(last, now) + int(self.random.random() * 5) - 2
        extreme = self.one_of(
            1, 2, STAMP_MAX - 1, STAMP_MAX, STAMP_OBSERVED_MAX, now + (86_400_000 << 16)
        )
        return Stamp(min(STAMP_MAX, max(1, extreme if self.chance(0.15) else near)))

    def term(self) -> int:
        """Return a term: mostly that of the machine."""
        own = self.harness.machine.shared.term
        if self.is_calm and self.chance(0.98):
            return own
        if self.chance(0.01):
            return self.one_of(0, TERM_MAX - 2, TERM_MAX - 1, TERM_MAX)
        return min(TERM_MAX, max(0, own + self.one_of(-1, 1, *[0] * 14)))

    def epoch_id(self) -> EpochId:
        """Return the id of an epoch: mostly that of the machine."""
        if self.chance(0.99 if self.is_calm else 0.9):
            return self.harness.machine.shared.store.epoch.id
        return self.one_of(FIRST_EPOCH, EpochId(b"ep-1"), EpochId(b"ep-2"))

    def version(self) -> Version:
        """Return a version."""
        return make_version(self.term(), self.stamp(), self.epoch_id())

    def position(self) -> Version:
        """Return a position: mostly one of the machine's log."""
        log, store = self.harness.machine.log, self.harness.machine.shared.store
        if self.chance(0.5):
            return self.one_of(log.last, log.tail.last, log.applying)
        tail = [entry.position for entry in log.tail.entries[:4]]
        known = (store.tail.position, store.log_start, store.uncovered, VERSION_ZERO, *tail)
        return self.version() if self.chance(0.4) else self.one_of(*known)

    def disk(self) -> DiskId:
        """Return the disk of a node: mostly its first one."""
        return DiskId(self.random.randbytes(DISK_BYTES)) if self.chance(0.1) else FIRST_DISK

    def node(self) -> NodeId:
        """Return the node id of this node, of a peer, or of a node that does not exist."""
        return self.one_of(ME, *(peer_id(number) for number in range(PEERS + 2)))

    # --- rows

    def row_key(self) -> RowKey:
        """Return the namespace and key of a row."""
        if self.chance(0.3):
            return self.one_of(self._system_row())[:2]
        return self.one_of(SPACES[0], *SPACES), self.one_of(*KEYS)

    def rows(self, versions: list[Version]) -> tuple[KeyedRow, ...]:
        """Return a row for each version, but only one for each key. A version that was used before
        gets the same row again, because only a member that lies gives one version to two rows.
        """
        rows: dict[RowKey, bytes] = {}
        for version in versions:
            issued = self._issued.get(version)
            if issued is not None and not self.harness.head.get("liar"):
                rows[issued[:2]] = issued[2]
                continue
            if self.chance(0.2):
                namespace, key, value = self._system_row()
                kind = Kind.VALUE
                metadata = None
            else:
                namespace, key = self.one_of(*SPACES), self.one_of(*KEYS)
                kind, value = self._body()
                metadata = self.one_of(None, b"{}", b"\xff")
            if self.chance(0.2):
                kind = Kind.TOMBSTONE
                value = b""
                metadata = None
            row = encode_row(kind, value, metadata, self._expires_at(), version)
            self._issued[version] = (namespace, key, row)
            rows[namespace, key] = row
        return tuple((*row_key, row) for row_key, row in rows.items())

    def _expires_at(self) -> int:
        now_s = self.harness.now().wall_ms // 1000
        return self.one_of(0, 0, 0, 1, now_s, now_s + 60, EXPIRES_AT_MAX, (1 << 64) - 1)

    def _body(self) -> tuple[Kind, bytes]:
        if self.chance(0.7):
            return Kind.VALUE, self.one_of(b"", b"value", b"x" * 1_000)
        if self.chance(0.2):
            return Kind.OBJECT, self.chunk_list() + self.one_of(b"\x01" + bytes(52), b"\xff" * 53)
        return Kind.CHUNKED, self.chunk_list()

    def chunk_list(self) -> bytes:
        """Return the chunk list of a large value. A third of the lists name a chunk that no node
        has.
        """
        ids = [chunk_id(self.one_of(*CONTENTS)) for _ in range(1 + int(self.random.random() * 3))]
        if self.chance(0.3):
            ids.append(ChunkId(b"nobody has this chunk, none does"))
        return encode_chunk_list(ChunkList(len(ids) * 100, 100, tuple(ids)))

    def _system_row(self) -> tuple[NamespaceId, bytes, bytes]:
        """Return a row of the system namespace. Some rows are invalid, and the machine must cope
        with them.
        """
        account = self.one_of(ACCOUNT, AccountId(b"B" * 16))
        valid = [
            system_rows.encode_namespace(
                system_rows.StoredNamespace(self.one_of(*SPACES), account, self.one_of("s", "t"), 1)
            ),
            (system_rows.VOTERS_KEY, system_rows.encode_voters(*self._voters())),
            (system_rows.LEADER_KEY, system_rows.encode_leader(self.node(), self.term())),
            (system_rows.SETTINGS_KEY, system_rows.encode_settings(self._settings())),
            (system_rows.removed_key(peer_id(PEERS)), system_rows.encode_removed("n", 1)),
            (system_rows.removed_key(self.node()), system_rows.encode_removed("n", 1)),
            (CLUSTER_VERSION_KEY, encode_cluster_version(CLUSTER_VERSIONS.newest)),
            (IDEMPOTENCY_SETTINGS_KEY, system_rows.encode_value(IdempotencySettings(1, 1, 1))),
        ]
        if self.chance(0.7):
            return SYSTEM_NAMESPACE, *self.one_of(*valid)
        node, disk = b64encode(ME).decode(), b64encode(FIRST_DISK).decode()
        odd = {
            "account": self.one_of(b64encode(ACCOUNT).decode(), 1, "zz"),
            "title": self.one_of("t", 3, None),
            "created_ms": self.one_of(1, -1, 1e400, "x"),
            "node": self.one_of(None, "", "zz", node),
            "nodes": self.one_of([], ["zz"], [[node, disk]] * 9, [["AA==", disk]], 3),
            "term": self.one_of(-1, 1 << 32, 1 << 70, 1.5, "1"),
        }
        text = json.dumps(odd, separators=(",", ":"), sort_keys=True).encode()
        keys = (*(key for key, _ in valid), system_rows.NAMESPACE_PREFIX)
        return (
            SYSTEM_NAMESPACE,
            self.one_of(*keys),
            self.one_of(text, text, b"", _NEST),
        )

    def _voters(self) -> list[list[VoterId]]:
        """Return one or two sets of voters."""
        return [
            [VoterId(self.node(), self.disk()) for _ in range(self.one_of(1, 2, 3))]
            for _ in range(self.one_of(1, 1, 2))
        ]

    def _settings(self) -> system_rows.ClusterSettings:
        wanted: tuple[int | tuple[NodeId, ...], ...] = (1, 3, 5, (ME,), (ME, peer_id(0)))
        return system_rows.ClusterSettings(
            self.one_of(*wanted),
            self.one_of(Acknowledge.MAJORITY, Acknowledge.ALL),
            self.one_of(1, 3_600),
        )

    # --- writes

    def operations(self) -> tuple[Operation, ...]:
        """Return the operations of a write. A write without any is a linearizable read."""
        operations = [self._operation() for _ in range(self.one_of(0, 1, 1, 1, 2, 3))]
        share = self.one_of(0.0, 0.0, 0.5, 1.0)  # only a write that is all atomic is valid
        write = tuple(
            self._atomic(operation)
            if _may_be_atomic(operation) and self.chance(share)
            else operation
            for operation in operations
        )
        if write and all(map(is_atomic, write)) and self.chance(0.2):
            return self._head(len(write)), *write
        has_one_namespace = len({operation.namespace for operation in write}) == 1
        if has_one_namespace and all(map(is_atomic, write)) and self.chance(0.5):
            return *write, self._idempotency_key()
        return write

    def _head(self, writes: int) -> OutboxHead:
        fields = ("till", bytes(32), bytes(16), self.one_of(1, 1, 5), (1,) * writes)
        if self.chance(0.3):
            return OutboxHead(*fields)
        keys = tuple(self._idempotency_key() for _ in range(self.one_of(0, writes)))
        imported = self.one_of(None, ImportedEdge(), ImportedEdge("shop", INT64_MAX))
        if self.chance(0.3):
            times_ms = tuple(self.one_of(0, 1, INT64_MAX) for _ in range(writes))
            return OutboxHeadV4(*fields, FIRST_EPOCH, keys, imported, times_ms)
        return OutboxHeadV3(*fields, FIRST_EPOCH, keys, imported)

    def _idempotency_key(self) -> IdempotencyKey:
        return IdempotencyKey(
            text=self.one_of(b"a", b"b" * IDEMPOTENCY_KEY_BYTES_MAX),
            is_queued=self.chance(0.5),
            since_ms=self.one_of(0, 0, 1, INT64_MAX),
            is_retry=self.chance(0.2),
            site=self.one_of("", "shop", "/"),
            may_be_queued=self.chance(0.3),
        )

    def _atomic(self, operation: Put | Delete) -> Operation:
        if isinstance(operation, Put) and self.chance(0.3):
            amount = self.one_of(encode_amount(-1), encode_amount(COUNTER_MAX), operation.value)
            operation = structs.replace(operation, value=amount, is_increment=True)
        return structs.replace(operation, is_atomic=True)

    def _operation(self) -> Operation:
        condition = self.one_of(
            Condition.ALWAYS,
            Condition.ALWAYS,
            Condition.ABSENT,
            Condition.PRESENT,
            Condition.VERSION_IS,
        )
        if_version = self.version() if condition is Condition.VERSION_IS else None
        if self.chance(0.05):
            namespace = self.one_of(SYSTEM_NAMESPACE, IDEMPOTENCY_NAMESPACE, *SPACES)
            choices: tuple[Operation, ...] = (
                DeleteNamespace(namespace),
                DeleteNamespace(namespace, is_undoable=True),
                DeleteNamespace(namespace, is_undoable=True, if_empty=True),
                UndeleteNamespace(namespace, "t"),
            )
            return self.one_of(*choices)
        if self.chance(0.1):
            return CreateNamespace(
                self.one_of(SYSTEM_NAMESPACE, *SPACES), ACCOUNT, self.one_of("s", "t")
            )
        if self.chance(0.1):
            return RenameNamespace(self.one_of(SYSTEM_NAMESPACE, *SPACES), self.one_of("s", "t"))
        if self.chance(0.3):
            return Put(SPACES[0], self.one_of(*KEYS), b"plain")
        namespace, key = self.row_key()
        if self.chance(0.3):
            return Delete(namespace, key, condition, if_version)
        kind, value = self._body()
        if namespace == SYSTEM_NAMESPACE and self.chance(0.9):
            _, key, value = self._system_row()
            kind = Kind.VALUE
        expires_at, expires_in = self.one_of(
            (0, 0), (0, 0), (0, 60), (0, EXPIRES_IN_MAX), (EXPIRES_AT_MAX, 0), (1, 0)
        )
        return Put(
            namespace,
            key,
            value,
            None,
            expires_at,
            condition,
            if_version,
            expires_in,
            is_chunked=kind is Kind.CHUNKED,
            is_object=kind is Kind.OBJECT,
        )


def _may_be_atomic(operation: Operation) -> TypeGuard[Put | Delete]:
    """No message can carry an atomic put of chunks or of an object."""
    if isinstance(operation, Put):
        return not (operation.is_chunked or operation.is_object)
    return isinstance(operation, Delete)
