"""`GET /sites`: the sites that hold or may write one namespace. A rollout judges reports by it.

Decides: the token must read the whole namespace. So a job needs no admin token, and a shop that may
only write there learns nothing about other shops.
Keeps true
* The answer has no right of a site in any other namespace, and no pattern.
* The number of requests is limited, also for each token [I9]. Together they take at most half of
  the time of this process.
In and out: a request in, `NamespaceSites` out.
"""

import time
from typing import Final
from urllib.parse import quote

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import WAITS_MAX
from kvp2p.http.api.admin.edges import EdgeSurvey
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import guarded
from kvp2p.runtime.tokens.fair_shares import Shares
from kvp2p.schema.documents import NamespaceSites, SiteAccess

_HEADERS: Final = {"Cache-Control": "no-store"}


class SitesRoute:
    """The route /sites."""

    def __init__(self, permissions: ClusterPermissions, survey: EdgeSurvey) -> None:
        self._permissions = permissions
        self._survey = survey
        self._places = Shares()
        self._turn = trio.Lock()

    async def list(self, request: Request) -> Response:
        """Return the sites with a right in the namespace, ordered by name."""
        holder = guarded(request).holder
        self._places.require(holder, WAITS_MAX, "lists of sites")
        self._places.add(holder)
        try:
            async with self._turn:
                began_s = time.process_time()
                body = msgspec.json.encode(self._sites(request))  # `json_response` is slow for many
                await trio.sleep(time.process_time() - began_s)
        finally:
            self._places.release(holder)
        return Response(body, 200, _HEADERS, "application/json")

    def _sites(self, request: Request) -> NamespaceSites:
        if not (name := request.query_params.get("namespace")):
            raise RequestError("bad_query", "the query parameter namespace is missing")
        with self._permissions.view_for_any_token(request) as (view, token):
            segment = quote(name, safe="").encode()
            namespace = self._permissions.namespace(view, token, segment, Permission.READ)
            first = view.transaction.identity.account
        guarded(request).subject = namespace.namespace.hex()
        sites = []
        for site, known in sorted(self._survey.directory().sites.items()):
            rights = known.row.rights
            holds, may_write = rights.holds(namespace, first), rights.may_write(namespace, first)
            if holds or may_write:
                prefixes = [prefix.decode() for prefix in rights.prefixes_in(namespace, first)]
                sites.append(
                    SiteAccess(
                        name=site,
                        holds=holds,
                        may_write=may_write,
                        write_prefixes=prefixes,
                        may_queue=rights.may_queue(namespace, first),
                    )
                )
        return NamespaceSites(sites=sites)
