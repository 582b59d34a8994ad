"""Reads in a simulated cluster, and the alarms that they raise."""

from kvp2p.core.data.operations import DeleteNamespace, refused
from kvp2p.core.ids import Version
from kvp2p.core.member.events import Await, Event, Reply
from tests.simulator.history import Alarm, LinearizableRead, Listing, Read
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster
from tests.simulator.world.host import Host

KEYS = tuple(b"key %d" % number for number in range(7))


def listings(sim: SimulatedCluster) -> list[Listing]:
    return [record for record in sim.cluster.history if isinstance(record, Listing)]


def newest(sim: SimulatedCluster, host: Host) -> Version:
    """Return the newest version that a node has."""
    with host.disk.store.read() as txn:
        return txn.position


def test_listing_has_all_keys_that_existed_throughout() -> None:
    sim = SimulatedCluster()
    for key in KEYS:
        sim.put(sim.node(1), key, b"there")
    sim.run(1)
    sim.cluster.readers.list_keys(
        sim.node(2), NAMESPACE, b"key", 2, session=1, pause_ms=lambda: 200
    )
    sim.delete(sim.node(1), KEYS[2])  # the first page ended before this key
    sim.put(sim.node(1), b"key 00", b"behind the listing")
    sim.run(5)
    (listing,) = listings(sim)
    assert [bytes.fromhex(key) for key in listing.keys] == [*KEYS[:2], *KEYS[3:]]
    assert listing.is_whole
    assert listing.at_ns > listing.began_ns
    sim.assert_recovered()


def test_listing_ends_when_its_namespace_is_deleted() -> None:
    sim = SimulatedCluster()
    host = sim.node(2)
    for key in KEYS:
        sim.put(sim.node(1), key, b"there")
    sim.run(1)
    sim.cluster.readers.list_keys(host, NAMESPACE, b"", 2, session=1, pause_ms=lambda: 5_000)
    sim.write(sim.node(1), DeleteNamespace(NAMESPACE))
    sim.run(10)
    assert [(len(listing.keys), listing.is_whole) for listing in listings(sim)] == [(2, False)]
    sim.cluster.readers.list_keys(host, NAMESPACE, b"", 2, session=1, pause_ms=lambda: 5_000)
    assert len(listings(sim)) == 2
    assert listings(sim)[1].keys == ()


class SleepyHost(Host):
    """A node that never wakes a waiting reader, so every wait times out."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Await):
            late = refused("not_caught_up", "asleep")
            after_ns = event.deadline_ns - self.now().mono_ns
            self.world.schedule.after(after_ns, lambda: self.perform(Reply(event.request, late)))
        else:
            super().deliver(event)


def test_reader_that_is_not_woken_raises_an_alarm() -> None:
    sim = SimulatedCluster(host_type=SleepyHost)
    sim.put(sim.node(1), KEYS[0], b"there")
    sim.cluster.readers.wait(sim.node(1), newest(sim, sim.node(1)), 2_000)
    sim.run(3)
    assert [
        "in vain" in record.text for record in sim.cluster.history if isinstance(record, Alarm)
    ] == [True]


def test_reader_sees_the_version_that_it_waited_for() -> None:
    sim = SimulatedCluster(delay_ms=50)
    host = sim.node(3)
    sim.put(sim.node(1), KEYS[0], b"there")
    version = newest(sim, sim.node(1))
    assert not sim.shows(host, KEYS[0])
    sim.cluster.readers.wait(
        host,
        version,
        2_000,
        lambda: sim.cluster.readers.read(host, NAMESPACE, KEYS[0], 1, version.hex()),
    )
    sim.run(1)
    seen = [
        record for record in sim.cluster.history if isinstance(record, Read) and record.at_least
    ]
    assert [record.version for record in seen] == [version.hex()]
    sim.assert_recovered()


def test_linearizable_reads_see_a_write_that_a_local_read_misses() -> None:
    sim = SimulatedCluster(delay_ms=50)
    host = sim.node(3)
    sim.put(sim.node(1), KEYS[0], b"there")
    assert not sim.shows(host, KEYS[0])
    sim.cluster.readers.get_linearizably(host, NAMESPACE, KEYS[0])
    sim.cluster.readers.list_linearizably(host, NAMESPACE, b"key", 5)
    sim.run(1)
    reads = [record for record in sim.cluster.history if isinstance(record, LinearizableRead)]
    assert [[found.key for found in read.found] for read in reads] == [[KEYS[0].hex()]] * 2
    sim.assert_recovered()


def test_reader_waits_in_vain_for_a_version_of_another_branch() -> None:
    sim = SimulatedCluster()
    old, new = sim.node(1), sim.node(2)
    sim.cluster.cut_off([old])
    sim.put(old, KEYS[0], b"only here")
    sim.run(8)
    sim.force_leader(new)
    assert newest(sim, new) > newest(sim, old)
    woken: list[bool] = []
    sim.cluster.readers.wait(new, newest(sim, old), 2_000, lambda: woken.append(True))
    sim.run(3)
    assert not woken
