"""Counts the bytes that a member needs to repair or fetch ten rows among a million.

Three member machines run in this process, on LMDB files and on simulated time. Each message is
encoded and decoded as on a link. All bytes to and from that member count, also its digests.
"""

import heapq
import tempfile
from collections import Counter, deque
from contextlib import ExitStack
from itertools import count, permutations
from pathlib import Path
from random import Random
from typing import cast

from kvp2p.core.data import system_rows
from kvp2p.core.data.messages import ChunkPull, Member, Message, Pull, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Operation, Put
from kvp2p.core.data.row import encode_plain_row
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, ClusterId, NamespaceId, NodeId, Now
from kvp2p.core.member import events
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch, summarize, write_alone
from kvp2p.core.state.judge import judge
from kvp2p.core.state.key_range_hashes import run_digest
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.serving.snapshots import next_snapshot_request
from kvp2p.core.state.store_port import Identity
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import ROWS
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most

DIFFERING = 10
VALUE_BYTES = 200
KB_MAX = 1_000  # the budget
_WALL_MS = 1_790_000_000_000
_MS = 1_000_000
_WAIT_MS_MAX = 60_000
_WRITE_ROWS = 500
_ACCOUNT = AccountId(b"a" * 16)
_SPACE = NamespaceId(b"s" * 16)
_NODES = _LEADER, _OTHER, _ODD = tuple(NodeId(bytes([number]) * 16) for number in (1, 2, 3))
_MEMBERS = {node: Member(node, 1, f"n{node[0]}", f"ws://n{node[0]}", "") for node in _NODES}


def measure(effort: Effort, keys: int | None = None) -> Figure:
    keys = keys or effort.pick(50_000, 1_000_000)
    random = Random(keys)
    with tempfile.TemporaryDirectory(prefix="kvp2p-") as directory, ExitStack() as stack:
        effort.show(f"filling three stores with {keys} rows")
        stores = _filled_stores(stack, Path(directory), keys)
        cases = (("a scrub finds damaged rows", _repair), ("a node is beyond the log", _catch_up))
        rows = []
        for what, play in cases:
            effort.show(what)
            traffic = play(
                stores, [_key(number) for number in random.sample(range(keys), DIFFERING)]
            )
            if len({_digest_of(store) for store in stores.values()}) != 1:
                raise CannotMeasure(f"the stores differ after this case: {what}")
            sizes = {**traffic, "both_kb": traffic.total()}
            cells = {name: Spread.of([size / 1_000]) for name, size in sizes.items()}
            rows.append(Row(what, cells, (at_most(KB_MAX, "both_kb"),)))
    method = (
        f"{DIFFERING} of {keys} rows with values of {VALUE_BYTES} B differ at one of three nodes. "
        "The member machines run in one process, on LMDB files. The numbers are the encoded bytes "
        "of all messages from and to that node until it is equal, without websocket and TLS. They "
        "do not vary, so there is one repetition."
    )
    return Figure("repair-bytes", method, 1, tuple(rows))


def _key(number: int) -> bytes:
    return b"customer/%08d/profile" % number


def _digest_of(store: LmdbStore) -> bytes:
    with store.read() as txn:
        return run_digest(txn.all_rows())


def _filled_stores(stack: ExitStack, directory: Path, keys: int) -> dict[NodeId, LmdbStore]:
    """Return three equal stores. Their logs are empty, and the first node is the only voter."""
    voters = system_rows.encode_voters([VoterId(_LEADER)])
    settings = system_rows.encode_settings(system_rows.ClusterSettings((_LEADER,)))
    first: list[Operation] = [
        Put(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY, voters),
        Put(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, settings),
    ]
    stores = {}
    for node in _NODES:
        identity = Identity(ClusterId(b"c" * 16), _ACCOUNT, node, _MEMBERS[node].name)
        store = LmdbStore.create(directory / identity.name, identity, bootstrapped=True)
        stores[node] = stack.enter_context(store)
        with store.write() as txn:
            txn.set_members(tuple(_MEMBERS.values()))
            write_alone(txn, first, _WALL_MS)
            write_alone(txn, [CreateNamespace(_SPACE, _ACCOUNT, "bench")], _WALL_MS)
            for start in range(0, keys, _WRITE_ROWS):
                numbers = range(start, min(keys, start + _WRITE_ROWS))
                puts = [Put(_SPACE, _key(number), bytes(VALUE_BYTES)) for number in numbers]
                write_alone(txn, puts, _WALL_MS)
    return stores


