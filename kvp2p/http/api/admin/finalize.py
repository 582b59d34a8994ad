"""`POST /admin/v1/cluster/finalize`: raises the cluster version at the end of an upgrade.

Decides: which edges the answer names. `schema/status/releases.py` says when the version may rise.
Keeps true
* The version never falls: the write has a condition on the row that was read [I13].
* A member may go back between its answer and the write. It then stops before it applies the write
  (`core/state/apply.py`), and continues when it has the new release again.
"""

from starlette.requests import Request

from kvp2p.core.data.cluster_version import (
    CLUSTER_VERSION_KEY,
    cluster_version_put,
    decode_cluster_version,
)
from kvp2p.core.data.operations import Acknowledge, Ending
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.edges import EdgeSurvey
from kvp2p.http.api.admin.other_nodes import AdminNodes
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_documents import Finalization
from kvp2p.schema.admin_requests import FinalizeRequest
from kvp2p.schema.status.releases import upgrade_state


class AdminFinalize:
    """The route /admin/v1/cluster/finalize."""

    def __init__(
        self,
        permissions: ClusterPermissions,
        node: NodeClient,
        members: AdminNodes,
        edges: EdgeSurvey,
    ) -> None:
        self._permissions = permissions
        self._node = node
        self._members = members
        self._edges = edges

    async def finalize(self, request: Request) -> Finalization:
        """Raise the cluster version to the greatest one that all members support."""
        asked = await read_request(request, FinalizeRequest)
        require_acked(await self._node.read_index())
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            row = view.stored_row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY)
        present = decode_cluster_version(row)
        edges, _ = await self._edges.survey(waits=False)
        state = upgrade_state(await self._members.reports(request))
        target = max(state.target, present)
        # Also refuse if there seems to be nothing to raise: a silent member may have a new release.
        if state.obstacle:
            message = f"the cluster stays at version {present}: {state.obstacle}"
            raise RequestError("upgrade_incomplete", message)
        guarded(request).subject = f"version {target}{' (dry run)' if asked.dry_run else ''}"
        if target > present and not asked.dry_run:
            await self._write(request, target, row)
        newest = {edge.name: edge.newest_cluster_version for edge in edges}
        return Finalization(
            previous_cluster_version=present,
            cluster_version=target,
            older_edges=[name for name, known in newest.items() if known and known < target],
            unknown_edges=[name for name, known in newest.items() if not known],
        )

    async def _write(self, request: Request, version: int, replaced: bytes | None) -> None:
        put = cluster_version_put(version, replaced)
        outcome = await submit_write(request, self._node, [put], acknowledge=Acknowledge.MAJORITY)
        if outcome.code == "precondition_failed":
            message = "another `finalize` has changed the cluster version meanwhile; try again"
            raise RequestError("upgrade_incomplete", message)
        if outcome.ending is Ending.UNKNOWN:
            advice = "Do not go back to the release before, but run `finalize` again"
            raise RequestError("outcome_unknown", f"{outcome.message}. {advice}")
        require_acked(outcome)
