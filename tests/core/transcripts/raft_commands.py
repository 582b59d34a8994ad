"""The commands of the transcripts in `raft/`, and how they print events and effects.

Each public method of `RaftCommands` is a command. A node has a name of one letter, so "ab" means
two nodes. A message arrives, and a timer fires, only when a command says so.
"""

from collections import deque
from itertools import permutations

from kvp2p.core.data import messages
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Message
from kvp2p.core.ids import VERSION_ZERO, NodeId, Version, version_term
from kvp2p.core.member import events
from kvp2p.core.member.shared_state import Timer
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, NodeStateBatch
from kvp2p.core.state.store_port import TermVote
from tests.core import harness
from tests.core.harness import MS, STEPS_MAX, Cluster, Node, node_id

_GOSSIP = (messages.Digest, messages.Roster, messages.PullEnd)  # printed only if it has an effect


def _name(node: NodeId) -> str:
    return chr(node[0])


class _Words:
    """Describes positions and messages. The position `2.3` is the third entry, from the term 2."""

    def __init__(self) -> None:
        self.indexes = {VERSION_ZERO: 0}
        self._rounds: dict[int, int] = {}

    def position(self, position: Version) -> str:
        return f"{version_term(position)}.{self.indexes[position]}"

    def entries(self, *entries: LogEntry) -> str:
        for entry in entries:
            self.indexes.setdefault(entry.position, self.indexes[entry.after] + 1)
        return "[" + " ".join(self.position(entry.position) for entry in entries) + "]"

    def message(self, message: Message) -> str:
        words = [type(message).__name__]
        match message:
            case messages.Append(entry=entry):
                words.append("[]" if entry.after == entry.position else self.entries(entry))
                words.append(f"after={self.position(entry.after)}")
            case LogEntry():
                words.append(self.entries(message))
            case messages.Ack():
                words.append(self.position(message.position) + " gap" * message.has_gap)
            case messages.Heartbeat(is_healthy=False):
                words.append("unhealthy")
            case messages.RequestVote(is_pre_vote=True) | messages.Vote(is_pre_vote=True):
                words.append("pre-vote")
        for field in ("term", "last", "commit", "round"):
            value = getattr(message, field, None)
            if isinstance(value, bytes):
                words.append(f"{field}={self.position(Version(value))}")
            elif value is not None and field == "round":
                words.append(f"round={self._rounds.setdefault(value, len(self._rounds) + 1)}")
            elif value is not None:
                words.append(f"{field}={value}")
        return " ".join(words)


class _PrintingNode(Node):
    """A node that prints its effects, its syncs, and each change of its role or its voters."""

    output: list[str]
    words: _Words
    _printed: tuple[str, ...] = ()

    def _print(self, text: str) -> None:
        self.output.append(f"  {text}")

    def _print_changes(self) -> None:
        facts = (f"is {self.role} in term {self.term}", f"has voters {' and '.join(self.voters)}")
        for fact in facts:
            if fact not in self._printed:
                self._print(fact)
        self._printed = facts

    def handle(self, event: events.Event) -> None:
        super().handle(event)
        self._print_changes()

    def _perform(self, effect: events.Effect) -> None:
        self._print_changes()
        if isinstance(effect, events.Send) and not isinstance(effect.message, _GOSSIP):
            sends = f"sends {self.words.message(effect.message)} to"
            if self.output and sends in self.output[-1]:
                self.output[-1] += f", {_name(effect.peer)}"
            else:
                self._print(f"{sends} {_name(effect.peer)}")
        elif isinstance(effect, events.Reply):
            outcome = effect.outcome
            at = f" at {self.words.position(outcome.version)}" if outcome.version else ""
            self._print(f"answers the client: {outcome.ending.name.lower()}{at}")
        super()._perform(effect)

    def finish(self) -> None:
        match self.disk[0].batch:
            case AppendBatch(entries=entries):
                self._print(f"syncs {self.words.entries(*entries)} to its tail")
            case ApplyBatch(entries=entries):
                self._print(f"applies {self.words.entries(*entries)}")
            case NodeStateBatch(term_vote=TermVote(term, vote)) if vote is not None:
                self._print(f"syncs its vote for {_name(vote)} in term {term}")
        super().finish()

    def fire(self, timer: Timer) -> None:
        """Let time pass until a timer is due, and fire only this one."""
        token = self.machine.shared._armed[timer, None]
        self.cluster.mono_ns = max(self.cluster.mono_ns, self.timers.pop(token))
        self.handle(events.TimerFired(token))


