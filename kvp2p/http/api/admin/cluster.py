"""The leader, the members and the settings of the cluster: read them, and change them.

A handler checks the token, and answers a read from this node's store. It rejects an invalid change
before anything is written.

Keeps true: a change of the settings, and the removal of a member, is a write to the system
namespace. It reaches every member like any other write. Admin commands about the leader go to the
node process, which knows whether they are possible.
"""

import json
import time
from collections.abc import Callable

from msgspec import UNSET
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import admitted_key, admitted_with
from kvp2p.core.data.idempotency import IDEMPOTENCY_SETTINGS_KEY, IdempotencySettings, settings_in
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import (
    ACKNOWLEDGE_NAMES,
    Acknowledge,
    Condition,
    Operation,
    Outcome,
    Put,
)
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.data.system_rows import SETTINGS_KEY, ClusterSettings, Permission
from kvp2p.core.data.unknown_fields import with_values
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NodeId, version_term
from kvp2p.core.limits import VOTERS_MAX, WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import no_vote_members_of, settings_of
from kvp2p.http.api.admin.bodies import parse_request, read_request
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import begin_write, read_object, require_acked
from kvp2p.runtime.ipc.messages import LocalForceLeader, LocalMoveLeader, LocalRejoin
from kvp2p.runtime.ipc.pending_requests import AdminCommand
from kvp2p.schema.admin_documents import LeaderInfo, ListedMember, SettingsInfo
from kvp2p.schema.admin_requests import NodeRequest, SettingsRequest
from kvp2p.schema.routes.admin_json import MemberListJson
from kvp2p.store.reads.replica import View


class AdminCluster(Handlers):
    """The routes under /admin/v1/leader, members and settings."""

    # --- members

    async def members(self, request: Request) -> MemberListJson:  # async is required by Endpoints
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            return MemberListJson(listed_members(view.transaction))

    async def remove_member(self, request: Request) -> Response:
        """Remove the member whose id is in the path, unless it is the leader or this node."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            removal = _removal(view, _parse_node(request.path_params["node_id"]))
        return empty_response(await self._write(request, removal))

    # --- the leader

    async def leader(self, request: Request) -> LeaderInfo:  # async is required by Endpoints
        """Return the last leader whose first entry this node has applied, and its term."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            transaction = view.transaction
            members = transaction.members
            leader = last_leader(transaction)
            term = version_term(transaction.position)
        shown = next((_listed(member, leader) for member in members if member.node == leader), None)
        if shown is None and leader is not None:
            shown = ListedMember(node_id=leader.hex(), leader=True)
        return LeaderInfo(term=term, leader=shown)

    async def move_leader(self, request: Request) -> Response:
        """Hand over the leadership to another member. Only the leader can do this."""
        successor = await self._named_node(request)
        return await self._admin_command(request, lambda number: LocalMoveLeader(number, successor))

    async def force_leader(self, request: Request) -> Response:
        """Start a new epoch in which this node is the leader and the only voter.

        The operator who sends this request accepts that writes of missing nodes may be lost.
        """
        return await self._admin_command(request, LocalForceLeader)

    async def rejoin(self, request: Request) -> Response:
        """Change this node to the epoch of a peer. The journal keeps the rows that it loses."""
        peer = await self._named_node(request)
        with self._permissions.replica.view() as view:
            if peer == view.transaction.identity.node:
                raise RequestError("bad_request", "a node cannot rejoin itself; name a peer")
        return await self._admin_command(request, lambda number: LocalRejoin(number, peer))

    async def _named_node(self, request: Request) -> NodeId:
        """Return the node in the body of an admin command, and note it for the audit log."""
        node = _parse_node((await read_request(request, NodeRequest)).node_id)
        guarded(request).subject = node.hex()
        self._permissions.require(request, Permission.ADMIN)  # it may have ended meanwhile
        return node

    # --- settings

    async def settings(self, request: Request) -> SettingsInfo:  # async is required by Endpoints
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            txn = view.transaction
            return _settings_info(settings_of(txn), _idempotency_of(txn))

    async def change_settings(self, request: Request) -> SettingsInfo:
        """Change the settings that the request contains, and return all of them."""
        fields = await read_object(request)
        guarded(request).subject = json.dumps(fields)
        asked = parse_request(fields, SettingsRequest)
        settings, outcome = await self._change_settings(request, asked)
        if outcome.code == "precondition_failed":  # this node lacked the latest settings
            await self._node.read_index()
            settings, outcome = await self._change_settings(request, asked)
        require_acked(outcome)
        return settings

    async def _change_settings(
        self, request: Request, asked: SettingsRequest
    ) -> tuple[SettingsInfo, Outcome]:
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            txn = view.transaction
            known = {member.node for member in txn.members}
            settings = changed_settings(settings_of(txn), asked, known)
            _require_votes(txn, settings)
            puts = [_replacement(view, SETTINGS_KEY, system_rows.encode_settings(settings))]
            idempotency = _idempotency_of(txn)
            if any(name.startswith("idempotency_") for name in asked.changes()):
                clock_ms = int(self._permissions.replica.now() * 1_000)
                idempotency = _changed_idempotency(idempotency, asked, clock_ms)
                value = system_rows.encode_value(idempotency)
                puts.append(_replacement(view, IDEMPOTENCY_SETTINGS_KEY, value))
        return _settings_info(settings, idempotency), await self._write(request, *puts)

    # --- sending

    async def _write(self, request: Request, *operations: Operation) -> Outcome:
        """Write system rows. Wait only for a majority, even if the settings ask for all voters.

        When a voter is lost, an operator must still be able to change the settings and to remove
        it.
        """
        return await submit_write(
            request, self._node, list(operations), acknowledge=Acknowledge.MAJORITY
        )

    async def _admin_command(
        self, request: Request, make: Callable[[int], AdminCommand]
    ) -> Response:
        """Send an admin command to the node process. `make` creates it from the number of the
        request.
        """
        begin_write(request)
        return empty_response(await self._node.admin_command(make, WRITE_DEADLINE_MS))


