"""The certificate authority of the cluster.

Decides: the successor of the authority, and its names.
Keeps true:
* The private key of the authority never leaves the cluster.
* A rotation needs no restart: each member issues its next certificate as soon as it has received
  the new authority, and certificates of the old one stay valid until then.
"""

import time

import trio
from starlette.requests import Request

from kvp2p.core.data.admission import AUTHORITY_KEY, Authority, decode_authority, encode_authority
from kvp2p.core.data.operations import Acknowledge, Condition, Put
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import ConfigError, RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import AUTHORITY_NAMES_CHARS_MAX
from kvp2p.core.state.system_state import removed_members_of, voters_of
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.guard import submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.net.joining import fingerprint_of
from kvp2p.net.tls.names import LOOPBACK_NAMES, address_of, authority_names, spelled
from kvp2p.schema.admin_documents import AuthorityInfo
from kvp2p.schema.admin_requests import RotationRequest
from kvp2p.store.reads.replica import View


class AdminAuthority(Handlers):
    """The routes under /admin/v1/authority."""

    async def show(self, request: Request) -> AuthorityInfo:  # async is required by Endpoints
        """Return the certificate that clients must trust, and its fingerprint."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            authority, _ = authority_of(view)
        return _info(authority)

    async def rotate(self, request: Request) -> AuthorityInfo:
        """Replace the authority by a new one."""
        wanted = await read_request(request, RotationRequest)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            authority, version = authority_of(view)
            transaction = view.transaction
            identity = transaction.identity
            credentials = transaction.credentials
            if removed_members_of(transaction) & voters_of(transaction).nodes():
                # A removed member gets all data while it is a voter, including the new authority's
                # key.
                raise RequestError(
                    "bad_request",
                    "a removed node is still a voter. Wait until `kvp2p status` names another "
                    "voter in its place, then try again",
                )
        assert credentials is not None, "`kvp2p init` has created them"
        names = _changed_names(authority.names, wanted)

        def create() -> Authority:
            from kvp2p.net.tls.authority import create_authority

            key = credentials.cluster_key
            return create_authority(
                identity.cluster, key, time.time(), replaced=authority, names=names
            )

        successor = await trio.to_thread.run_sync(create)
        put = Put(
            SYSTEM_NAMESPACE,
            AUTHORITY_KEY,
            encode_authority(successor),
            condition=Condition.VERSION_IS,
            if_version=version,
        )
        outcome = await submit_write(request, self._node, [put], acknowledge=Acknowledge.MAJORITY)
        require_acked(outcome)
        return _info(successor)


def authority_of(view: View) -> tuple[Authority, Version]:
    """Return the authority, and the version of its row. Raises RequestError `not_ready`."""
    row = view.stored_row(SYSTEM_NAMESPACE, AUTHORITY_KEY)
    authority = None if row is None or not is_value(row) else decode_authority(row_body(row))
    if row is None or authority is None:
        raise RequestError(
            "not_ready",
            "this node has not received the certificate authority yet. Try again",
        )
    return authority, row_version(row)


def _changed_names(present: tuple[str, ...], wanted: RotationRequest) -> tuple[str, ...]:
    """Return the names that a request wants for the new authority. Raises RequestError."""
    for names in (wanted.add_names, wanted.remove_names):
        if len(" ".join(names)) > AUTHORITY_NAMES_CHARS_MAX:
            message = f"the names are too long; the limit is {AUTHORITY_NAMES_CHARS_MAX} characters"
            raise RequestError("bad_request", message)
    for name in wanted.add_names:
        if address_of(name) or not spelled(name):
            forms = "kv.example.com or *.kv.example.com. An IP address needs no entry"
            raise RequestError("bad_request", f"invalid name {name[:80]!r}; use one like {forms}")
    removable = [name for name in present if name not in LOOPBACK_NAMES]
    removed = set(map(spelled, wanted.remove_names))
    if not removed.issubset(removable):
        message = f"only these names can be removed: {', '.join(removable) or 'none'}"
        raise RequestError("bad_request", message)
    kept = [name for name in present if name not in removed]
    try:
        return authority_names([*kept, *wanted.add_names])
    except ConfigError as error:
        raise RequestError("bad_request", str(error)) from error


def _info(authority: Authority) -> AuthorityInfo:
    certificate = authority.certificate
    return AuthorityInfo(
        fingerprint=fingerprint_of(certificate).hex(),
        certificate=certificate,
        names=list(authority.names),
    )
