"""A simulated cluster with a publisher at each member, and with edges.

Decides: what an edge has after it has joined, and how an administrator writes system rows.
Keeps true: a publisher learns at once that the store of its member has changed.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from kvp2p.core.data.edges import (
    SIGNING_KEY,
    Address,
    EdgeRow,
    Enrolment,
    SigningRow,
    decode_row_value,
    edge_put,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.edges.signatures import next_signing_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.state.batches import AppendBatch, Batch
from kvp2p.core.state.store_port import Identity
from tests.simulator.features.edges.hosts import CLUSTER_KEY, EdgeHost, PublisherHost, Surroundings
from tests.simulator.features.edges.network import EdgeNetwork, Place
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import MS

MAP_MS: Final = 60.0  # the length of a side of the map: a continent
_FOLLOW_MS: Final = 500


class Mesh:
    """The publishers and edges of a cluster. `on_applied` sees each batch of a member."""

    def __init__(
        self,
        cluster: Cluster,
        seeds: Seeds,
        edge_type: type[EdgeHost] = EdgeHost,
        publisher_type: type[PublisherHost] = PublisherHost,
    ) -> None:
        self.cluster = cluster
        self.seeds = seeds
        self.network = EdgeNetwork(cluster.schedule, seeds.random("network"))
        self.around = Surroundings(cluster, self.network)
        self.edges: list[EdgeHost] = []
        self.publishers: dict[Host, PublisherHost] = {}
        self.on_applied: Callable[[Host, Batch], None] = lambda _host, _batch: None
        self.signing = next_signing_row(cluster.cluster, CLUSTER_KEY, bytes(32), None)
        self._edge_type = edge_type
        self._publisher_type = publisher_type
        cluster.for_each_host(self._attach)
        self._follow_members()

    def place_of(self, name: str) -> Place:
        """Return where a member or a LAN is."""
        random = self.seeds.random(f"place of {name}")
        return MAP_MS * random.random(), MAP_MS * random.random()

    def _follow_members(self) -> None:
        self.network.member_urls = [host.url for host in self.cluster.hosts]
        for publisher in self.publishers.values():
            publisher.follow_member()
        self.cluster.schedule.after(_FOLLOW_MS * MS, self._follow_members)

    def _attach(self, host: Host) -> None:
        place = self.place_of(host.name)
        random = self.seeds.random(f"publisher {host.name}")
        publisher = self.publishers[host] = self._publisher_type(self.around, host, place, random)

        def on_applied(batch: Batch) -> None:
            self.on_applied(host, batch)
            if publisher.ends and not isinstance(batch, AppendBatch):
                self.cluster.schedule.after(0, publisher.follow_member)

        host.after_each_batch(on_applied)

    # --- what an administrator does

    def create_signing_key(self) -> None:
        """Write the first signing key."""
        self.cluster.commit(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(self.signing)))

    def system_row(self, key: bytes) -> bytes | None:
        """Return a system row of the leader."""
        with (self.cluster.leader() or self.cluster.hosts[0]).disk.store.read() as txn:
            return txn.row(SYSTEM_NAMESPACE, key)

    def signing_row(self) -> SigningRow | None:
        """Return the signing key that the leader has."""
        return decode_row_value(self.system_row(SIGNING_KEY), SigningRow)

    def join(self, name: str, site: str) -> Put:
        """Add an edge that has joined, but not started. Return the write that admits it."""
        edge = self.add_host(name, site, self.seeds.random(f"edge {name}"))
        return edge_put(name, EdgeRow(edge.public_key, site, edge.url), None)

    def add_host(self, name: str, lan: str, random: Random) -> EdgeHost:
        """Add a machine with a new key and an empty store."""
        secret = random.randbytes(32)
        store = self.new_store(name)
        edge = self._edge_type(self.around, name, lan, self.place_of(lan), store, secret, random)
        self.edges.append(edge)
        return edge

    def new_store(self, name: str) -> MemoryStore:
        """Return the store that an edge has after its join."""
        cluster = self.cluster
        node = NodeId(self.seeds.random(f"id of {name}").randbytes(16))
        store = MemoryStore(
            Identity(cluster.cluster, cluster.account, node, name), bootstrapped=False
        )
        members = tuple(Address(host.name, host.url) for host in cluster.hosts)
        with store.write() as txn:
            txn.set_enrolment(Enrolment(self.signing.keys[-1], members))
        return store