class RaftCommands:
    """Real member machines, with stores in memory."""

    def __init__(self, output: list[str]) -> None:
        self._output = output
        self._cluster = Cluster()
        self._words = _Words()
        self._nodes: dict[str, _PrintingNode] = {}

    def _at(self, name: str, event: str) -> _PrintingNode:
        self._output.append(f"{name}: {event}")
        return self._nodes[name]

    def start(self, voters: str, non_voters: str = "") -> None:
        """Start linked nodes without a leader. Each has the entry 1.1, which names the voters."""
        names = voters + non_voters
        for name in names:
            store = harness.new_store(name)
            harness.write(store, *harness.fix_voters(voters))
            with store.write() as txn:
                txn.set_members(tuple(map(harness.member, names)))
                txn.set_term_vote(TermVote(1, None))
                self._words.indexes[txn.position] = 1
            node = _PrintingNode(self._cluster, name, store, harness.SETTINGS)
            node.output, node.words = self._output, self._words
            self._nodes[name] = self._cluster.nodes[node.id] = node
            node.start()
        self.network(names)
        self.deliver()
        self._output.clear()

    def elect(self, name: str) -> None:
        """Run a whole election, and print only its result."""
        self.timeout(name)
        self.deliver()
        self._output.clear()
        self.state()

    def state(self) -> None:
        """Print what each node has on its disk, and which value of the key its readers see."""
        for name, node in self._nodes.items():
            with node.store.read() as txn:
                tail = self._words.entries(*txn.tail.entries)
                log = f"applied={self._words.position(txn.position)} tail={tail}"
            value = harness.value_at(node.store, b"key")
            shown = f" value={value.decode()}" if value else ""
            self._output.append(f"{name}: {node.role:8} term={node.term} {log}{shown}")

    # --- clients

    def put(self, name: str, value: str) -> None:
        """Write the one key that the transcripts use."""
        self._at(name, "a client writes").write(harness.put(b"key", value.encode()))

    def read(self, name: str) -> None:
        """Begin a linearizable read."""
        self._at(name, "a client reads").write()

    def voters(self, name: str, wanted: str) -> None:
        """Write the setting that names the voters, as `kvp2p leader voters` does."""
        setting, _ = harness.fix_voters(wanted)
        self._at(name, "an operator names the voters").write(setting)

    def handover(self, name: str, successor: str) -> None:
        """Ask a leader to hand over."""
        self._at(name, "an operator moves the leadership").move_leader(successor)

    # --- time and disks

    def wait(self, duration_ms: str) -> None:
        """Let time pass. No timer fires."""
        self._cluster.mono_ns += int(duration_ms) * MS

    def timeout(self, name: str) -> None:
        """Let time pass until the election timeout of a node is over."""
        node = self._at(name, "election timeout")
        sent = len(node.sent)
        for _ in range(STEPS_MAX):  # the timer may fire early, and is then set again
            node.fire(Timer.ELECTION)
            if len(node.sent) > sent:
                return

    def heartbeat(self, name: str) -> None:
        """Let time pass until the next heartbeat of a leader."""
        self._at(name, "heartbeat timer").fire(Timer.HEARTBEAT)

    def stall_disk(self, name: str) -> None:
        """Sync nothing until `resume_disk`. Otherwise a disk syncs at once."""
        self._nodes[name].hold_disk()

    def resume_disk(self, name: str) -> None:
        """Sync all that has waited."""
        self._at(name, "the disk resumes").release_disk()

    # --- the network

    def network(self, *groups: str) -> None:
        """Link the nodes within each group. Close all other links, and lose their messages."""
        cluster, before = self._cluster, self._cluster.links
        pairs = (permutations(map(node_id, group), 2) for group in groups)
        cluster.links = {link: True for links in pairs for link in links}
        cluster.messages = deque(sent for sent in cluster.messages if sent[:2] in cluster.links)
        for here, there in sorted(before.keys() ^ cluster.links.keys()):
            event = events.PeerDown(there) if (here, there) in before else events.PeerUp(there)
            self._handle_unimportant(_name(here), f"{type(event).__name__} {_name(there)}", event)

    def deliver(self, names: str = "") -> None:
        """Deliver the messages for these nodes, or for all, until none is left."""
        for _ in range(STEPS_MAX):
            if self._deliver_next(names or "".join(self._nodes)) is None:
                return
        raise AssertionError("the nodes go on sending messages")

    def step(self, names: str) -> None:
        """Deliver one message of Raft to each of these nodes in turn."""
        for name in names:
            while isinstance(self._deliver_next(name), _GOSSIP):
                pass

    def drop(self, names: str) -> None:
        """Lose the messages that are on their way to these nodes."""
        cluster = self._cluster
        cluster.messages = deque(sent for sent in cluster.messages if _name(sent[1]) not in names)

    def _deliver_next(self, names: str) -> Message | None:
        for index, (sender, receiver, message) in enumerate(self._cluster.messages):
            if _name(receiver) in names:
                del self._cluster.messages[index]
                text = f"{type(message).__name__} from {_name(sender)}"
                event = events.Received(sender, message)
                if isinstance(message, _GOSSIP):
                    self._handle_unimportant(_name(receiver), text, event)
                else:
                    self._at(_name(receiver), text).handle(event)
                return message
        return None

    def _handle_unimportant(self, name: str, text: str, event: events.Event) -> None:
        """Handle an event, and print it only if it has an effect that is printed."""
        lines = len(self._output)
        self._at(name, text).handle(event)
        if len(self._output) == lines + 1:
            self._output.pop()
