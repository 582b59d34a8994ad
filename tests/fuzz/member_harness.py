"""The host of one member machine in a fuzz case: its store, timers, disk and peers.

Decides: what each step of a case does, and what is a failure. The machine must not raise an error
or break its own `check`. It must not send messages that peers reject, leave a store that it cannot
start from, or let a container exceed its limit.
Keeps true: the harness does what a machine may expect of its host (`kvp2p/core/member/events.py`),
so each failure is a bug of the machine. The same steps always have the same result.
"""

from collections import deque
from collections.abc import Iterator
from random import Random
from typing import Any, Final

from kvp2p.core.data.messages import Forward, Member, Message
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.system_rows import VOTERS_KEY, encode_voters
from kvp2p.core.data.voters import VoterId
from kvp2p.core.errors import StoreError
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    AccountId,
    ClusterId,
    DiskId,
    NamespaceId,
    NodeId,
    Now,
    Version,
)
from kvp2p.core.member.events import (
    Await,
    Effect,
    EndUpload,
    Event,
    ForceLeader,
    ForgetJournal,
    Judge,
    Judged,
    MoveLeader,
    PeerDown,
    PeerUp,
    Persist,
    Persisted,
    PersistFailed,
    Received,
    Rejoin,
    RepairStore,
    Reply,
    Send,
    SendFailed,
    Serve,
    SetTimer,
    StageChunk,
    Start,
    Stop,
    TimerFired,
    Write,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch, mark_restored, summarize, write_alone
from kvp2p.core.state.judge import judge
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.store_port import Identity, TermVote
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    LocalDecoder,
    LocalEndUpload,
    LocalMessage,
    LocalOutcome,
    LocalStageChunk,
    ReadinessReport,
    SubmitWrite,
    encode_local,
)
from kvp2p.store.checks.consistency import StoreCheck
from tests.fuzz.container_limits import find_overlong
from tests.fuzz.message_floods import flood
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.network import unpack

MS: Final = 1_000_000
EPOCH_MS: Final = 1_790_000_000_000
START_NS: Final = 10_000 * MS
ME: Final = NodeId(b"m" * 16)
CLUSTER: Final = ClusterId(b"C" * 16)
ACCOUNT: Final = AccountId(b"A" * 16)
# The first of these namespaces exists at the beginning.
SPACES: Final = tuple(NamespaceId(bytes([letter]) * 16) for letter in b"ST")
# If more timers than this fire in one step, the machine has failed. Perhaps each timer sets a new
# one for the same moment. Without this limit, such a step would never end.
TIMERS_PER_STEP_MAX: Final = 20_000
FLOOD_BATCHES: Final = 200  # the most batches that may be queued for fsync during a flood
EFFECTS_PER_EVENT_MAX: Final = 20_000
NOTICES_PER_EVENT_MAX: Final = 64
# Kinds of damage in the store that do not count as a failure of the machine. A faulty member can
# cause them with a made-up log, and receivers cannot detect that.
LOG_LIES: Final = frozenset(
    {
        "uncovered_position",
        "position_missing",
        "position_without_row",
        "uncovered_row",
        "row_too_old",
    }
)
# The only kinds of damage that count as a failure of the machine in a case with a `liar`, a member
# that gives one version to two rows.
NO_LIES: Final = frozenset({"totals", "expiry_missing", "expiry_stale", "row", "fact"})

Step = list[Any]  # the name of the step, then its arguments


class Failure(Exception):
    """The machine has failed. If it raised an error, `__cause__` is this error."""


def peer_id(number: int) -> NodeId:
    """Return the node id of a peer in a case."""
    return NodeId(bytes([number]) * 16)


def node_of(name: int | str) -> NodeId:
    """Return the node id of a peer's number, or of the machine, which is "me"."""
    return peer_id(name) if isinstance(name, int) else ME


