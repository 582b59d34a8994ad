"""Join tokens: create, list and revoke them.

Decides: the secret of a join token, and which terms it may have.
Keeps true:
* Only the hash of a join token's secret is stored. Its text is only in the response that creates
  it.
* A join token names its parent. It has the lifetime and the addresses of that token, and ends when
  that is revoked (`server/node/admissions.py`).
* A token for members yields all data and keys of the cluster. So it lasts for a day at most.
"""

import secrets
import time
from collections.abc import Iterator
from typing import Final

from starlette.requests import Request

from kvp2p.core.data.admission import JOIN_PREFIX, JoinTerms, join_token_creation, join_token_id
from kvp2p.core.data.edges import EdgeTerms, decode_row_value
from kvp2p.core.data.operations import Acknowledge, Delete
from kvp2p.core.data.row import row_body, row_expires_at
from kvp2p.core.data.sites import SiteRow, site_key
from kvp2p.core.data.system_rows import Permission, decode_token, token_key
from kvp2p.core.errors import RemoteProtocolError, RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import (
    EDGE_FORGET_SECONDS_MIN,
    EDGE_JOIN_TOKEN_SECONDS_MAX,
    EDGE_JOIN_TOKEN_USES_MAX,
    MEMBER_JOIN_TOKEN_SECONDS_MAX,
    MEMBERS_MAX,
)
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.http.api.admin.authority import authority_of
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.guard import submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.net.join_messages import SECRET_BYTES
from kvp2p.net.joining import JoinToken, fingerprint_of
from kvp2p.schema.admin_documents import JoinTokenInfo, JoinTokenList, NewJoinToken
from kvp2p.schema.admin_requests import JoinTokenRequest
from kvp2p.schema.routes.admin_json import RevokedJson
from kvp2p.store.reads.replica import View

_ID_DIGITS: Final = 16  # the id of a token is the start of its hash


class AdminJoinTokens(Handlers):
    """The routes under /admin/v1/join-tokens."""

    async def create(self, request: Request) -> NewJoinToken:
        """Create a join token, with the address of this node. Only this response contains it."""
        wanted = await read_request(request, JoinTokenRequest)
        _require_valid_terms(wanted)
        if wanted.site is not None:
            require_acked(await self._node.read_index())  # the site may be new
        with self._permissions.view(request, Permission.ADMIN) as (view, parent):
            txn = view.transaction
            fingerprint = fingerprint_of(authority_of(view)[0].certificate)
            url = next(
                member.mesh_url for member in txn.members if member.node == txn.identity.node
            )
            site_row = txn.row(SYSTEM_NAMESPACE, site_key(wanted.site or ""))
        edge = None if wanted.site is None else EdgeTerms(wanted.site, wanted.forget_after_s)
        if edge is not None and decode_row_value(site_row, SiteRow) is None:
            raise site_not_found(edge.site)
        secret = secrets.token_bytes(SECRET_BYTES)
        token = JoinToken(url.rpartition("://")[2], fingerprint, secret, edge is not None)
        terms = JoinTerms(
            parent.token_hash.hex(), fingerprint.hex(), wanted.uses, 0, wanted.no_vote, edge
        )
        creation = join_token_creation(secret, terms, wanted.expires_in)
        require_acked(await submit_write(request, self._node, [creation]))
        expires_at = int(time.time()) + wanted.expires_in
        return NewJoinToken(
            join_token=token.text,
            id=join_token_id(creation.key),
            expires_at=min(expires_at, parent.expires_at or expires_at),
        )

    async def list(self, request: Request) -> JoinTokenList:  # async is required by Endpoints
        """List the join tokens that can still be used, by their expiry."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            found = sorted(usable_join_tokens(view), key=lambda token: token.expires_at)
        return JoinTokenList(join_tokens=found)

    async def revoke(self, request: Request) -> RevokedJson:
        """Revoke a join token. The machines that have joined with it stay."""
        wanted = request.path_params["token_id"]
        require_acked(await self._node.read_index())  # the token may be new
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            rows = system_rows_under(view.transaction, JOIN_PREFIX)
            keys = [
                key
                for key, row in rows
                if join_token_id(key) == wanted and decode_row_value(row, JoinTerms)
            ]
        if not keys:
            raise RequestError(
                "token_not_found",
                f"there is no join token {wanted[:80]!r}; `kvp2p join-token list` shows the ids",
            )
        deletes = [Delete(SYSTEM_NAMESPACE, key) for key in keys]
        outcome = await submit_write(request, self._node, deletes, acknowledge=Acknowledge.MAJORITY)
        require_acked(outcome)
        return RevokedJson(wanted)


def site_not_found(name: str) -> RequestError:
    """Return the error for an unknown site."""
    advice = "`kvp2p site list` shows all, and `kvp2p site grant` creates one"
    return RequestError("site_not_found", f"no site has the name {name[:80]!r}; {advice}")


def usable_join_tokens(view: View) -> Iterator[JoinTokenInfo]:
    """Yield the join tokens that can still admit a machine."""
    txn = view.transaction
    fingerprint = fingerprint_of(authority_of(view)[0].certificate)
    for key, row in system_rows_under(txn, JOIN_PREFIX):
        terms = decode_row_value(row, JoinTerms)
        if terms is None or terms.used >= terms.uses or not terms.is_for(fingerprint):
            continue
        expires_at = row_expires_at(row)
        if terms.parent:
            parent_key = token_key(bytes.fromhex(terms.parent))
            parent_row = txn.row(SYSTEM_NAMESPACE, parent_key) or b""
            try:
                parent = decode_token(parent_key, row_body(parent_row))
            except RemoteProtocolError:
                continue  # it is revoked
            expires_at = min(expires_at, parent.expires_at or expires_at)
        if expires_at > time.time():
            edge = terms.edge
            yield JoinTokenInfo(
                id=join_token_id(key),
                parent=terms.parent[:_ID_DIGITS],
                uses=terms.uses,
                used=terms.used,
                expires_at=expires_at,
                no_vote=terms.no_vote,
                site=edge.site if edge else None,
                forget_after_s=edge.forget_after_s if edge else 0,
            )


def _require_valid_terms(wanted: JoinTokenRequest) -> None:
    """Raise RequestError if a field does not suit the kind of the token: for members or edges."""
    if wanted.site is None:
        if wanted.forget_after_s:
            raise RequestError("bad_request", "forget_after_s is only for edges; also set site")
        _require_range("uses of a token for members", wanted.uses, 1, MEMBERS_MAX)
        longest = MEMBER_JOIN_TOKEN_SECONDS_MAX
        _require_range("expires_in of a token for members", wanted.expires_in, 1, longest)
        return
    if wanted.no_vote:
        raise RequestError("bad_request", "no_vote is only for members; an edge never votes")
    _require_range("uses", wanted.uses, 1, EDGE_JOIN_TOKEN_USES_MAX)
    _require_range("expires_in", wanted.expires_in, 1, EDGE_JOIN_TOKEN_SECONDS_MAX)
    if seconds := wanted.forget_after_s:
        longest = EDGE_JOIN_TOKEN_SECONDS_MAX
        _require_range("forget_after_s", seconds, EDGE_FORGET_SECONDS_MIN, longest)


def _require_range(name: str, value: int, least: int, greatest: int) -> None:
    if not least <= value <= greatest:
        raise RequestError("bad_request", f"{name} must be from {least} to {greatest}", greatest)
