"""Random messages from a cluster member to a replica machine. The codec accepts all of them.

Decides: some messages answer a request of the machine, some would be right at another moment, and
some are made up.
Keeps true: the same random numbers and the same state of the harness give the same message.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from random import Random
from typing import Final, TypeVar

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import ChunkId, ChunkList, Kind, chunk_id, encode_chunk_list, encode_row
from kvp2p.core.data.messages import (
    Ack,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Designation,
    Digest,
    ElectionState,
    Forward,
    ForwardOutcome,
    Frame,
    KeyedRow,
    Member,
    Message,
    Pull,
    PullEnd,
    Purge,
    Roster,
    RowKey,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
)
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.data.voters import VoterId
from kvp2p.ids import (
    DISK_BYTES,
    FIRST_DISK,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    DiskId,
    Issuer,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)
from kvp2p.limits import (
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    PULL_BYTES_MAX,
    STAMP_MAX,
    TERM_MAX,
    WALL_MS_MAX,
)
from scripts.programs.fuzz.replica_harness import ACCOUNT, ME, ReplicaHarness, peer_id

Item = TypeVar("Item")

SPACES: Final = tuple(NamespaceId(bytes([letter]) * 16) for letter in b"ST")
KEYS: Final = (*(b"a", b"b", b"c", b"d") * 4, b"k" * 512, b"\x00", b"\xff" * 512)
CONTENTS: Final = tuple(
    bytes([letter]) * size
    for letter, size in zip(b"uvwxyz", (1, 60, 100, 100, 256, 600), strict=True)
)
PEERS: Final = 4
_NEST: Final = b'{"nodes":' + b"[" * 3_000


class MessageGenerator:
    """Makes messages for the machine of one harness."""

    def __init__(self, harness: ReplicaHarness, random: Random) -> None:
        self.harness = harness
        self.random = random
        self._issued: dict[Version, KeyedRow] = {}

    def one_of(self, *items: Item) -> Item:
        """Return a random item."""
        return items[int(self.random.random() * len(items))]

    def chance(self, share: float) -> bool:
        """Return True with this probability."""
        return self.random.random() < share

    def message(self, peer: NodeId) -> Message:
        """Return a message from a peer: often an answer to a request that the machine has sent to
        it.
        """
        answer = self._answer(peer) if self.chance(0.5) else None
        if answer is not None:
            return answer
        makers: tuple[Callable[[], Message], ...] = (
            *(
                lambda: self.digest(peer),
                lambda: self.digest(peer),
                self._vote,
                self._ack,
                self.frame,
                self.frame,
                self.frame,
                self.forward,
                self.roster,
            ),
            *(
                self._make_request,
                self._pull_end,
                self._chunk_part,
                self._outcome,
                self._snapshot_part,
            ),
        )
        return self.one_of(*makers)()

    # --- numbers

    def stamp(self) -> Stamp:
        """Return a stamp: near the present, near a known one, or an extreme one."""
        now = self.harness.now().wall_ms << 16
        known = [version_stamp(top) for top in self.harness.machine.shared.accepted.tops()]
        near = self.one_of(*known, now) + int(self.random.random() * 5) - 2
        extreme = self.one_of(
            1, 2, STAMP_MAX - 1, STAMP_MAX, STAMP_MAX - (1 << 40), now + (86_400_000 << 16)
        )
        return Stamp(max(1, extreme if self.chance(0.15) else near))

    def term(self) -> int:
        """Return a term: mostly a small one."""
        return self.one_of(0, TERM_MAX) if self.chance(0.05) else 1 + int(self.random.random() * 3)

    def issuer(self) -> Issuer:
        """Return an issuer: one that the machine knows, or one of a few others."""
        known = [version_issuer(top) for top in self.harness.machine.shared.accepted.tops()]
        own = self.harness.machine.leadership.issuer
        return self.one_of(
            *known, *([own] if own else []), *(Issuer(bytes([letter]) * 8) for letter in b"ijk")
        )

    def version(self) -> Version:
        """Return a version."""
        return make_version(self.term(), self.stamp(), self.issuer())

    def node(self) -> NodeId:
        """Return the node id of this node, of a peer, or of a node that does not exist."""
        return self.one_of(ME, *(peer_id(number) for number in range(PEERS + 2)))

    def vector(self) -> VersionVector:
        """Return a vector: one of the machine's, or a similar one."""
        shared = self.harness.machine.shared
        if self.chance(0.3):
            return self.one_of(shared.vector, shared.accepted, shared.log_start, EMPTY_VECTOR)
        tops = {version_issuer(top): top for top in shared.vector.tops() if self.chance(0.7)}
        for _ in range(int(self.random.random() * 3)):
            version = self.version()
            tops[version_issuer(version)] = version
        gc_horizon = self.one_of(
            shared.vector.gc_horizon, shared.vector.gc_horizon, VERSION_ZERO, self.version()
        )
        return VersionVector(tops.values(), gc_horizon)

    # --- rows

    def row_key(self) -> RowKey:
        """Return the namespace and key of a row."""
        if self.chance(0.3):
            return self.one_of(self._system_row())[:2]
        return self.one_of(*SPACES), self.one_of(*KEYS)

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
            if self.chance(0.4):
                namespace, key, value = self._system_row()
                kind, metadata = Kind.VALUE, None
            else:
                namespace, key = self.one_of(*SPACES), self.one_of(*KEYS)
                kind, value = self._body()
                metadata = self.one_of(None, b"{}", b"\xff")
            if self.chance(0.2):
                kind, value, metadata = Kind.TOMBSTONE, b"", None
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
        issuer = self.issuer()
        valid = [
            system_rows.encode_namespace(
                system_rows.Namespace(self.one_of(*SPACES), account, self.one_of("s", "t"), 1)
            ),
            system_rows.encode_issuer(
                system_rows.IssuerRow(
                    issuer,
                    self.one_of(None, self.node()),
                    self.term(),
                    self.one_of(None, self.stamp()),
                )
            ),
            (system_rows.VOTERS_KEY, system_rows.encode_voters(*self._voters())),
            (system_rows.LEADER_KEY, system_rows.encode_leader(self.node(), self.term())),
            (system_rows.SETTINGS_KEY, system_rows.encode_settings(self._settings())),
            (system_rows.removed_key(peer_id(PEERS)), system_rows.encode_removed("n", 1)),
            (system_rows.removed_key(self.node()), system_rows.encode_removed("n", 1)),
        ]
        if self.chance(0.7):
            return SYSTEM_NAMESPACE, *self.one_of(*valid)
        odd = {
            "account": self.one_of(ACCOUNT.hex(), 1, "zz"),
            "title": self.one_of("t", 3, None),
            "created_ms": self.one_of(1, -1, 1e400, "x"),
            "node": self.one_of(None, "", "zz", ME.hex()),
            "nodes": self.one_of([], ["zz"], [ME.hex()] * 9, ["00"], 3),
            "term": self.one_of(-1, 1 << 32, 1 << 70, 1.5, "1"),
            "closed": self.one_of(None, "0" * 15 + "1", "f" * 16, "1" * 18, ""),
        }
        text = json.dumps(odd, separators=(",", ":"), sort_keys=True).encode()
        few = {name: odd[name] for name in ("node", "term", "closed")}
        issuer_text = json.dumps(few, separators=(",", ":"), sort_keys=True).encode()
        keys = (
            *(key for key, _ in valid),
            system_rows.ISSUER_PREFIX,
            system_rows.NAMESPACE_PREFIX,
        )
        return (
            SYSTEM_NAMESPACE,
            self.one_of(*keys),
            self.one_of(text, issuer_text, issuer_text, b"", _NEST),
        )

    def _voters(self) -> list[list[VoterId]]:
        """Return one or two sets of voters."""
        return [
            [VoterId(self.node(), self._disk()) for _ in range(self.one_of(1, 2, 3))]
            for _ in range(self.one_of(1, 1, 2))
        ]

    def _settings(self) -> system_rows.ClusterSettings:
        wanted: tuple[int | tuple[NodeId, ...], ...] = (1, 3, 5, (ME,), (ME, peer_id(0)))
        return system_rows.ClusterSettings(
            self.one_of(*wanted),
            self.one_of(Acknowledge.LEADER, Acknowledge.MAJORITY, Acknowledge.ALL),
            self.one_of(1, 3_600),
        )

    # --- messages of nodes

    def _disk(self) -> DiskId:
        """Return the disk of a node: mostly its first one."""
        return DiskId(self.random.randbytes(DISK_BYTES)) if self.chance(0.1) else FIRST_DISK

    def _election(self, peer: NodeId) -> ElectionState:
        """Return what a peer says about elections. Often it votes for the machine, or asks for its
        vote.
        """
        shared = self.harness.machine.shared
        last_term = 0 if shared.promise is None else shared.promise.term
        promise = self.one_of(
            None,
            shared.promise,
            shared.promise,
            shared.designation,
            Designation(min(last_term + 1, TERM_MAX), self.issuer(), peer),
            Designation(self.term(), self.issuer(), self.node()),
        )
        return ElectionState(
            disk=self._disk(),
            promise=promise,
            asks=self.chance(0.3),
            serves=self.chance(0.5),
            misses=self.chance(0.5),
            hears=self.one_of((), (ME,), (ME,), (ME, peer_id(0), peer_id(1))),
            released=self.one_of(None, None, shared.designation, promise),
            successor=self.one_of(None, ME, peer),
            sent_ns=self.one_of(0, self.harness.mono_ns, (1 << 63) - 1),
        )

    def _vote(self) -> Message:
        """Return the digest of a node that has the same data and votes for the machine."""
        shared = self.harness.machine.shared
        return Digest(
            shared.vector,
            shared.state_hash.to_bytes(16, "big"),
            True,
            EMPTY_VECTOR,
            shared.designation,
            None,
            True,
            self.harness.now().wall_ms,
            election=ElectionState(promise=shared.promise, misses=True, hears=(ME,)),
        )

    def _ack(self) -> Message:
        """Return an ack, mostly of the log that the machine leads."""
        heard_ns = self.one_of(0, self.harness.mono_ns, self.harness.mono_ns, (1 << 63) - 1)
        return Ack(
            self.harness.machine.leadership.issuer or self.issuer(),
            self.stamp(),
            self.stamp(),
            heard_ns,
        )

    def digest(self, peer: NodeId) -> Digest:
        """Return a digest of a peer."""
        shared = self.harness.machine.shared
        designation = self.one_of(
            None,
            shared.designation,
            shared.designation,
            Designation(self.term(), self.issuer(), self.node()),
        )
        wall_ms = self.harness.now().wall_ms
        state_hash = shared.state_hash.to_bytes(16, "big")
        return Digest(
            vector=self.vector(),
            state_hash=self.one_of(state_hash, bytes(16)),
            comparable=self.chance(0.8),
            log_start=self.one_of(EMPTY_VECTOR, EMPTY_VECTOR, self.vector()),
            designation=designation,
            leads=self.one_of(None, None, self.issuer()),
            bootstrapped=self.chance(0.8),
            wall_ms=self.one_of(wall_ms, wall_ms, wall_ms, 0, WALL_MS_MAX),
            clock_ms=self.one_of(wall_ms, wall_ms, wall_ms, 0, 1, WALL_MS_MAX),
            visible=self.one_of(None, None, self.vector()),
            election=self._election(peer),
        )

    def frame(self) -> Frame:
        """Return a frame, which mostly continues a log that the machine knows."""
        shared = self.harness.machine.shared
        issuer, term = self.issuer(), self.term()
        top = shared.accepted.top_of(issuer)
        if top is not None and self.chance(0.9):
            term = version_term(top)
        after = shared.accepted.covered_upto(term, issuer) if self.chance(0.8) else self.stamp()
        after = Stamp(min(after, STAMP_MAX - 20))
        stamps = [Stamp(after + 1 + index) for index in range(int(self.random.random() * 4))]
        versions = [make_version(term, stamp, issuer) for stamp in stamps]
        if self.chance(0.2):
            # As if clients had written the keys again since: then the frame has newer rows.
            versions = [self.version() for _ in versions]
        rows = self.rows(versions)
        positions = tuple((stamp, min(index, len(rows) - 1)) for index, stamp in enumerate(stamps))
        upto = Stamp(after + len(stamps) + 1 + int(self.random.random() * 3))
        purge = self._purge(make_version(term, upto, issuer)) if self.chance(0.15) else None
        return Frame(term, issuer, after, upto, positions, rows, purge)

    def _purge(self, at: Version) -> Purge | None:
        gc_horizon = min(self.one_of(at, self.version()), at)
        base = self.one_of(self.harness.machine.shared.vector.gc_horizon, VERSION_ZERO)
        last = (self.harness.now().wall_ms // 1000).to_bytes(8, "big") + bytes(16)
        return (
            Purge(self.one_of(last, b"\xff" * 24, bytes(24)), self.vector(), gc_horizon, base)
            if base < gc_horizon
            else None
        )

    def roster(self) -> Roster:
        """Return a roster."""
        incarnations = (1, 2, 9, (1 << 63) - 1, (1 << 63) - 2)
        names = ("n", "me", "x" * 128)
        urls = ("", "ws://h:1", "ws://h:2", "ws://[", "http://h", "x" * 512)
        count = int(self.random.random() * 3)
        return Roster(
            tuple(
                Member(
                    self.node(),
                    self.one_of(*incarnations),
                    self.one_of(*names),
                    self.one_of(*urls),
                    "",
                    "",
                )
                for _ in range(count)
            ),
            removed=self.chance(0.02),
        )

    # --- writes

    def operations(self) -> tuple[Operation, ...]:
        """Return the operations of a write."""
        operations = [self._operation() for _ in range(1 + int(self.random.random() * 3))]
        share = self.one_of(0.0, 0.0, 0.5, 1.0)  # only a write that is all atomic is valid
        return tuple(
            one._replace(is_atomic=self.chance(share)) if isinstance(one, Put | Delete) else one
            for one in operations
        )

    def _operation(self) -> Operation:
        condition = self.one_of(
            Condition.ALWAYS,
            Condition.ALWAYS,
            Condition.ABSENT,
            Condition.PRESENT,
            Condition.VERSION_IS,
        )
        if_version = self.version() if condition is Condition.VERSION_IS else None
        if self.chance(0.2):
            return DeleteNamespace(self.one_of(SYSTEM_NAMESPACE, *SPACES))
        if self.chance(0.3):
            return CreateNamespace(
                self.one_of(SYSTEM_NAMESPACE, *SPACES), ACCOUNT, self.one_of("s", "t")
            )
        if self.chance(0.1):
            return RenameNamespace(self.one_of(SYSTEM_NAMESPACE, *SPACES), self.one_of("s", "t"))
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
        )

    def forward(self) -> Forward:
        """Return a write for the leader."""
        deadline_ns = self.harness.mono_ns + self.one_of(0, 1_000_000_000, 5_000_000_000)
        acknowledge = self.one_of(*Acknowledge)
        request = int(self.random.random() * 50)
        return Forward(request, deadline_ns, self.operations(), acknowledge)

    def _outcome(self) -> Message:
        request = int(self.random.random() * max(2, self.harness.next_request))
        if self.harness.forwards and self.chance(0.8):
            request = self.one_of(*self.harness.forwards)[1].request
        ending = self.one_of(Ending.ACKED, Ending.ACKED, Ending.REFUSED, Ending.UNKNOWN)
        version = self.one_of(
            None, self.version(), self.version(), VERSION_ZERO, Version(b"\xff" * 20)
        )
        return ForwardOutcome(
            request,
            Outcome(ending, self.one_of("", "x", "no_leader"), "", version, None, self.chance(0.5)),
        )

    # --- requests and answers

    def _make_request(self) -> Message:
        pull = Pull(
            self.term(),
            self.issuer(),
            self.one_of(Stamp(0), self.stamp()),
            self.one_of(1, PULL_BYTES_MAX),
        )
        chunk = chunk_id(self.one_of(*CONTENTS))
        snapshot = SnapshotRequest(1, self.one_of(None, self.row_key()))
        choices: tuple[Message, ...] = (pull, snapshot, ChunkPull(chunk, self.one_of(0, 50), 256))
        return self.one_of(*choices)

    def _answer(self, peer: NodeId) -> Message | None:
        requests = [
            message
            for receiver, message in self.harness.sent
            if receiver == peer
            and isinstance(message, Pull | SnapshotRequest | ChunkPull | Forward)
        ]
        if not requests:
            return None
        request = requests[-1] if self.chance(0.6) else self.one_of(*requests)
        match request:
            case Pull(issuer=issuer, after=after):
                return PullEnd(
                    issuer, self.one_of(after, after, self.stamp()), trimmed=self.chance(0.3)
                )
            case SnapshotRequest(snapshot=snapshot, after=after_key):
                return self._snapshot_part(snapshot, after_key)
            case ChunkPull():
                return self._chunk_part(request)
            case _:
                return self._outcome()

    def _pull_end(self) -> Message:
        return PullEnd(self.issuer(), self.stamp(), trimmed=self.chance(0.5))

    def _snapshot_part(self, snapshot: int = 1, after: RowKey | None = None) -> Message:
        vector = self.vector()
        versions = [
            self.one_of(self.version(), *vector.tops())
            for _ in range(int(self.random.random() * 4))
        ]
        rows = tuple(sorted(row for row in self.rows(versions) if after is None or row[:2] > after))
        last = rows[-1][:2] if rows else (self.one_of(*SPACES), b"zz")
        return SnapshotPart(
            snapshot,
            after,
            self.one_of(None, last),
            rows,
            vector,
            self.one_of(EMPTY_VECTOR, self.vector()),
        )

    def _chunk_part(self, request: ChunkPull | None = None) -> Message:
        contents = {chunk_id(content): content for content in CONTENTS}
        chunk = request.chunk if request is not None else self.one_of(*contents)
        content = contents.get(chunk)
        if content is None or self.chance(0.15):
            wrong: tuple[Message, ...] = (
                *(ChunkMissing(chunk), ChunkPart(chunk, 0, 3, b"bad")),
                ChunkPart(chunk, 0, 600, b"x" * 9),
            )
            return self.one_of(*wrong)
        offset = min(request.offset if request is not None else 0, len(content) - 1)
        size = self.one_of(1, 60, 256, 600)
        return ChunkPart(chunk, offset, len(content), content[offset : offset + size])
