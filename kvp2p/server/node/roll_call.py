"""Keeps a member from migrating its store while its cluster still runs an earlier release.

A member whose store is older than the release before cannot take part in a rolling upgrade: it has
no cluster version in common with its peers, and its old release cannot open a migrated store. But
the same store must migrate if all members were stopped, and start with this release. The store
looks the same in both cases. So the member first takes a roll call: it opens links to the other
members, and sends no message on them.

* If a member refuses the link because of its version, this node ends. The store is unchanged.
* If a majority of the voters opens a link, and no member refuses, the store may migrate. That
  majority can lead. A member that is away migrates when it starts with this release.
* If a member sends messages, it is past its own roll call, so the store may migrate too. The
  voters in this store may have been replaced since.
* Until then this node waits, because a silent member may run the old release behind a partition.
  The gateways serve reads meanwhile.
"""

from collections.abc import Sequence
from typing import Final

import structlog
import trio

from kvp2p.core.data.messages import Message
from kvp2p.core.errors import StoreVersionError
from kvp2p.core.ids import NodeId
from kvp2p.core.state.system_state import removed_members_of, voters_of
from kvp2p.net.clocks import WallClock
from kvp2p.net.members.link import Link
from kvp2p.net.members.mesh import Mesh
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.child_process import ChildProcess
from kvp2p.runtime.config import NodeConfig
from kvp2p.runtime.own_address import listen_address
from kvp2p.server.node.certificates import Certificates
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.upgrade import format_of
from kvp2p.version import CLUSTER_VERSIONS, __version__

_POLL_SECONDS: Final = 0.1  # guess
_REMINDER_SECONDS: Final = 10.0  # guess
_WAYS_ON: Final = (
    f"For a rolling upgrade, first bring all members to cluster version {CLUSTER_VERSIONS.oldest},"
    " one minor release at a time, each with `kvp2p cluster finalize`. Or stop all members, and"
    f" then start them with kvp2p {__version__}"
)

log = structlog.get_logger("kvp2p.node")


class MemberRollCall:
    """The roll call of one member. It implements `MeshHost`."""

    def __init__(self, store: LmdbStore, config: NodeConfig, audit: AuditLog) -> None:
        self._config = config
        self._version = format_of(store).version
        with store.read() as txn:
            identity = txn.identity
            self._voters = voters_of(txn)
            left_out = removed_members_of(txn) | {identity.node}
            self._others = {row.node: row for row in txn.members if row.node not in left_out}
        self._present = {identity.node}
        self._is_cluster_running = False
        certificates = Certificates(
            store, identity, config, WallClock(config.clock_offset_ms), audit
        )
        self._mesh = Mesh(
            cluster=identity.cluster,
            node=identity.node,
            key=certificates.credentials.cluster_key,
            host=self,
            data_url=config.data_url,
            security=certificates,
            settings=config.mesh,
        )

    async def run(self, process: ChildProcess) -> None:
        """Return when the store may migrate. Raises StoreVersionError, also after SIGTERM."""
        config = self._config
        process.node_heartbeat.set_awaits_migration(True)  # the gateways then say so
        async with process.supervised() as drain, trio.open_nursery() as nursery:
            await nursery.start(self._mesh.run, listen_address(config), config.mesh_port)
            for url in config.join:
                self._mesh.connect(None, url)
            for member in self._others.values():
                self._mesh.connect(member.node, member.mesh_url)
            nursery.start_soon(self._remind)
            while not (self._is_cluster_running or self._outdated() or self._is_complete()):
                with trio.move_on_after(_POLL_SECONDS):
                    await drain.requested.wait()
                    raise StoreVersionError(
                        "the node was stopped while it waited for the other members; the store was"
                        " not migrated"
                    )
            outdated = [] if self._is_cluster_running else self._outdated()
            nursery.cancel_scope.cancel()
        process.node_heartbeat.set_awaits_migration(False)
        if outdated:
            raise StoreVersionError(
                f"this member has cluster version {self._version}, and an earlier release still"
                f" runs on {', '.join(outdated)}. But kvp2p {__version__} supports only cluster"
                f" version {CLUSTER_VERSIONS}. The store was not migrated, so the earlier release"
                f" can run on it again. {_WAYS_ON}"
            )

    def _outdated(self) -> list[str]:
        """Return the names of the members that refuse links because they are too old."""
        return sorted(
            self.name_of(node)
            for node, failed in self._mesh.failed_dials.items()
            if not isinstance(node, str)
            and failed.versions is not None
            and failed.versions.oldest < CLUSTER_VERSIONS.oldest
        )

    def _is_complete(self) -> bool:
        """Return whether each member was tried, and a majority of the voters is present."""
        failed = self._mesh.failed_dials
        is_each_tried = all(
            node in self._present or node in failed or not member.mesh_url
            for node, member in self._others.items()
        )
        voters = {voter for voter in self._voters.voter_ids() if voter.node in self._present}
        return is_each_tried and self._voters.is_majority(voters)

    async def _remind(self) -> None:
        while True:
            log.warning(
                "migration_waits",
                members=sorted(map(self.name_of, self._others.keys() - self._present)),
                check=f"the store has cluster version {self._version}. It is migrated when a"
                " majority of the voters runs this release, so start them. If they are lost, use"
                " `kvp2p backup` and `kvp2p restore --lead-alone`",
            )
            await trio.sleep(_REMINDER_SECONDS)

    # --- for the mesh

    def name_of(self, peer: NodeId) -> str:
        return self._others[peer].name if peer in self._others else peer.hex()

    async def on_link_up(self, peer: NodeId, link: Link) -> None:  # async is required by MeshHost
        self._present.add(peer)

    async def on_link_down(self, peer: NodeId, reason: str) -> None:
        """Keep counting the peer: it closes its links when its own roll call is complete."""

    async def on_messages(
        self, peer: NodeId, messages: Sequence[Message]
    ) -> None:  # async is required by MeshHost
        self.offer_messages(peer, messages)

    def offer_messages(self, peer: NodeId, messages: Sequence[Message]) -> bool:
        """Drop the messages of a member that runs already."""
        self._is_cluster_running = True
        return True

    async def on_copy(  # async is required by MeshHost
        self, node: NodeId, addresses: tuple[str, str], refused_by: NodeId | None
    ) -> bool:
        return False
