"""The leader, the members and the settings of the cluster: read them, and change them.

Decides: which changes are rejected before anything is written.
Keeps true: a change of the settings, and the removal of a member, is a write to the system
namespace. It reaches every node like any other write. Admin commands about the leader go to the
node process, which knows whether they are possible.
In and out: requests of an admin of the cluster in, JSON out.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import trio
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.api.cluster_permissions import ClusterPermissions
from kvp2p.api.json_responses import begin_write, json_response, outcome_response, read_object
from kvp2p.api.request_guard import guarded
from kvp2p.core.data.admission_rows import admitted_key, admitted_with
from kvp2p.core.data.entry import row_version
from kvp2p.core.data.hybrid_clock import stamp_wall_ms
from kvp2p.core.data.messages import Designation, Member
from kvp2p.core.data.operations import (
    ACKNOWLEDGE_NAMES,
    Acknowledge,
    Condition,
    Ending,
    Operation,
    Outcome,
    Put,
)
from kvp2p.core.data.system_rows import (
    SETTINGS_KEY,
    ClusterSettings,
    Permission,
    encode_removed,
    encode_settings,
    removed_key,
    settings_as_json,
)
from kvp2p.core.transaction.system_state import settings_of
from kvp2p.core.transaction.unacked_writes import UnackedWrite, unacked_writes
from kvp2p.errors import RequestError
from kvp2p.ids import (
    ID_BYTES,
    ISSUER_BYTES,
    SYSTEM_NAMESPACE,
    Issuer,
    NamespaceId,
    NodeId,
    version_stamp,
)
from kvp2p.limits import JOURNAL_WRITES_MAX, VOTERS_MAX, WRITE_DEADLINE_MS
from kvp2p.runtime.node_client import NodeClient
from kvp2p.runtime.node_client_requests import AdminCommand
from kvp2p.store.replica_reader import View
from kvp2p.wire.local_messages import CloseIssuer, ForceLeader, MoveLeader

_REPLACE_AFTER_S_MAX: Final = 365 * 86_400  # guess: a year is longer than any useful setting


class AdminCluster:
    """The routes under /admin/v1/leader, members, settings and issuers."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._node = node

    # --- members

    async def members(self, request: Request) -> Response:  # async is required by Endpoints
        """Return the members of the cluster."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            members, designation = view.transaction.members, view.transaction.designation
        return json_response({"members": [member_as_json(one, designation) for one in members]})

    async def remove_member(self, request: Request) -> Response:
        """Remove the member whose id is in the path, unless it is the leader or this node."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            removal = _removal(view, _parse_node(request.path_params["node_id"]))
        return await self._write(request, removal)

    # --- the leader

    async def leader(self, request: Request) -> Response:  # async is required by Endpoints
        """Return the newest designation. `leader` is null if this node knows no designation."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            members, designation = view.transaction.members, view.transaction.designation
        if designation is None:
            return json_response({"term": 0, "leader": None})
        known = next((one for one in members if one.node == designation.node), None)
        shown = (
            {"node_id": designation.node.hex()}
            if known is None
            else member_as_json(known, designation)
        )
        return json_response({"term": designation.term, "leader": shown})

    async def move_leader(self, request: Request) -> Response:
        """Hand over the leadership to another node. Only the leader can do this."""
        self._permissions.require(request, Permission.ADMIN)
        successor = _parse_node((await read_object(request)).get("node_id"))
        guarded(request).subject = successor.hex()
        return await self._admin_command(request, lambda number: MoveLeader(number, successor))

    async def force_leader(self, request: Request) -> Response:
        """Make this node the leader and the only voter, without asking the others.

        The operator who sends this request accepts that writes of missing nodes may be lost.
        """
        self._permissions.require(request, Permission.ADMIN)
        return await self._admin_command(request, ForceLeader)

    async def close_issuer(self, request: Request) -> Response:
        """Close an issuer. The operator who sends this request promises that no node will add to
        the log of this issuer.
        """
        self._permissions.require(request, Permission.ADMIN)
        issuer = Issuer(_parse_hex(request.path_params["issuer"], ISSUER_BYTES, "issuer"))
        return await self._admin_command(request, lambda number: CloseIssuer(number, issuer))

    async def journal(self, request: Request) -> Response:
        """Return the newest writes of deposed leaders that no majority had acknowledged."""
        self._permissions.require(request, Permission.ADMIN)
        count_max = _parse_limit(request.query_params.get("limit", "100"))
        replica = self._permissions.replica

        def read() -> list[UnackedWrite]:
            with replica.view() as view:
                return unacked_writes(view.transaction, count_max)

        # A leader that was away for long may have a million of these writes. Finding the newest
        # then takes seconds, in which this process must serve other requests.
        writes = await trio.to_thread.run_sync(read)
        titles = {one.namespace: one.title for one in replica.namespaces()}
        return json_response({"writes": [_write_as_json(one, titles) for one in writes]})

    # --- settings

    async def settings(self, request: Request) -> Response:  # async is required by Endpoints
        """Return the settings of the cluster."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            settings = settings_of(view.transaction)
        return json_response(settings_as_json(settings))

    async def change_settings(self, request: Request) -> Response:
        """Change the settings that the request contains, and return all of them."""
        self._permissions.require(request, Permission.ADMIN)  # check before reading the body
        fields = await read_object(request)
        guarded(request).subject = json.dumps(fields)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            known = {one.node for one in view.transaction.members}
            settings = parse_settings(fields, settings_of(view.transaction), known)
            row = view.stored_row(SYSTEM_NAMESPACE, SETTINGS_KEY)
        # With the condition, this write cannot overwrite a change that another operator has made
        # since the settings were read.
        put = Put(
            SYSTEM_NAMESPACE,
            SETTINGS_KEY,
            encode_settings(settings),
            condition=Condition.ABSENT if row is None else Condition.VERSION_IS,
            if_version=None if row is None else row_version(row),
        )
        response = await self._write(request, put)
        if response.status_code != 204:
            return response
        return json_response(settings_as_json(settings))

    # --- sending

    async def _write(self, request: Request, operation: Operation) -> Response:
        """Write a system row. A majority is enough, even if the settings ask for all voters:
        when one is lost, an operator must be able to change the settings and to remove it.
        """
        begin_write(request)
        return _response(
            await self._node.submit([operation], WRITE_DEADLINE_MS, Acknowledge.MAJORITY)
        )

    async def _admin_command(
        self, request: Request, make: Callable[[int], AdminCommand]
    ) -> Response:
        """Send an admin command to the node process. `make` creates it from the number of the
        request.
        """
        begin_write(request)
        return _response(await self._node.admin_command(make, WRITE_DEADLINE_MS))


