"""Join tokens, and the certificate authority of the cluster.

Decides: the secret of a join token, and the successor of the authority.
Keeps true:
* Only the hash of a join token's secret is stored. Its text is only in the response that creates
  it.
* A join token names its parent. It has the lifetime and the addresses of that token, and ends when
  that is revoked (`server/node/certificates.py`).
* The private key of the authority never leaves the cluster.
* A rotation needs no restart: each node issues its next certificate as soon as it has received the
  new authority, and certificates of the old one stay valid until then.
"""

from __future__ import annotations

import secrets
import time

import trio
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.client.admin_documents import AuthorityInfo, NewJoinToken
from kvp2p.core.data.admission import (
    AUTHORITY_KEY,
    JOIN_TOKEN_SECONDS,
    Authority,
    decode_authority,
    encode_authority,
    join_token_creation,
)
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value, row_version
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.transaction.system_state import removed_members_of, voters_of
from kvp2p.net.joining import SECRET_BYTES, JoinToken, fingerprint_of
from kvp2p.server.api.admin.permissions import ClusterPermissions
from kvp2p.server.api.guard import submit_write
from kvp2p.server.api.json_responses import json_response, parse_object, read_body, require_acked
from kvp2p.server.unix_socket.node_client import NodeClient
from kvp2p.store.reads.replica import View


class AdminAuthority:
    """The routes under /admin/v1/join-tokens and /admin/v1/authority."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._node = node

    async def create_join_token(self, request: Request) -> Response:
        """Create a join token, with the address of this node. Only this response contains it."""
        self._permissions.require(request, Permission.ADMIN)  # check before reading the body
        body = await read_body(request)
        no_vote = _parse_no_vote(parse_object(body) if body else {})
        with self._permissions.view(request, Permission.ADMIN) as (view, parent):
            transaction = view.transaction
            authority, _ = _authority_of(view)
            me = transaction.identity.node
            url = next(one.mesh_url for one in transaction.members if one.node == me)
        secret = secrets.token_bytes(SECRET_BYTES)
        token = JoinToken(url.rpartition("://")[2], fingerprint_of(authority.certificate), secret)
        creation = join_token_creation(secret, parent=parent.token_hash, no_vote=no_vote)
        require_acked(await submit_write(request, self._node, [creation]))
        expires_at = int(time.time()) + JOIN_TOKEN_SECONDS
        expires_at = min(expires_at, parent.expires_at or expires_at)
        return json_response(NewJoinToken(join_token=token.text, expires_at=expires_at), 201)

    async def show(self, request: Request) -> Response:  # async is required by Endpoints
        """Return the certificate that clients must trust, and its fingerprint."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            authority, _ = _authority_of(view)
        return json_response(_info(authority))

    async def rotate(self, request: Request) -> Response:
        """Replace the authority by a new one."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            authority, version = _authority_of(view)
            transaction = view.transaction
            identity, credentials = transaction.identity, transaction.credentials
            if removed_members_of(transaction) & voters_of(transaction).nodes():
                # It still gets all data, so it would also get the key of the new authority.
                raise RequestError(
                    "bad_request",
                    "a removed node is still a voter. Wait until `kvp2p status` names another "
                    "voter in its place, then try again",
                )
        assert credentials is not None, "`kvp2p init` has created them"

        def create() -> Authority:
            from kvp2p.net.tls.authority import create_authority

            key = credentials.cluster_key
            return create_authority(identity.cluster, key, time.time(), replaced=authority)

        successor = await trio.to_thread.run_sync(create)
        put = Put(
            SYSTEM_NAMESPACE,
            AUTHORITY_KEY,
            encode_authority(successor),
            condition=Condition.VERSION_IS,
            if_version=version,
        )
        require_acked(await submit_write(request, self._node, [put]))
        return json_response(_info(successor))


def _parse_no_vote(fields: dict[str, object]) -> bool:
    """Return the field `no_vote`. Raises RequestError if it is invalid, or if there is another."""
    if unknown := sorted(fields.keys() - {"no_vote"}):
        raise RequestError("bad_request", f"unknown field {unknown[0][:80]!r}; use no_vote")
    no_vote = fields.get("no_vote", False)
    if not isinstance(no_vote, bool):
        raise RequestError("bad_request", "no_vote must be true or false")
    return no_vote


def _authority_of(view: View) -> tuple[Authority, Version]:
    row = view.stored_row(SYSTEM_NAMESPACE, AUTHORITY_KEY)
    authority = None if row is None or not is_value(row) else decode_authority(row[ROW_HEAD_BYTES:])
    if row is None or authority is None:
        raise RequestError(
            "not_ready",
            "this node has not received the certificate authority yet. Try again",
        )
    return authority, row_version(row)


def _info(authority: Authority) -> AuthorityInfo:
    certificate = authority.certificate
    return AuthorityInfo(fingerprint=fingerprint_of(certificate).hex(), certificate=certificate)
