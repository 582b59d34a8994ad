"""A `Cluster` of one member with two namespaces, whose edges use a token without admin rights."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kvp2p import Client
from kvp2p.client import KeyPut, Queued
from kvp2p.server.offline.data_directory import create_edge, create_member
from kvp2p.testing.ports import choose_ports
from kvp2p.testing.state_file import ClusterState, KnownProcess, write_state
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.cluster.own_code import perform
from tests.node_logs import folder_for_nodes
from tests.system.cluster.rig import assert_clean_stops, free_ports, kvp2p_at
from tests.waiting import wait_until

DAY_MS = 86_400_000


class EdgeCluster(Cluster):
    """`member` has the namespaces `menu` and `secrets`. Edges hold those that match `menu*`.

    `limited_token` may read and write all namespaces, but is no admin token. The settings of the
    cluster do not apply to edges.
    """

    def start(self, *, owner: int | None = None) -> None:
        super().start(owner=owner)
        self.member = self.node("n1")
        self.admin = self.client(self.member)
        self.menu = self.admin.create_namespace("menu").id
        self.secrets = self.admin.create_namespace("secrets").id
        self.limited_token = self.member.new_token("read", "write")

    def join_edge(
        self,
        name: str,
        settings: Mapping[str, object] | None = None,
        *,
        is_writable: bool = False,
        site: str | None = None,
        via: str | None = None,
        admin: Client | None = None,
        checkout: Path | None = None,
        clock_offset_ms: int = 0,
    ) -> Node:
        """Join and start an edge, and wait until it is ready. `admin` names another cluster.

        A new site gets the rights. Without `site`, it has the name of the edge. With `checkout`,
        the edge runs that code, and joins without a relay.
        """
        admin, site = admin or self.admin, site or name
        if all(known.name != site for known in admin.sites()):
            rights: dict[str, Any] = {"write" if is_writable else "read": ["menu*"]}
            admin.set_site(site, **rights)
        join_token = admin.admin("POST", "/join-tokens", {"site": site})["join_token"]
        directory, settings = self.directory / name, {**free_ports(), **(settings or {})}
        if checkout is None:
            create_edge(directory, name, join_token, settings, via=via)
        else:
            set_checkout(directory, checkout)
            perform(checkout, directory, "join", join_token=join_token, settings=settings)
        edge = self.adopt(name, is_edge=True).with_token(self.limited_token)
        if clock_offset_ms:
            self.control.set_clock_offset(name, clock_offset_ms)
        edge.start()
        return edge

    def join_member(self, name: str, through: Node) -> Node:
        """Unlike `add_member`, join with the address and the token of `through`."""
        join_token = through.administer("POST", "join-tokens")["join_token"]
        directory = self.directory / f"{through.name}-{name}"
        create_member(directory, name, join_token, {**free_ports(), "gateways": 1})
        member = self.adopt(directory.name).with_token(through.token)
        member.start()
        return member

    def restore_copy(self, name: str, mesh_port: int) -> Node:
        """Return a node that is restored from an archive of the present data. It does not run."""
        url = (self.directory / f"{name}-bucket").as_uri()
        key = ("--key", f"file:{self.directory}/key")
        ports = ("--data-port", *choose_ports(1), "--mesh-port", mesh_port)
        kvp2p_at(self.member, "archive", "start", url, *key)
        kvp2p_at(self.member, "archive", "stop", "--yes")
        kvp2p_at(self.member, "restore", url, self.directory / name, *key, *ports)
        return self.adopt(name)


@contextmanager
def edge_cluster(settings: Mapping[str, object] | None = None) -> Iterator[EdgeCluster]:
    """Run an `EdgeCluster`, and check that its nodes stop cleanly."""
    with folder_for_nodes() as folder:
        with EdgeCluster(1, directory=folder, settings=settings) as cluster:
            yield cluster
        assert_clean_stops(cluster, cluster.nodes)


@contextmanager
def empty_cluster(folder: Path, token: str) -> Iterator[Cluster]:
    """Yield a cluster that can `adopt` the data directories in a folder, such as restored ones."""
    owner = KnownProcess.of(os.getpid())
    write_state(folder, ClusterState(token=token, has_faults=False, owner=owner))
    cluster = Cluster(directory=folder)
    try:
        yield cluster
    finally:
        cluster.stop()
    assert_clean_stops(cluster, cluster.nodes)


def rejected_write(edge: Node, key: str, value: bytes = b"1") -> str:
    """Queue a put to `menu` that needs a missing key. Return its id when it is rejected."""
    with edge.client() as client:
        queued = client.queue("menu", [KeyPut(key, value, if_exists=True)])
        assert isinstance(queued, Queued)
        wait_until(lambda: client.queued_write(queued.id).state == "rejected")
    return queued.id