def empty_response(outcome: Outcome) -> Response:
    """Return status 204. Raises RequestError unless the outcome is *acked*."""
    require_acked(outcome)
    return Response(status_code=204)


def _replacement(view: View, key: bytes, value: bytes) -> Put:
    """Return the put of a system row. It fails if another operator has changed the row since."""
    row = view.stored_row(SYSTEM_NAMESPACE, key)
    return Put(
        SYSTEM_NAMESPACE,
        key,
        value,
        condition=Condition.ABSENT if row is None else Condition.VERSION_IS,
        if_version=None if row is None else row_version(row),
    )


def _idempotency_of(txn: ReadTransaction) -> IdempotencySettings:
    return settings_in(txn.row(SYSTEM_NAMESPACE, IDEMPOTENCY_SETTINGS_KEY))


def _changed_idempotency(
    settings: IdempotencySettings, asked: SettingsRequest, clock_ms: int
) -> IdempotencySettings:
    if asked.idempotency_direct_max is not UNSET:
        settings = with_values(settings, direct_max=asked.idempotency_direct_max)
    if asked.idempotency_queued_max is not UNSET:
        settings = with_values(settings, queued_max=asked.idempotency_queued_max)
    if asked.idempotency_keep_s is not UNSET:
        settings = settings.changed(asked.idempotency_keep_s, clock_ms)
    return settings


def _settings_info(settings: ClusterSettings, idempotency: IdempotencySettings) -> SettingsInfo:
    wanted = settings.voters
    return SettingsInfo(
        voters=wanted if isinstance(wanted, int) else [node.hex() for node in wanted],
        acknowledge=settings.acknowledge.name.lower(),
        replace_after_s=settings.replace_after_s,
        keep_deleted_s=settings.keep_deleted_s,
        idempotency_keep_s=idempotency.keep_s,
        idempotency_direct_max=idempotency.direct_max,
        idempotency_queued_max=idempotency.queued_max,
    )


def changed_settings(
    settings: ClusterSettings, asked: SettingsRequest, members: set[NodeId]
) -> ClusterSettings:
    """Return the settings with the changes of a request. Raises RequestError for wrong voters."""
    if asked.voters is not UNSET:
        settings = with_values(settings, voters=_checked_voters(asked.voters, members))
    if asked.acknowledge is not UNSET:
        settings = with_values(settings, acknowledge=ACKNOWLEDGE_NAMES[asked.acknowledge])
    if asked.replace_after_s is not UNSET:
        settings = with_values(settings, replace_after_s=asked.replace_after_s)
    if asked.keep_deleted_s is not UNSET:
        settings = with_values(settings, keep_deleted_s=asked.keep_deleted_s)
    return settings


