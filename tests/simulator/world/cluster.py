"""A simulated cluster: its hosts, their disks and the network between them.

Clients, faults and scenarios act on the cluster through the methods of `Cluster`. Other methods say
what the nodes have stored. The history records what happens, and the checkers judge it.

Decides: how a cluster starts. The first node starts with the store that `kvp2p init` would make.
The other nodes start with empty stores and join.
Keeps true: all random numbers come from the seed. So two runs with the same seed and plan have
exactly the same events.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import pairwise

from kvp2p.core.data import system_rows
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Delete, Ending, Operation, Outcome, Put, refused
from kvp2p.core.data.row import STATE_HASH_MASK
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.core.data.voters import VoterId, VoterIds
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    AccountId,
    ClusterId,
    EpochId,
    NamespaceId,
    NodeId,
    Version,
)
from kvp2p.core.limits import (
    HISTORY_BYTES_DEFAULT,
    KEEP_DELETED_S,
    REPLACE_VOTER_S,
    WRITE_DEADLINE_MS,
)
from kvp2p.core.member.events import ForceLeader, MoveLeader, Rejoin, Write
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.store_port import Identity
from kvp2p.core.state.system_state import voters_in, voters_of
from tests.simulator.clients.chunked_uploads import (
    CHUNK_BYTES,
    PART_BYTES,
    UPLOAD_MS_MAX,
    Upload,
    is_chunked,
)
from tests.simulator.clients.client_reads import AckedOperation, Readers
from tests.simulator.exemptions import Exemption
from tests.simulator.history import Read, Record, Reunited, StoreState
from tests.simulator.observers.recorder import Recorder, operation_versions
from tests.simulator.observers.store_inspection import has_all_chunks, state_of
from tests.simulator.seeds import Seeds
from tests.simulator.trace import Trace
from tests.simulator.verdicts import stuck_after_s
from tests.simulator.world.clocks import Oscillator
from tests.simulator.world.disk import Disk
from tests.simulator.world.host import EPOCH_MS, Host, World
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.network_links import Direction, NetworkProfile, pair_of
from tests.simulator.world.virtual_time import MS, SECOND

FIRST_TERM = 1
_QUEUE_MS_PER_PEER = 2_000  # on a thin line, as `guides/run/members.md` says
COMMIT_S = 30.0  # usually enough for an election and a large value; guess


class NotReached(Exception):
    """A cluster without faults is stuck [L]."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterPlan:
    """What a simulated cluster consists of. `nodes` is the number of all nodes. The first
    `voters` of them are the first voters, and the cluster keeps this number. If
    `are_named` is set, it keeps these nodes instead. The last `joining` nodes do not start with the
    others: the fault `join` starts them later. A deleted namespace stays hidden for `hidden_s`.
    With 0 it does so for the default time, which is longer than a run.
    """

    nodes: int = 3
    voters: int = 1
    are_named: bool = False
    replace_after_s: int = REPLACE_VOTER_S
    hidden_s: int = 0
    joining: int = 0
    sync_ms: float = 2.0
    chunk_part_bytes: int = PART_BYTES
    history_bytes_max: int = HISTORY_BYTES_DEFAULT
    clock_offsets_ms: tuple[int, ...] = ()
    drifts_ppm: tuple[int, ...] = ()
    network: NetworkProfile = field(default_factory=NetworkProfile)
    settings: ReplicaSettings = field(default_factory=ReplicaSettings)