def _response(outcome: Outcome) -> Response:
    if outcome.ending is Ending.ACKED:
        return Response(status_code=204)
    return outcome_response(outcome)


def parse_settings(
    fields: Mapping[str, object], settings: ClusterSettings, members: set[NodeId]
) -> ClusterSettings:
    """Return the settings with the changes of a request. Raises RequestError for a wrong field."""
    names = ("acknowledge", "voters", "replace_after_s")
    unknown = sorted(set(fields) - set(names))
    if unknown or not fields:
        wrong = f"unknown setting {unknown[0][:80]!r}" if unknown else "the request has no setting"
        raise RequestError("bad_request", f"{wrong}; the settings are {', '.join(names)}")
    if "voters" in fields:
        settings = replace(settings, voters=_parse_voters(fields["voters"], members))
    if "acknowledge" in fields:
        wanted = fields["acknowledge"]
        if not isinstance(wanted, str) or wanted not in ACKNOWLEDGE_NAMES:
            raise RequestError(
                "bad_request", f"acknowledge must be one of {', '.join(ACKNOWLEDGE_NAMES)}"
            )
        settings = replace(settings, acknowledge=ACKNOWLEDGE_NAMES[wanted])
    if "replace_after_s" in fields:
        seconds = fields["replace_after_s"]
        if type(seconds) is not int or not 1 <= seconds <= _REPLACE_AFTER_S_MAX:
            raise RequestError(
                "bad_request",
                f"replace_after_s must be a whole number from 1 to {_REPLACE_AFTER_S_MAX}",
            )
        settings = replace(settings, replace_after_s=seconds)
    return settings


def _parse_voters(value: object, members: set[NodeId]) -> int | tuple[NodeId, ...]:
    count = len(value) if isinstance(value, list) else value
    if type(count) is not int or not 1 <= count <= VOTERS_MAX or count % 2 == 0:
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


def _removal(view: View, node: NodeId) -> Operation:
    """Return the write that removes a member. Raises RequestError if it must not be removed."""
    transaction = view.transaction
    member = next((one for one in transaction.members if one.node == node), None)
    # A node may have joined, and not told the others about itself.
    admitted = admitted_with(transaction.row(SYSTEM_NAMESPACE, admitted_key(node)))
    if member is None and admitted is None:
        raise RequestError("member_not_found", f"no member has the id {node.hex()}")
    name = node.hex() if member is None else member.name
    if transaction.designation is not None and transaction.designation.node == node:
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
    return Put(SYSTEM_NAMESPACE, removed_key(node), encode_removed(name, removed_ms))


def _parse_node(value: object) -> NodeId:
    return NodeId(_parse_hex(value, ID_BYTES, "node id"))


def _parse_hex(value: object, count: int, what: str) -> bytes:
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


def _parse_limit(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 1 <= int(text[:9]) <= JOURNAL_WRITES_MAX):
        raise RequestError("bad_limit", f"limit must be from 1 to {JOURNAL_WRITES_MAX}")
    return int(text[:9])


def _write_as_json(write: UnackedWrite, titles: Mapping[NamespaceId, str]) -> dict[str, object]:
    return {
        "time_ms": stamp_wall_ms(version_stamp(write.version)),
        "namespace_id": write.namespace.hex(),
        "namespace": titles.get(write.namespace),
        "key": write.key.decode("utf-8", "replace"),
        "version": write.version.hex(),
        "kept": write.is_kept,
        "version_now": None if write.now is None else write.now.hex(),
    }


def member_as_json(member: Member, designation: Designation | None) -> dict[str, object]:
    """Return a member as the API shows it."""
    return {
        "node_id": member.node.hex(),
        "name": member.name,
        "incarnation": member.incarnation,
        "data_url": member.data_url,
        "api_url": member.api_url,
        "mesh_url": member.mesh_url,
        "leader": designation is not None and member.node == designation.node,
    }