def _repair(stores: dict[NodeId, LmdbStore], keys: list[bytes]) -> Counter[str]:
    with stores[_ODD].write() as txn:
        for number, key in enumerate(keys):
            if number % 2:
                txn.tables.delete(ROWS, _SPACE + key)
            else:
                txn.tables.put(ROWS, _SPACE + key, encode_plain_row(b"other", txn.position))
    cluster = _Cluster(stores)
    cluster.post(_ODD, events.RepairStore(1))
    return cluster.run_until("repaired")


def _catch_up(stores: dict[NodeId, LmdbStore], keys: list[bytes]) -> Counter[str]:
    for node in (_LEADER, _OTHER):
        with stores[node].write() as txn:
            write_alone(txn, [Put(_SPACE, key, b"n" * VALUE_BYTES) for key in keys], _WALL_MS)
            txn.set_log_start(txn.position)
    return _Cluster(stores).run_until("snapshot_received")


class _Cluster:
    """Hosts the machines. Links and disks take no time."""

    def __init__(self, stores: dict[NodeId, LmdbStore]) -> None:
        self._stores = stores
        self._machines = {node: MemberMachine(ReplicaSettings(), Random(node)) for node in stores}
        self._inbox: deque[tuple[NodeId, events.Event]] = deque()
        self._timers: list[tuple[int, int, NodeId, int]] = []
        self._order = count()
        self._now_ns = 0
        self._notices: set[str] = set()
        self._traffic = Counter[str]()
        for node, store in stores.items():
            with store.read() as txn:
                self.post(node, events.Start(summarize(txn), _MEMBERS[node]))
        for node, peer in permutations(stores, 2):
            self.post(node, events.PeerUp(peer))

    def post(self, node: NodeId, event: events.Event) -> None:
        self._inbox.append((node, event))

    def run_until(self, notice: str) -> Counter[str]:
        """Run until the odd node has logged an event, and has caught up. Return its traffic."""
        while self._inbox or notice not in self._notices or not self._have_one_position():
            if not self._inbox:
                self._now_ns, _, node, token = heapq.heappop(self._timers)
                self.post(node, events.TimerFired(token))
            if self._now_ns > _WAIT_MS_MAX * _MS:
                raise CannotMeasure(f"the node has not logged {notice} within {_WAIT_MS_MAX} ms")
            node, event = self._inbox.popleft()
            now = Now(self._now_ns, _WALL_MS + self._now_ns // _MS)
            for effect in self._machines[node].handle(event, now):
                self._perform(node, effect)
        return self._traffic

    def _have_one_position(self) -> bool:
        return len({machine.shared.position for machine in self._machines.values()}) == 1

    def _perform(self, node: NodeId, effect: events.Effect) -> None:
        store = self._stores[node]
        match effect:
            case events.Send(peer=peer, message=message):
                self._send(node, peer, message)
            case events.Serve(peer=peer):
                request: Pull | SnapshotRequest | ChunkPull | None = effect.request
                while request is not None:
                    with store.read() as txn:
                        messages = list(serve(txn, request))
                    for message in messages:
                        self._send(node, peer, message)
                    request = next_snapshot_request(request, messages)
            case events.Persist(ticket=ticket, batch=batch):
                with store.write() as writer:
                    self.post(node, events.Persisted(ticket, apply_batch(writer, batch)))
            case events.Judge(group=group):
                with store.read() as txn:
                    self.post(node, events.Judged(group, judge(txn, group)))
            case events.SetTimer(token=token, at_ns=at_ns):
                heapq.heappush(self._timers, (at_ns, next(self._order), node, token))
            case events.Notice(kind=kind) if node == _ODD:
                self._notices.add(kind)
            case _:
                pass

    def _send(self, node: NodeId, peer: NodeId, message: Message) -> None:
        payload = pack([encode_message(message)])
        if _ODD in (node, peer):
            self._traffic["sent_kb" if node == _ODD else "received_kb"] += len(payload)
        self.post(peer, events.Received(node, cast("Message", unpack_link(payload)[0])))
