"""Signs a person or a job out: one request revokes all their tokens, and all that these created.

Keeps true: the request sees every token that was issued before it, at any member. It fails if no
leader confirms that. `core/data/subjects.py` decides which tokens belong to a name.
"""

import shlex
from collections import defaultdict

from starlette.requests import Request

from kvp2p.core.data.subjects import tokens_named
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.http.api.admin.access import grants_in
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.admin.revocation import Revocation
from kvp2p.http.api.guard import guarded
from kvp2p.http.api.json_responses import require_acked
from kvp2p.runtime.tokens.token_index import token_index
from kvp2p.schema.admin_documents import Grant, SignedOut, SignedOutToken
from kvp2p.schema.admin_requests import SignOutRequest


class AdminSignOut(Handlers):
    """The route /admin/v1/sign-out."""

    async def sign_out(self, request: Request) -> SignedOut:
        """Revoke the tokens of a name. Return them, each with the access that outlives it."""
        name = guarded(request).subject = (await read_request(request, SignOutRequest)).name
        require_acked(await self._node.read_index())
        with self._permissions.view(request, Permission.ADMIN) as (view, caller):
            named = tokens_named(token_index(view.transaction).heads.values(), name)
        if not named:
            raise RequestError("token_not_found", f"{name[:80]!r} has no token")
        replica, ids = self._permissions.replica, {token.token_id for token in named}
        revocation = Revocation(request, replica, self._node, caller, ids, with_children=True)
        # Advise the subject: tokens from a rule that the person has added lack their other names.
        subject = max(token.subject for token in named) or name
        advice = f"repeat it with `kvp2p trust sign-out {shlex.quote(subject)}`"
        require_acked(await revocation.run(f"some tokens may still work; {advice}"))
        # The caller may have signed itself out, so its token is not checked again.
        with replica.view() as view:
            grants = grants_in(replica, view, ids)
        left: defaultdict[str, list[Grant]] = defaultdict(list)
        for grant in grants:
            for token_id in ids.intersection((*grant.created_by, *grant.changed_by)):
                left[token_id].append(grant)
        revoked = [
            SignedOutToken(
                id=token.token_id, subject=token.subject, access_left=left[token.token_id]
            )
            for token in revocation.revoked
            if token.subject
        ]
        rules = sorted(token.rule for token in revocation.revoked if token.is_anchor)
        return SignedOut(revoked=revoked, rules=rules)