def _checked_voters(value: int | list[str], members: set[NodeId]) -> int | tuple[NodeId, ...]:
    count = len(value) if isinstance(value, list) else value
    if count % 2 == 0:
        raise RequestError(
            "bad_request",
            f"the number of voters must be odd, from 1 to {VOTERS_MAX}. Four voters, "
            "for example, survive only one loss, as three do",
        )
    if not isinstance(value, list):
        return count
    nodes = tuple(map(_parse_node, value))
    for node in nodes:
        if node not in members:
            raise RequestError("member_not_found", f"no member has the id {node.hex()}")
    if len(set(nodes)) < len(nodes):
        raise RequestError("bad_request", "a node is listed twice in voters")
    return nodes


def _require_votes(transaction: ReadTransaction, settings: ClusterSettings) -> None:
    """Raise RequestError if the settings name a voter that has joined with `--no-vote`."""
    named = settings.voters if isinstance(settings.voters, tuple) else ()
    barred = no_vote_members_of(transaction).intersection(named)
    for member in transaction.members:
        if member.node in barred:
            raise RequestError(
                "bad_request",
                f"{member.name} has joined with --no-vote, so it cannot be a voter. Name other "
                "nodes, or remove it and let it join again without that option",
            )


def _removal(view: View, node: NodeId) -> Operation:
    """Return the write that removes a member. Raises RequestError if it must not be removed."""
    transaction = view.transaction
    member = next((member for member in transaction.members if member.node == node), None)
    # A member that has joined but never started has only its admission.
    admitted = admitted_with(transaction.row(SYSTEM_NAMESPACE, admitted_key(node)))
    if member is None and admitted is None:
        raise RequestError("member_not_found", f"no member has the id {node.hex()}")
    name = node.hex() if member is None else member.name
    if last_leader(transaction) == node:
        raise RequestError(
            "bad_request",
            f"{name} is the leader. Move the leadership first: kvp2p leader move NODE. If "
            f"{name} is lost and no other node leads: kvp2p leader force NODE",
        )
    if node == transaction.identity.node:
        raise RequestError(
            "bad_request", "a node cannot remove itself; send the request to another node"
        )
    wanted = settings_of(transaction).voters
    if isinstance(wanted, tuple) and node in wanted:
        # The other chosen nodes would remain voters, and their number would be even.
        raise RequestError(
            "bad_request",
            f"{name} was chosen as a voter by name. First choose others, or let the "
            f"leader choose: kvp2p leader voters {len(wanted)}",
        )
    removed_ms = time.time_ns() // 1_000_000
    return Put(
        SYSTEM_NAMESPACE,
        system_rows.removed_key(node),
        system_rows.encode_removed(name, removed_ms),
    )


def _parse_node(value: str) -> NodeId:
    return NodeId(parse_hex(value, ID_BYTES, "node id"))


def parse_hex(value: object, count: int, what: str) -> bytes:
    """Return the bytes of lower-case hex digits. Raises RequestError for anything else."""
    try:
        parsed = bytes.fromhex(value) if isinstance(value, str) else b""
    except ValueError:
        parsed = b""
    if len(parsed) != count or parsed.hex() != value:
        shown = value[:80] if isinstance(value, str) else value
        raise RequestError(
            "bad_request", f"invalid {what} {shown!r}: it must be {2 * count} lower-case hex digits"
        )
    return parsed


def last_leader(transaction: ReadTransaction) -> NodeId | None:
    """Return the node that the row `leader` names, or None if the row is missing or invalid."""
    row = transaction.row(SYSTEM_NAMESPACE, system_rows.LEADER_KEY) or b""
    return system_rows.decode_leader(row_body(row)) if row else None


def listed_members(transaction: ReadTransaction) -> list[ListedMember]:
    """Return the members as the API shows them."""
    leader = last_leader(transaction)
    return [_listed(member, leader) for member in transaction.members]


def _listed(member: Member, leader: NodeId | None) -> ListedMember:
    return ListedMember(
        node_id=member.node.hex(),
        name=member.name,
        incarnation=member.incarnation,
        data_url=member.data_url,
        mesh_url=member.mesh_url,
        leader=member.node == leader,
    )