class Cluster:
    """A simulated cluster. `host_type` is the class of its nodes: `Host`, or a subclass with a
    planted bug.
    """

    def __init__(
        self,
        seeds: Seeds,
        plan: ClusterPlan,
        host_type: type[Host] = Host,
        printer: Callable[[str], None] | None = None,
    ) -> None:
        self.plan = plan
        self.schedule = host_type.schedule_type()
        self.trace = Trace(printer)
        self.network = host_type.network_type(
            self.schedule, seeds.random("network"), plan.network, self.note
        )
        self.recorder = Recorder(self.schedule, plan.hidden_s)
        self.history = self.recorder.history
        self.readers = Readers(self.schedule, self.recorder, self)
        self.hosts: list[Host] = []
        self.broken: list[Host] = []  # they have left `hosts`, because they stay broken
        # The only voter began a handover, and its operator has not learnt the outcome.
        self.has_unknown_handover = False
        self._writes = 0
        self.open_writes = 0
        self.removals = 0  # of members, that are not acknowledged yet
        self.chunk_bytes = CHUNK_BYTES  # of the large values that clients send to members
        self._on_new_host: list[Callable[[Host], None]] = []
        self._seeds = seeds
        self._host_type = host_type
        self._world = World(self.schedule, self.network, self.trace, self.recorder)
        identities = seeds.random("identities")
        self.cluster = ClusterId(identities.randbytes(16))
        self.account = AccountId(identities.randbytes(16))
        for index in range(plan.nodes):
            self.hosts.append(self._make_host(index, f"n{index + 1}"))
        self._store_first_entries()

    def _make_host(self, index: int, name: str) -> Host:
        """Return a new node with an empty disk. `index` is its place in the plan's lists of clock
        offsets and drifts.
        """
        plan = self.plan
        own = self._seeds.child(f"node {name}")
        identity = Identity(
            self.cluster, self.account, NodeId(own.random("id").randbytes(16)), name
        )
        store = MemoryStore(identity, bootstrapped=name == "n1")
        store.history_bytes_max = plan.history_bytes_max
        url = f"ws://{name}:8789"
        member = Member(identity.node, 0, name, url, "")
        disk = Disk(self.schedule, own.random("disk"), store, plan.sync_ms)
        join = () if name == "n1" else ("ws://n1:8789",)
        host = self._host_type(
            self._world, member, disk, plan.settings, own.random("machine"), join
        )
        host.chunk_part_bytes = plan.chunk_part_bytes
        if index < len(plan.clock_offsets_ms):
            host.clock_offset_ms = plan.clock_offsets_ms[index]
        if index < len(plan.drifts_ppm):
            host.oscillator = Oscillator(plan.drifts_ppm[index])
        self.network.hosts[url] = host
        return host

    def _planned_settings(self) -> Put:
        voters = tuple(host.node for host in self.hosts[: self.plan.voters])
        settings = ClusterSettings(
            voters if self.plan.are_named else self.plan.voters,
            replace_after_s=self.plan.replace_after_s,
            keep_deleted_s=self.plan.hidden_s or KEEP_DELETED_S,
        )
        return Put(
            SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, system_rows.encode_settings(settings)
        )

    def _store_first_entries(self) -> None:
        """Store in the first node the system rows that `kvp2p init` writes."""
        first = self.hosts[0]
        puts: tuple[Put, ...] = (
            self._planned_settings(),
            Put(
                SYSTEM_NAMESPACE,
                system_rows.LEADER_KEY,
                system_rows.encode_leader(first.node, FIRST_TERM),
            ),
            Put(
                SYSTEM_NAMESPACE,
                system_rows.VOTERS_KEY,
                system_rows.encode_voters(
                    VoterId(host.node) for host in self.hosts[: self.plan.voters]
                ),
            ),
        )
        with first.disk.store.write() as txn:
            write_alone(txn, puts, EPOCH_MS - 1)
        self.recorder.ledger.start(first.disk.store)
        self.recorder.on_first_term(self.epoch_of(first), FIRST_TERM)

    # --- actions

    def start(self) -> None:
        """Start all nodes, except those that a fault starts later."""
        for host in self.hosts[: self.plan.nodes - self.plan.joining]:
            host.start()

    def run_for(self, seconds: float, is_over: Callable[[], bool] | None = None) -> bool:
        """Let `seconds` of virtual time pass, but stop as soon as `is_over()` returns true. Return
        whether `is_over()` has returned true.
        """
        return self.schedule.run_until(self.schedule.now_ns + int(seconds * SECOND), is_over)

    def wait(
        self, what: str, usual_s: float, condition: Callable[[], bool], every_s: float = 0.1
    ) -> bool:
        """Wait for a condition, and record it as slow if that takes longer than `usual_s`.

        Return False if the cluster is stuck. `what` must be the same in all runs.
        """
        self.note(f"wait until {what}")
        began_ns = self.schedule.now_ns
        took_s = 0.0
        while not (is_true := condition()) and took_s < stuck_after_s(usual_s):
            took_s = (self.schedule.now_ns - began_ns) / SECOND
            self.run_for(every_s)
        if took_s >= usual_s:
            self.recorder.slow("L", what, f"{took_s:.1f} s have passed; usual are {usual_s:.1f} s")
        return is_true

    def reach(self, what: str, usual_s: float, condition: Callable[[], bool]) -> None:
        """Wait for a condition, as `wait` does. Raises NotReached if the cluster is stuck."""
        if not self.wait(what, usual_s, condition):
            raise NotReached(f"after {stuck_after_s(usual_s):.0f} s it is not true that {what}")

    def for_each_host(self, attach: Callable[[Host], None]) -> None:
        """Call `attach` for each node, and later for each one that replaces a lost node."""
        self._on_new_host.append(attach)
        for host in self.hosts:
            attach(host)

    def commit(self, *operations: Operation) -> Outcome:
        """Write through the leader of a healthy cluster, and wait. Raises NotReached.

        An election can leave an attempt without an outcome. If the condition of the next one fails,
        that attempt was applied. The refusal is returned, and has the version of the key.
        """
        outcomes: list[Outcome | None] = []
        may_be_applied = False

        def is_applied() -> bool:
            nonlocal may_be_applied
            outcomes.clear()
            leader = self.running_leader() or self.alive()[0]
            self.write(leader, *operations, on_outcome=outcomes.append)
            self.run_for(10.0, lambda: bool(outcomes))
            outcome = outcomes[0] if outcomes else None
            if outcome is None or outcome.ending is Ending.UNKNOWN:
                may_be_applied = True
                return False
            is_repetition = may_be_applied and outcome.code == "precondition_failed"
            return outcome.ending is Ending.ACKED or is_repetition

        if not self.wait("the leader takes a write", COMMIT_S, is_applied, every_s=0.5):
            raise NotReached(f"a cluster without faults has not taken a write: {outcomes}")
        assert outcomes[0] is not None, "it is applied"
        return outcomes[0]

    def write(
        self,
        host: Host,
        *operations: Operation,
        session: int = 0,
        on_outcome: Callable[[Outcome | None], None] | None = None,
        deadline_ms: int = WRITE_DEADLINE_MS,
        gives_up_after: int | None = None,
        upload_ms_max: int = UPLOAD_MS_MAX,
    ) -> int:
        """Let a client send a write to `host`, whose process must be running. Return the number
        that the write has in the history.

        `on_outcome` gets the outcome, or None if the node's process ended first. The value of a Put
        with `is_chunked` is uploaded in chunks before the write. If `gives_up_after` is set, the
        client gives up after this many chunks and does not send the write.
        """
        self._writes += 1
        self.open_writes += 1
        number = self._writes
        self.readers.on_invoked(operations)
        has_chunks = any(map(is_chunked, operations))
        latest_ms = deadline_ms + (upload_ms_max if has_chunks else 0)
        self.recorder.on_invoked(number, session, host, operations, latest_ms)

        def ended(outcome: Outcome | None) -> None:
            self.open_writes -= 1
            self._on_ended(host, number, operations, outcome)
            if on_outcome is not None:
                on_outcome(outcome)

        def write(sent: tuple[Operation, ...], reply: Callable[[Outcome | None], None]) -> None:
            deadline_ns = host.now().mono_ns + deadline_ms * MS
            host.request(lambda request: Write(request, sent, deadline_ns), reply)

        if has_chunks:
            Upload(
                host,
                number,
                operations,
                write=write,
                on_outcome=ended,
                gives_up_after=gives_up_after,
                upload_ms_max=upload_ms_max,
                chunk_bytes=self.chunk_bytes,
            )
        else:
            write(operations, ended)
        return number

    def _on_ended(
        self, host: Host, number: int, operations: tuple[Operation, ...], outcome: Outcome | None
    ) -> None:
        versions: tuple[Version, ...] = ()
        is_stored = False
        if outcome is not None and outcome.ending is Ending.ACKED and outcome.version is not None:
            versions = operation_versions(outcome.version, operations)
            acked = [
                AckedOperation(version, operation.namespace, operation.key)
                for version, operation in zip(versions, operations, strict=True)
                if isinstance(operation, Put | Delete)
            ]
            with host.disk.store.read() as txn:
                is_stored = self.readers.on_acked(txn, acked, outcome.version)
        self.recorder.on_ended(number, host, outcome, versions, is_stored=is_stored)

    def read(self, host: Host, namespace: NamespaceId, key: bytes) -> Read:
        """Read a key as a gateway of `host` would. The read belongs to no session."""
        return self.readers.read(host, namespace, key)

    def force_leader(self, host: Host, on_outcome: Callable[[Outcome | None], None]) -> None:
        """Order a node to lead without the other voters. Its process must be running.

        The operator heeds the warning of `kvp2p leader force` about rows that would stay lost.
        """
        self.recorder.on_fork()
        would_lose_rows = host.disk.store.has_lost_rows and not self._can_fetch_rows(host)
        if Exemption.NO_FORCED_LEADER_WITH_LOST_ROWS.applies(would_lose_rows):
            on_outcome(refused("bad_request", "the store has lost rows"))
            return
        host.request(ForceLeader, on_outcome)

    def _can_fetch_rows(self, host: Host) -> bool:
        """Return whether a node has a good link to an intact member with all its data."""
        with host.disk.store.read() as txn:
            epoch, position = txn.epoch.id, max(txn.position, txn.uncovered)
        links = {pair for pair in self.network.links_up() if not self.network.is_disturbed(pair)}
        for peer in self.hosts:
            is_damaged = peer is self.recorder.damaged or peer.disk.store.is_damaged
            if pair_of(host.node, peer.node) in links and not is_damaged:
                with peer.disk.store.read() as txn:
                    is_whole = txn.bootstrapped and next(txn.pending_rows(), None) is None
                    if is_whole and txn.epoch.id == epoch and txn.position >= position:
                        return True
        return False

    def move_leader(
        self, leader: Host, successor: Host, on_outcome: Callable[[Outcome | None], None]
    ) -> None:
        """Order the leader to hand over to another node. Its process must be running."""

        def ended(outcome: Outcome | None) -> None:
            if is_only_voter and (outcome is None or outcome.ending is Ending.UNKNOWN):
                self.has_unknown_handover = True
            on_outcome(outcome)

        is_only_voter = self.is_only_voter(leader)
        leader.request(lambda request: MoveLeader(request, successor.node), ended)

    def rejoin(self, host: Host, peer: Host, on_outcome: Callable[[Outcome | None], None]) -> None:
        """Order a node to change to the epoch of a peer. Its process must be running."""
        self.note(f"{host.name} rejoins {peer.name}")
        host.request(lambda request: Rejoin(request, peer.node), on_outcome)

    def before_disk_loss(self, victim: Host) -> None:
        """Record a fork if any store names this node as the only voter."""
        if self.is_only_voter(victim):
            self.recorder.on_fork()

    def roll_back(self, victim: Host, copy: MemoryStore) -> None:
        """Replace a disk by an older copy that lacks the mark of a restore."""
        victim.disk.replace(copy)
        self.recorder.on_fork(is_unmarked=True)
        self.recorder.ledger.on_rolled_back(self.epoch_of(victim))

    def replace(self, lost: Host) -> Host:
        """Replace a lost node by a new one, which has an empty disk and another identity. Return
        the new node. The caller must start it.
        """
        assert not lost.is_alive, "only a stopped node can be replaced"
        index = self.hosts.index(lost)
        new = self._make_host(index, f"{lost.name}b")
        new.seeds = tuple(host.url for host in self.hosts if host is not lost)
        self.hosts[index] = new
        for attach in self._on_new_host:
            attach(new)
        self.note(f"{self.hosts[index].name} replaces {lost.name}")
        return self.hosts[index]

    def remove_member(self, lost: Host) -> None:
        """Remove a member, as an operator does. Try again until a node has acknowledged it."""
        row = Put(
            SYSTEM_NAMESPACE,
            system_rows.removed_key(lost.node),
            system_rows.encode_removed(lost.name, EPOCH_MS),
        )

        def on_outcome(outcome: Outcome | None) -> None:
            if outcome is None or outcome.ending is not Ending.ACKED:
                self.schedule.after(0.5 * SECOND, send)
            else:
                self.removals -= 1

        def send() -> None:
            # `kvp2p member remove` refuses a voter that is chosen by name, so name its successor.
            renamed = (self._planned_settings(),) if self.plan.are_named else ()
            if alive := self.alive():
                self.write(alive[-1], *renamed, row, on_outcome=on_outcome)
            else:
                on_outcome(None)

        self.removals += 1
        send()

    def crash(self, host: Host, share_kept: float = 0.0, notice_ms: float = 200.0) -> None:
        """Kill a node's process. See `Host.crash`."""
        host.crash(share_kept, notice_ms)

    def cut_off(self, group: list[Host], one_way: str = "") -> list[Direction]:
        """Cut a group of nodes off from all others. Return the directions, which `heal` needs to
        end the cut.

        If `one_way` is "out", only messages from the group to the others are held back. If it is
        "in", only messages from the others to the group are held back.
        """
        rest = [host for host in self.hosts if host not in group]
        out = [(inner.node, outer.node) for inner in group for outer in rest]
        back = [(outer, inner) for inner, outer in out]
        directions = {"": out + back, "out": out, "in": back}[one_way]
        self.network.cut(directions)
        suffix = {"": "", "out": ", outgoing only", "in": ", incoming only"}[one_way]
        self.note(f"cut off {' '.join(host.name for host in group)}{suffix}")
        return directions

    def heal(self, directions: list[Direction]) -> None:
        """End a cut. `directions` is what `cut_off` has returned."""
        self.network.heal(directions)
        self.note("heal a cut")

    def note(self, text: str) -> None:
        """Add a line about the whole cluster to the trace."""
        self.trace.add(self.schedule.now_ns, f"-- {text}")

    # --- clocks

    def estimated_clock_ms(self, host: Host) -> int:
        """Return the time of the leader's clock as the gateways of a node estimate it. They hide
        all values that have expired by this time.
        """
        if host.is_paused and host.machine is not None:
            # A paused process cannot send its gateways a new estimate, so they continue with the
            # last one.
            return host.machine.shared.clock.read(host.now())
        if host.machine is not None:
            host.machine.shared.now = host.now()
            # record the leader's clock again: a fault may have set it
            self.recorder.note_clock(host)
            return host.machine.shared.clock_ms()
        with host.disk.store.read() as txn:
            return host.now().wall_ms + txn.clock_offset_ms

    def latest_leader_clock_ms(self) -> int:
        """Return the greatest time that the clock of any present or former leader shows; 0 before
        the first leader.
        """
        return self.recorder.leader_clocks.latest_ms(self.schedule.now_ns)

    def least_leader_clock_ms(self, host: Host) -> int:
        """Return a lower bound of the leader's clock; 0 if `host` is down or has no estimate of
        that clock. Behind a thin line, C7 allows for the time that digests wait in its queue.
        """
        is_known = host.machine is not None and host.machine.shared.clock.is_known
        least_ms = self.recorder.leader_clocks.least_ms(self.schedule.now_ns) if is_known else 0
        if Exemption.EXPIRY_BEHIND_A_THIN_LINE.applies(host.node in self.network.lines):
            least_ms -= _QUEUE_MS_PER_PEER * (len(self.hosts) - 1)
        return max(0, least_ms)

    # --- questions about processes and stores

    def alive(self) -> list[Host]:
        """Return the hosts whose process runs."""
        return [host for host in self.hosts if host.is_alive]

    def leader(self) -> Host | None:
        """Return the node that leads, or else the last one that has led. It may be down."""
        last = self.recorder.last_leader
        return self.running_leader() or (last if last in self.hosts else None)

    def running_leader(self) -> Host | None:
        """Return the running node that leads at the greatest term, or None."""
        leaders = [
            (host.machine.shared.term, host.name, host)
            for host in self.hosts
            if host.machine is not None and host.machine.shared.leads
        ]
        return max(leaders)[-1] if leaders else None

    def epoch_of(self, host: Host) -> EpochId:
        """Return the epoch of a host's store."""
        with host.disk.store.read() as txn:
            return txn.epoch.id

    def has_one_epoch(self) -> bool:
        """Return whether all stores have the same epoch."""
        return len(set(map(self.epoch_of, self.hosts))) == 1

    def has_unnoticed_fork(self) -> bool:
        """Return whether two stores of one epoch have different logs, after `roll_back`."""
        ledger = self.recorder.ledger
        positions = []
        for host in self.hosts:
            with host.disk.store.read() as txn:
                if txn.bootstrapped and ledger.may_branch(txn.epoch.id):
                    positions.append((txn.epoch.id, txn.position))
        return any(
            epoch == next_epoch and not ledger.is_on_branch(position, next_position)
            for (epoch, position), (next_epoch, next_position) in pairwise(sorted(positions))
        )

    def voters_of(self, host: Host) -> tuple[VoterIds, ...]:
        """Return the sets of voters that a host's store, tail and process name."""
        key = (SYSTEM_NAMESPACE, system_rows.VOTERS_KEY)
        with host.disk.store.read() as txn:
            rows = [row for entry in txn.tail.entries for row in entry.rows if row[:2] == key]
            found = [voters_of(txn), *(voters_in(row) for _, _, row in rows)]
        found += [] if host.machine is None else [host.machine.shared.voters]
        return tuple(
            dict.fromkeys(voter_set for voters in found for voter_set in voters.sets if voter_set)
        )

    def is_only_voter(self, host: Host) -> bool:
        """Return whether any node names this one as the only voter."""
        sets = [voter_set for other in self.hosts for voter_set in self.voters_of(other)]
        return any({voter.node for voter in voter_set} == {host.node} for voter_set in sets)

    def are_equal(self, hosts: list[Host]) -> bool:
        """Return whether the stores of these hosts are bootstrapped and intact, and have the same
        epoch, position and state hash.
        """
        facts = []
        for host in hosts:
            if host.disk.store.is_damaged:
                return False
            with host.disk.store.read() as txn:
                hashes = sum(totals.state_hash for _, totals in txn.all_totals()) & STATE_HASH_MASK
                facts.append((txn.bootstrapped, txn.epoch.id, txn.position, hashes))
        return bool(facts) and facts[0][0] and all(fact == facts[0] for fact in facts)

    def has_all_chunks(self) -> bool:
        """Return whether every store has all chunks that its rows name, and no chunks of unfinished
        uploads.
        """
        for host in self.hosts:
            with host.disk.store.read() as txn:
                if not has_all_chunks(txn):
                    return False
        return True

    def is_purged(self) -> bool:
        """Return whether a Purge would find nothing to remove in any store."""
        for host in self.hosts:
            clock_s = self.estimated_clock_ms(host) // 1_000
            with host.disk.store.read() as txn:
                expiring = next(txn.expiring(), None)
                has_expired = (
                    expiring is not None and int.from_bytes(expiring[0][:8], "big") <= clock_s
                )
                if txn.tombstones or has_expired:
                    return False
                rows = sum(1 for _ in txn.all_rows())
                if rows != sum(totals.live for _, totals in txn.all_totals()):
                    return False
        return True

    def final_records(self, reunited_ns: int | None, *, is_purged: bool = False) -> list[Record]:
        """Return the state of every store and, after a fork, the positions that were abandoned.

        `reunited_ns` is the time since which all nodes have had one log, or None if they have not.
        """
        ledger = self.recorder.ledger
        records = list[Record](self.store_states(is_purged=is_purged))
        if ledger.may_fork and reunited_ns is not None:
            with (self.leader() or self.hosts[0]).disk.store.read() as txn:
                records += ledger.abandoned(
                    txn.position, [other.disk.store for other in self.hosts]
                )
            records.append(Reunited(reunited_ns, ledger.is_exact))
        return records

    def store_states(self, *, is_purged: bool = False) -> list[StoreState]:
        """Return the state of every store."""
        leader = self.leader()
        states = []
        for host in self.hosts:
            clock_ms = self.estimated_clock_ms(host)
            with host.disk.store.read() as txn:
                state = state_of(txn, host.name, clock_ms)
            states.append(replace(state, leads=host is leader, is_purged=is_purged))
        return states
