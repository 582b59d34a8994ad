"""A till, which is an edge with an outbox, and the steps of its life."""

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.operations import Delete, Outcome, Put
from kvp2p.core.data.outbox import OutboxEntry, WriteId
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges.events import DropWrite, QueueWrite
from kvp2p.core.edges.outbox.store import FAILED, WAITING, find_entry, find_run
from kvp2p.core.ids import EpochId
from tests.core.edges.outbox.leader_of_till import SALE
from tests.core.edges.world import ACCOUNT, MENU, EdgeNode, World
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import SECOND

LARGE = Put(MENU, b"large", bytes(150_000), is_atomic=True)
NEXT = EpochId(b"next")


def new_till(world: World) -> EdgeNode:
    world.set_site("till", Rights(read=("secrets",), queue=("menu",)))
    till = world.add_edge("till")
    world.run(3)
    return till


def begin(
    edge: EdgeNode, write: Put | Delete = SALE, replaces: WriteId | None = None, seconds: int = 5
) -> int:
    request = next(edge.world.numbers)
    deadline_ns = edge.world.schedule.now_ns + seconds * SECOND
    edge.handle(QueueWrite(request, OutboxEntry((write,), ACCOUNT, "ab"), deadline_ns, replaces))
    return request


def queue(edge: EdgeNode, write: Put | Delete = SALE, replaces: WriteId | None = None) -> WriteId:
    outcome = edge.outcome(begin(edge, write, replaces))
    assert not outcome.code, outcome
    return WriteId(bytes.fromhex(outcome.message))


def drop(edge: EdgeNode, write: WriteId) -> Outcome:
    request = next(edge.world.numbers)
    edge.handle(DropWrite(request, write))
    return edge.outcome(request)


def state(edge: EdgeNode, write: WriteId) -> str | None:
    with edge.store.read() as txn:
        entry = find_entry(txn, WAITING, write) or find_entry(txn, FAILED, write)
        if entry is not None:
            return entry.code or "waiting"
        return "applied" if find_run(txn, write) else None


def drain(edge: EdgeNode) -> bytes | None:
    """Heal the network, and return the counter when no write waits."""
    edge.world.cuts.clear()
    edge.world.run_until(lambda: not edge.machine.outbox.stored.waiting, 90)
    edge.world.run(5)
    return edge.value(b"sold")


def restart(edge: EdgeNode) -> None:
    edge.stop()
    edge.start()


def restore(world: World, backup: MemoryStore) -> None:
    world.store = world.member.store = backup
    with backup.write() as txn:
        txn.set_epoch(Epoch(NEXT, (txn.position,)))
    world.put(b"first of the epoch")
