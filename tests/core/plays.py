"""Scenes that the tests of elections, commits and epochs share."""

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Append, ChunkPart, Vote
from kvp2p.core.data.operations import Ending, Operation, Outcome, Put
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import SETTINGS_KEY, ClusterSettings, encode_settings
from kvp2p.core.ids import FIRST_DISK, VERSION_ZERO, Version
from kvp2p.core.member.events import Received
from tests.core.harness import (
    SPACE,
    Cluster,
    Node,
    digest_of,
    fix_voters,
    new_store,
    put,
    shown_value,
    write,
)


def started(voters: str = "abc", others: str = "") -> tuple[Cluster, list[Node]]:
    """Start a cluster with the namespace SPACE. Its first node leads."""
    cluster = Cluster()
    nodes = cluster.add_voters(voters, others)
    nodes[0].make_space()
    cluster.pass_ms(300)
    return cluster, nodes


def played_voter(voters: str = "abc") -> Node:
    """Start the voter b. The test plays the other voters, which are connected."""
    store = new_store("b")
    write(store, *fix_voters(voters))
    b = Cluster().add("b", store=store, knows=voters.replace("b", ""))
    for name in voters.replace("b", ""):
        b.connect_peer(name, digest_of(b.position))
    return b


def win(node: Node, voter: str = "a") -> None:
    """Play a voter that elects a node. It does not ack the first entry of the term."""
    while node.role != "pre_candidate":
        node.cluster.pass_ms(50)
    node.receive(voter, Vote(node.term + 1, FIRST_DISK, is_pre_vote=True))
    node.receive(voter, Vote(node.term, FIRST_DISK, is_pre_vote=False))
    assert node.machine.shared.leads


def played_leader(voters: str = "abc") -> Node:
    """Start the leader b. The test plays the other voters, which have acked everything."""
    b = played_voter(voters)
    win(b)
    for name in voters.replace("b", ""):
        b.ack(name)
    return b


def append(entry: LogEntry, term: int = 2, commit: Version = VERSION_ZERO) -> Append:
    return Append(term, 1, commit, entry)


def tail_of(node: Node) -> list[Version]:
    """Return the positions of the entries in a node's durable tail."""
    with node.store.read() as txn:
        return [entry.position for entry in txn.tail.entries]


def journal_of(node: Node) -> list[bytes]:
    """Return the keys in a node's journal."""
    with node.store.read() as txn:
        return [key for _, key, _ in txn.journal_rows()]


def deliver_one(cluster: Cluster) -> None:
    sender, receiver, message = cluster.messages.popleft()
    cluster.nodes[receiver].handle(Received(sender, message))


def outcome_of(node: Node, *operations: Operation) -> Outcome:
    """Write, deliver all messages, and return the outcome. Without operations, it is a read."""
    request = node.write(*operations)
    node.cluster.settle()
    return node.replies[request]


def ending_of(node: Node, request: int) -> Ending | None:
    return node.replies[request].ending if request in node.replies else None


def configure(leader: Node, settings: ClusterSettings) -> None:
    leader.commit(put(SETTINGS_KEY, encode_settings(settings)))


def stored(key: bytes, value: bytes = b"value") -> Put:
    """Return a write of a value in SPACE."""
    return Put(SPACE, key, value)


def version_at(node: Node, key: bytes) -> Version:
    with node.store.read() as txn:
        return row_version(txn.row(SPACE, key) or b"")


def shown(cluster: Cluster, key: bytes) -> set[bytes | None]:
    """Return the values that the running nodes show for a key of SPACE."""
    return {shown_value(node.store, key) for node in cluster.nodes.values()}


def mend(cluster: Cluster, duration_ms: int = 6_000) -> None:
    """Let time pass, and dial all missing links again and again, as nodes do."""
    for _ in range(duration_ms // 200):
        cluster.heal()
        cluster.pass_ms(200)


def fill_disk(node: Node) -> None:
    """Leave only the reserve of a disk, and let the node notice it."""
    node.is_disk_full = True
    node.stage(1, b"a chunk that does not fit")
    node.cluster.settle()


def write_without_chunks_at(leader: Node, *nodes: Node) -> None:
    """Commit a large value. These nodes get its row, and no chunk is delivered from then on."""
    cluster = leader.cluster
    for node in nodes:
        node.pause()
    request = leader.write_large(b"large", bytes(range(250)))
    cluster.settle()
    assert ending_of(leader, request) is Ending.ACKED
    cluster.lost = (ChunkPart,)
    for node in nodes:
        node.go_on()
    cluster.pass_ms(2_000)
    assert all(node.machine.shared.pending.since for node in nodes)
