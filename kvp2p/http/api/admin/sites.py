"""The sites: list, set and remove them, and add rights.

Decides: which rights a site may get, and when it may be removed.
Keeps true:
* A request changes all its sites in one atomic write, or none. It fails if one of their rows has
  changed since it was read. A site that has the wanted rights already is not written.
* Rights are added to the row that the write replaces, so concurrent additions all take effect.
* A site with edges is not removed. Its join tokens end with it, so they admit no edge to a later
  site of the same name.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec import UNSET, structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.admission import JOIN_PREFIX, JoinTerms
from kvp2p.core.data.edges import NAME_PATTERN, NAME_RULE, decode_row_value
from kvp2p.core.data.operations import Acknowledge, Condition, Delete, Outcome, Put, write_bytes
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.row import row_expires_at, row_version
from kvp2p.core.data.sites import (
    NO_RIGHTS,
    Rights,
    SiteRow,
    prefix_lists,
    site_change,
    site_creation,
    site_removal,
)
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.edges.publisher.directory import Directory, KnownSite
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import ATOMIC_BYTES_MAX, ATOMIC_OPERATIONS_MAX, SITES_MAX
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.cluster import empty_response
from kvp2p.http.api.admin.edges import EdgeSurvey
from kvp2p.http.api.admin.join_tokens import site_not_found
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_documents import SiteList, SiteSettings
from kvp2p.schema.admin_requests import NamedSiteRequest, SiteRequest, SitesRequest

_GRANT_ATTEMPTS_MAX: Final = 32  # each failure means that another request has succeeded; guess


class AdminSites:
    """The routes under /admin/v1/sites."""

    def __init__(
        self, permissions: ClusterPermissions, node: NodeClient, survey: EdgeSurvey
    ) -> None:
        self._permissions = permissions
        self._node = node
        self._survey = survey

    async def list(self, request: Request) -> Response:  # async is required by Endpoints
        """Return all sites, ordered by name."""
        directory = self._survey.directory()
        sites = [
            _describe(name, directory.sites[name].row.rights, directory)
            for name in sorted(directory.sites)
        ]
        body = msgspec.json.encode(SiteList(sites=sites))  # `json_response` is slow for many
        return Response(body, 200, {"Cache-Control": "no-store"}, "application/json")

    async def set_one(self, request: Request) -> SiteSettings:
        """Create the site whose name is in the path, or replace its rights."""
        (site,) = await self._set(request, await self._read_one(request))
        return site

    async def grant(self, request: Request) -> SiteSettings:
        """Add rights to the site whose name is in the path, or create it with them."""
        asked = await self._read_one(request)
        attempts = 1
        while True:
            try:
                (site,) = await self._set(request, asked, adds=True)
                return site
            except RequestError as error:
                if error.code != "precondition_failed" or attempts == _GRANT_ATTEMPTS_MAX:
                    raise
            attempts += 1

    async def _read_one(self, request: Request) -> dict[str, SiteRequest]:
        name = request.path_params["site"]
        if not re.match(NAME_PATTERN, name):
            raise RequestError("bad_request", f"invalid site name {name[:80]!r}; use {NAME_RULE}")
        return {name: await read_request(request, SiteRequest)}

    async def set_many(self, request: Request) -> SiteList:
        """Create several sites, or replace their rights. Other sites stay."""
        asked: Sequence[NamedSiteRequest] = (await read_request(request, SitesRequest)).sites
        wanted = {site.name: site for site in asked}
        if len(wanted) < len(asked):
            raise RequestError("bad_request", "two sites have the same name; nothing was changed")
        return SiteList(sites=[*await self._set(request, wanted)])

    async def _set(
        self, request: Request, asked: Mapping[str, SiteRequest], *, adds: bool = False
    ) -> Sequence[SiteSettings]:
        named = {name: _named_rights(_rights(name, site)) for name, site in asked.items()}
        guarded(request).subject = json.dumps(named)
        require_acked(await self._node.read_index())  # this node may lack the latest rows
        lineage = self._permissions.require(request, Permission.ADMIN).lineage
        directory = self._survey.directory()
        wanted = {
            name: _rights(name, site, directory.rights_of(name)) for name, site in asked.items()
        }
        if adds:
            wanted = {name: new.joined(directory.rights_of(name)) for name, new in wanted.items()}
            named = {name: _named_rights(rights) for name, rights in wanted.items()}
            guarded(request).subject = json.dumps(named)  # `site.set` names all rights
        for name, rights in wanted.items():
            _require_valid(name, rights)
            if asked[name].queue is UNSET:
                _require_no_withdrawal(name, directory.rights_of(name), rights)
        if len(directory.sites) + sum(name not in directory.sites for name in wanted) > SITES_MAX:
            message = f"the cluster has {len(directory.sites)} sites; the limit is {SITES_MAX}"
            raise RequestError("bad_request", f"{message}. First remove some", SITES_MAX)
        writes = tuple(
            operation
            for name, rights in wanted.items()
            for operation in _setting(name, rights, directory.sites.get(name), lineage)
        )
        if (size := write_bytes(writes)) > ATOMIC_BYTES_MAX:
            message = f"the sites take {size} bytes; the limit is {ATOMIC_BYTES_MAX}. Send fewer"
            raise RequestError("bad_request", message, ATOMIC_BYTES_MAX)
        if writes:
            require_acked(await self._write(request, writes))
        return [_describe(name, rights, directory) for name, rights in wanted.items()]

    async def remove(self, request: Request) -> Response:
        """Remove a site that has no edges, and revoke its join tokens."""
        name = request.path_params["site"]
        require_acked(await self._node.read_index())  # this node may lack an edge or a join token
        # Read the join tokens first. An edge that joins later changes one, so the write fails.
        revocations = self._join_token_deletes(request, name)
        directory = self._survey.directory()
        known = directory.sites.get(name)
        if known is None:
            raise site_not_found(name)
        if edges := directory.edges_of(name):
            raise RequestError(
                "bad_request",
                f"the site {name} has edges, such as {min(edges)}; nothing was removed. First move "
                f"or remove them, or run `kvp2p site remove {name} --with-edges`",
            )
        writes = [*revocations, site_removal(name, known.version)]
        while len(writes) > ATOMIC_OPERATIONS_MAX:
            require_acked(await self._write(request, writes[: ATOMIC_OPERATIONS_MAX // 2]))
            del writes[: ATOMIC_OPERATIONS_MAX // 2]
        return empty_response(await self._write(request, writes))

    def _join_token_deletes(self, request: Request, site: str) -> Sequence[Delete]:
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            return [
                Delete(SYSTEM_NAMESPACE, key, Condition.VERSION_IS, row_version(row), True)
                for key, row in system_rows_under(view.transaction, JOIN_PREFIX)
                if (terms := decode_row_value(row, JoinTerms)) and terms.edge
                if terms.edge.site == site and row_expires_at(row) > self._permissions.replica.now()
            ]

    async def _write(self, request: Request, operations: Sequence[Put | Delete]) -> Outcome:
        return await submit_write(request, self._node, operations, acknowledge=Acknowledge.MAJORITY)


def _rights(name: str, asked: SiteRequest, stored: Rights = NO_RIGHTS) -> Rights:
    try:
        return asked.rights(name, stored)
    except ValueError as error:
        raise RequestError("bad_request", f"the site {name} is invalid: {error}") from error


def _named_rights(rights: Rights) -> dict[str, object]:
    """Return the rights under their public names, for the audit log."""
    return {name: patterns for name, patterns in structs.asdict(rights).items() if patterns}


def _require_valid(name: str, rights: Rights) -> None:
    if reason := rights.why_invalid():
        raise RequestError("bad_request", f"the site {name} is invalid: {reason}")


def _require_no_withdrawal(name: str, before: Rights, after: Rights) -> None:
    """Refuse to withdraw a pattern from a site that may queue, for a request without `queue`.

    That right could still grant what the caller takes for withdrawn, or expose what was write-only.
    """
    kept = (
        {*before.read} <= {*after.read, *after.write},
        {*before.write} <= {*after.write},
        {*before.write_only} <= {*after.write_only},
    )
    if after.queue and not all(kept):
        raise RequestError(
            "bad_request",
            f"the site {name} would keep its right to queue writes, so its edges might still read "
            "and write what this request withdraws; nothing was changed. Send `queue` too",
        )


def _setting(
    name: str, rights: Rights, known: KnownSite | None, lineage: tuple[str, ...]
) -> tuple[Put | Delete, ...]:
    """Return the operations after which a site has these rights."""
    if known is None:
        return (site_creation(name, SiteRow(rights, Provenance(lineage))),)
    rights = structs.replace(rights, unknown=known.row.rights.unknown)
    if known.row.rights == rights:
        return ()
    provenance = known.row.provenance.changed(lineage)
    changed = structs.replace(known.row, rights=rights, provenance=provenance)
    return site_change(name, changed, known.version)


def _describe(name: str, rights: Rights, directory: Directory) -> SiteSettings:
    return SiteSettings(
        name=name,
        read=list(rights.read),
        write=list(rights.write),
        write_only=list(rights.write_only),
        queue=list(rights.queue),
        write_prefixes=prefix_lists(rights.write_prefixes),
        edges=len(directory.edges_of(name)),
    )