class MemberHarness:
    """One machine and its host. `head` is the first line of a case: it describes the store at the
    beginning.
    """

    def __init__(self, head: dict[str, Any]) -> None:
        self.head = head
        self.random = Random(head["seed"])
        self.settings = ReplicaSettings(**head.get("settings", {}))
        is_bootstrapped = head.get("bootstrapped", True)
        self.store = MemoryStore(Identity(CLUSTER, ACCOUNT, ME, "me"), bootstrapped=is_bootstrapped)
        with self.store.write() as txn:
            txn.set_members(tuple(_member(peer_id(number)) for number in head.get("members", ())))
            if is_bootstrapped:
                voters = [node_of(name) for name in head.get("voters", ["me"])]
                row = Put(SYSTEM_NAMESPACE, VOTERS_KEY, encode_voters(map(VoterId, voters)))
                write_alone(txn, (row, CreateNamespace(SPACES[0], ACCOUNT, "s")), EPOCH_MS)
                txn.set_term_vote(TermVote(1, voters[0]))
            if head.get("restored"):
                mark_restored(txn, DiskId(b"restored"))
        self.mono_ns = START_NS
        self.wall_offset_ms = 0
        self.incarnation = 0
        self._start()

    def _start(self) -> None:
        """Start a new machine with the data of the store, as when the process of a node starts."""
        self.machine = MemberMachine(self.settings, self.random, 256)
        self.peers: dict[NodeId, None] = {}
        self.timers: dict[int, int] = {}
        self.disk: deque[Persist] = deque()
        self.judges: deque[Judge] = deque()
        self.forwards: list[tuple[NodeId, Forward]] = []  # the last 8 that the machine has sent
        # The last messages that the machine has sent. `MessageGenerator` makes peers answer them.
        self.sent: deque[tuple[NodeId, Message]] = deque(maxlen=64)
        self.open_requests: set[int] = set()
        self.next_request = 1
        self.is_stopping = False
        self.incarnation += 1
        # Copy the store, so that the machine decodes all rows again, like a new process.
        self.store = self.store.copy()
        try:
            with self.store.read() as txn:
                summary = summarize(txn)
        except StoreError as error:
            raise Failure(f"no process can start with this store: {error}") from error
        known = [member.incarnation for member in summary.members if member.node == ME]
        self.incarnation = max([self.incarnation, *known]) + 1
        self._handle(Start(summary, _member(ME, self.incarnation)))

    def now(self) -> Now:
        """Return the time of the monotonic clock and of the wall clock."""
        return Now(self.mono_ns, EPOCH_MS + (self.mono_ns - START_NS) // MS + self.wall_offset_ms)

    # --- steps

    def perform(self, step: Step) -> None:
        """Perform one step of a case. A step that is impossible now does nothing, so that shortened
        cases still run.
        """
        word, *what = step
        match word:
            case "up":
                self._meet(peer_id(what[0]))
            case "down":
                self._lose(peer_id(what[0]))
            case "hear":
                self._hear(peer_id(what[0]), bytes.fromhex(what[1]))
            case "flood":
                self._flood(peer_id(what[0]), what[1], what[2])
            case "settle":
                self.settle()
            case "judge":
                self._judge()
            case "disk":
                for _ in range(min(what[0], len(self.disk))):
                    self._finish()
            case "full":
                for _ in range(min(what[0], len(self.disk))):
                    self._handle(PersistFailed(self.disk.popleft().ticket, "the disk is full"))
            case "pass":
                self._pass_ms(what[0])
            case "clock":
                self.wall_offset_ms = what[0]
            case "local":
                self._ask(bytes.fromhex(what[0]))
            case "unsent":
                self._fail_to_send(what[0])
            case _:
                self._operate(word, what)

    def _operate(self, word: str, what: Step) -> None:
        """Perform a step that an operator causes."""
        match word:
            case "force_leader":
                self._handle(ForceLeader(self._request()))
            case "move":
                self._handle(MoveLeader(self._request(), peer_id(what[0])))
            case "rejoin":
                self._handle(Rejoin(self._request(), peer_id(what[0])))
            case "forget_journal":
                self._handle(ForgetJournal(self._request(), Version(bytes.fromhex(what[0]))))
            case "repair":
                self._handle(RepairStore(self._request()))
            case "stop":
                if not self.is_stopping:
                    self.is_stopping = True
                    self._handle(Stop())
            case "restart":
                self._start()
            case _:
                raise ValueError(f"unknown step {word!r}")

    def end(self) -> None:
        """Check the containers and the store, and start the machine once more with this store."""
        self.check_containers()
        self.settle()
        self.check_containers()
        self._check_store()
        self._start()

    def settle(self) -> None:
        """Judge and store until the machine waits for neither."""
        for _ in range(TIMERS_PER_STEP_MAX):
            self._judge()
            if self.disk:
                self._finish()
            elif not self.judges:
                return
        raise Failure("the machine stores batches without end")

    def check_containers(self) -> None:
        """Fail when a container of the machine exceeds its limit."""
        for found in find_overlong(self.machine):
            raise Failure(f"a container grows without limit: {found}")

    def _check_store(self) -> None:
        check = StoreCheck()
        while check.stage:
            with self.store.read() as txn:
                found = check.go_on(txn).damage
                if txn.recount is not None:
                    # A repair stores a row before its chunks, and ends only when it has them.
                    found = [damage for damage in found if damage.what != "chunk_missing"]
            for damage in found:
                if damage.what in NO_LIES or not (damage.what in LOG_LIES or self.head.get("liar")):
                    raise Failure(f"the store contradicts itself: {damage.what}: {damage.message}")

    # --- peers

    def _meet(self, peer: NodeId) -> None:
        if peer not in self.peers:
            self.peers[peer] = None
            self._handle(PeerUp(peer))

    def _lose(self, peer: NodeId) -> None:
        if peer in self.peers:
            del self.peers[peer]
            self._handle(PeerDown(peer))

    def _hear(self, peer: NodeId, payload: bytes) -> None:
        for message in unpack(payload):
            if peer in self.peers:
                self._handle(Received(peer, message))

    def _flood(self, peer: NodeId, kind: str, count: int) -> None:
        for payload in flood(kind, count, self.machine):
            self._hear(peer, payload)
            if len(self.disk) > FLOOD_BATCHES:
                self._finish()
        self.check_containers()

    def _fail_to_send(self, number: int) -> None:
        if number < len(self.forwards):
            peer, forward = self.forwards.pop(number)
            if peer in self.peers:
                self._handle(SendFailed(peer, forward))

    # --- clients

    def _request(self) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.open_requests.add(request)
        return request

    def _ask(self, data: bytes) -> None:
        for message in LocalDecoder().feed(data):
            event = self._event_of(message)
            if event is not None:
                self._handle(event)

    def _event_of(self, message: LocalMessage) -> Event | None:
        match message:
            case SubmitWrite(deadline_ns=after_ns, operations=operations, acknowledge=acknowledge):
                return Write(self._request(), operations, self.mono_ns + after_ns, acknowledge)
            case AwaitVersion(version=version, deadline_ns=after_ns):
                return Await(self._request(), version, self.mono_ns + after_ns)
            case LocalStageChunk(upload=upload, chunk=chunk, content=content):
                return StageChunk(self._request(), upload, chunk, content)
            case LocalEndUpload(upload=upload):
                return EndUpload(upload)
            case _:
                return None

    # --- time and disk

    def _pass_ms(self, duration_ms: int) -> None:
        end_ns = self.mono_ns + duration_ms * MS
        for _ in range(TIMERS_PER_STEP_MAX):
            due = min(((at_ns, token) for token, at_ns in self.timers.items()), default=None)
            if due is None or due[0] > end_ns:
                self.mono_ns = end_ns
                return
            self.mono_ns = max(self.mono_ns, due[0])
            del self.timers[due[1]]
            self._handle(TimerFired(due[1]))
        raise Failure(f"more than {TIMERS_PER_STEP_MAX} timers fired within {duration_ms} ms")

    def _judge(self) -> None:
        if self.judges:
            group = self.judges.popleft().group
            try:
                with self.store.read() as txn:
                    judgement = judge(txn, group)
            except Exception as error:
                raise Failure(f"judging: {type(error).__name__}: {error}") from error
            self._handle(Judged(group, judgement))

    def _finish(self) -> None:
        persist = self.disk.popleft()
        try:
            with self.store.write() as txn:
                result = apply_batch(txn, persist.batch)
        except Exception as error:
            raise Failure(
                f"applying a {type(persist.batch).__name__}: {type(error).__name__}: {error}"
            ) from error
        self._handle(Persisted(persist.ticket, result))

    # --- the machine

    def _handle(self, event: Event) -> None:
        try:
            effects = self.machine.handle(event, self.now())
            self.machine.check()
            self._encode_readiness()
        except Exception as error:
            raise Failure(f"{_name(event)}: {type(error).__name__}: {error}") from error
        if len(effects) > EFFECTS_PER_EVENT_MAX:
            raise Failure(f"{_name(event)} has {len(effects)} effects")
        notices = sum(type(effect).__name__ == "Notice" for effect in effects)
        if notices > NOTICES_PER_EVENT_MAX:
            raise Failure(f"{_name(event)} writes {notices} lines into the log")
        for effect in effects:
            self._perform(event, effect)

    def _encode_readiness(self) -> None:
        """Encode the message that a node sends to its other processes after each event. This must
        not fail.
        """
        encode_local(
            [
                ReadinessReport(
                    ready=False, reason="", clock_ahead_ms=self.machine.shared.clock_ahead_ms()
                )
            ]
        )

    def _perform(self, event: Event, effect: Effect) -> None:
        match effect:
            case Send(peer=peer, message=message):
                assert peer in self.peers, "the machine sends to a peer without an open link"
                self._check_sent(event, message)
                self.sent.append((peer, message))
                if isinstance(message, Forward):
                    self.forwards = [*self.forwards[-7:], (peer, message)]
            case SetTimer(token=token, at_ns=at_ns):
                self.timers[token] = at_ns
            case Persist():
                self.disk.append(effect)
            case Judge():
                self.judges.append(effect)
            case Reply(request=request, outcome=outcome):
                if request not in self.open_requests:
                    raise Failure(f"{_name(event)} answers request {request} twice")
                self.open_requests.remove(request)
                encode_local([LocalOutcome(request, outcome)])
            case Serve():
                for message in self._answer(event, effect):
                    self._check_sent(event, message)
            case _:
                pass  # nothing to do for dialling, closing links and logging

    def _answer(self, event: Event, effect: Serve) -> Iterator[Message]:
        try:
            with self.store.read() as txn:
                yield from serve(txn, effect.request)
        except Exception as error:
            raise Failure(f"answering {_name(event)}: {type(error).__name__}: {error}") from error

    def _check_sent(self, event: Event, message: Message) -> None:
        """Fail when the codec of this node or of a peer would reject a message."""
        try:
            unpack(pack([encode_message(message)]))
        except Exception as error:
            what = f"{_name(event)} sends a {type(message).__name__}"
            raise Failure(f"{what} that peers reject: {type(error).__name__}: {error}") from error


def _member(node: NodeId, incarnation: int = 1) -> Member:
    return Member(node, incarnation, node.hex()[:4], f"ws://{node.hex()[:4]}:1", "")


def _name(event: Event) -> str:
    """Return the name of the type of an event. For a received message, return the type of the
    message.
    """
    return type(event.message).__name__ if isinstance(event, Received) else type(event).__name__
