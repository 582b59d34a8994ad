"""The routes under /sign-in: a member exchanges a JWT, or a person's code, for a token.

A CI job or a person should not need a lasting secret of the cluster. So kvp2p uses identity
federation with OpenID Connect. A *trust rule* names an issuer, the claims that a caller must have,
and the rights that it gets. A job sends a JWT of that issuer. A browser sends an authorization
code, for which the member gets the JWT. If the claims match, the member stores a short-lived token.
Each rule has a token of its own, its *anchor*, which is the parent of all tokens that the rule
issues (`core/data/trust.py`).

Keeps true:
* The token is an ordinary one, and a child of the rule's anchor. Its write names that anchor, so
  the leader refuses it if the rule was removed meanwhile.
* Nothing is sent to the leader before the JWT has passed all checks.
* Sign-ins do not wait for each other. A caller gets its secret only after the member has counted
  all earlier tokens (`runtime/tokens/signed_in.py`).
* The audit log has the reason of each refusal, and never the JWT.
Source: OAuth 2.0 Token Exchange (RFC 8693, 2020), and PKCE (RFC 7636, 2015). Errors have the form
of all other errors of kvp2p, because clients must know when another node may serve them.
"""

import re
import time
from typing import Final
from urllib.parse import parse_qsl

import trio
from msgspec import structs
from starlette.requests import ClientDisconnect, Request

from kvp2p.core.data.edges import NAME_PATTERN
from kvp2p.core.data.operations import Acknowledge, Outcome
from kvp2p.core.data.row import row_version
from kvp2p.core.data.subjects import is_unverified, name_digests, subject_of
from kvp2p.core.data.system_rows import Token, token_key
from kvp2p.core.data.trust import TrustRule
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, version_stamp
from kvp2p.core.limits import TOKEN_NAME_CHARS_MAX
from kvp2p.http.api.admin.tokens import confirm_room, new_token, token_put
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import read_body, require_acked
from kvp2p.http.api.sign_in.claims import claims_of_code, claims_of_jwt
from kvp2p.http.api.sign_in.issuers import Issuers
from kvp2p.http.api.sign_in.jwt_check import Claims, refused
from kvp2p.http.api.sign_in.rule_state import RuleStates, require_usable
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.signed_in import all_rules, find_rule
from kvp2p.runtime.tokens.token_limits import allows_address, describe_address
from kvp2p.schema.admin_documents import SignedIn, SignInRules, SignInTerms
from kvp2p.store.reads.removal import require_not_removed
from kvp2p.store.reads.replica import Replica

_EXCHANGE: Final = "urn:ietf:params:oauth:grant-type:token-exchange"
_TOKEN_TYPE: Final = "urn:ietf:params:oauth:token-type:"
_FIELDS: Final = {
    _EXCHANGE: ("subject_token", "subject_token_type"),
    "authorization_code": ("code", "code_verifier", "redirect_uri"),
}
_FORM_FIELDS_MAX: Final = 32  # guess


class _SharedRounds:
    """Lets one request to the leader serve all callers who came before it began.

    They then also write at the same moment, so a crowd needs few commits.
    """

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._lock = trio.Lock()
        self._begun = 0
        self._last: tuple[int, Outcome] | None = None  # the number and the outcome of a round

    async def read_index(self) -> Outcome:
        too_old = self._begun
        async with self._lock:
            if self._last is None or self._last[0] <= too_old:
                self._begun += 1
                self._last = self._begun, await self._node.read_index()
            return self._last[1]


class SignIn:
    """The routes under /sign-in. They need no token."""

    def __init__(self, replica: Replica, node: NodeClient, states: RuleStates) -> None:
        self._replica = replica
        self._node = node
        self._issuers = Issuers()
        self._states = states
        self._rounds = _SharedRounds(node)

    async def list(self, _request: Request) -> SignInRules:  # async is required by Endpoints
        """Return the names of the rules for browsers."""
        with self._replica.view() as view:
            require_not_removed(view.transaction)
            rules = [stored for stored in all_rules(view.transaction) if stored.rule.client_id]
        names = [stored.name for stored in rules if stored.is_in_force(time.time())]
        return SignInRules(rules=names)

    async def terms(self, request: Request) -> SignInTerms:
        """Return the audience of a rule, and where a browser begins to sign in."""
        rule, _ = self._rule(request)
        terms = SignInTerms(audience=rule.audience)
        if rule.client_id:
            found = await self._issuers.of(rule).configuration()
            terms.authorization_endpoint = found.authorization_endpoint
            terms.client_id, terms.scope = rule.client_id, rule.scope
        return terms

    async def exchange(self, request: Request) -> SignedIn:
        """Return a new token for the JWT or the code in a form."""
        entry = guarded(request)
        entry.token = None  # a token that came with the request has no part in this
        try:
            rule, anchor = self._rule(request)
            grant_type, fields = _parse_form(await read_body(request))
            user_info: Claims = {}
            if grant_type == _EXCHANGE:
                claims = await claims_of_jwt(self._issuers, rule, fields["subject_token"])
            else:
                claims, user_info = await claims_of_code(self._issuers, rule, fields, entry.address)
            subject = subject_of(claims, rule.added_by)
            entry.subject = f"{anchor.rule} {subject}"
            if is_unverified(subject):  # two people can have this name
                entry.subject += f" sub={claims['sub']}"
            if reason := rule.why_no_match(claims):
                raise refused(reason)
            names = name_digests(rule.issuer, claims, user_info)
            parent = structs.replace(anchor, subject=subject, names=names)
            return await self._issue(request, rule, parent)
        except RequestError as error:
            entry.reason = error.message
            raise

    def _rule(self, request: Request) -> tuple[TrustRule, Token]:
        """Return the rule in the path, and its anchor."""
        name = request.path_params["rule"]
        with self._replica.view() as view:
            require_not_removed(view.transaction)
            if not view.transaction.bootstrapped:
                raise RequestError("not_ready", "this node has no data yet; use another member")
            stored = find_rule(view.transaction, name) if re.match(NAME_PATTERN, name) else None
        if stored is None or stored.anchor is None or not stored.is_in_force(time.time()):
            raise rule_not_found(name)
        require_usable(name, stored.rule)
        if not allows_address(stored.anchor, address := guarded(request).address):
            message = f"the rule {name} allows no sign-in from {describe_address(address)}"
            raise RequestError("address_not_allowed", message)
        return stored.rule, stored.anchor

    async def _issue(self, request: Request, rule: TrustRule, parent: Token) -> SignedIn:
        """Store and return a new token. `parent` is the rule's anchor, with the caller's names."""
        await self._catch_up(request)  # this node may lack titles, or new keys
        if self._rule(request)[0] != rule:
            raise RequestError("not_ready", "the rule has just changed; try again")
        now = int(time.time())
        expires_at = min(now + rule.lifetime_s, parent.expires_at or now + rule.lifetime_s)
        rights = self._states.rights(rule, parent)
        with self._replica.view() as view:
            text, token = new_token(
                view,
                parent=parent,
                name=f"{parent.rule}: {parent.subject}"[:TOKEN_NAME_CHARS_MAX],
                account=parent.account,
                rights=rights,
                expires_at=expires_at,
            )
            # A renewed token goes on with the watches of the last one. Edges lack the anchor.
            if anchor_row := view.stored_row(SYSTEM_NAMESPACE, token_key(parent.token_hash)):
                token = structs.replace(token, since=version_stamp(row_version(anchor_row)))
        entry = guarded(request)
        entry.token, entry.tokens = token, (parent.token_hash,)
        outcome = await submit_write(
            request, self._node, [token_put(token)], acknowledge=Acknowledge.MAJORITY
        )
        require_acked(outcome)
        assert outcome.version is not None, "an acknowledged write has a version"
        await confirm_room(self._replica, self._node, token, outcome)
        return SignedIn(
            access_token=text,
            issued_token_type=f"{_TOKEN_TYPE}access_token",
            token_type="Bearer",
            expires_in=expires_at - now,
            id=token.token_id,
            subject=token.subject,
            version=outcome.version.hex(),
        )

    async def _catch_up(self, request: Request) -> None:
        """Wait until this node has all earlier writes. Raises ClientDisconnect if the caller goes.

        A token for such a caller would only count for the limits.
        """

        async def cancel_when_gone(scope: trio.CancelScope) -> None:
            await request.receive()  # after the body, there is only this message
            scope.cancel()

        outcome = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_gone, nursery.cancel_scope)
            outcome = await self._rounds.read_index()
            nursery.cancel_scope.cancel()
        if outcome is None:
            raise ClientDisconnect
        require_acked(outcome)


def rule_not_found(name: str) -> RequestError:
    """Return the error for a rule that does not exist, or is not in force."""
    advice = "`kvp2p trust list` shows all"
    return RequestError("rule_not_found", f"no trust rule {name[:80]!r} is in force; {advice}")


def _parse_form(body: bytes) -> tuple[str, dict[str, str]]:
    """Return the grant type of a form, the fields that it needs, and `iss`, which may be ""."""
    try:
        pairs = parse_qsl(body.decode("ascii"), errors="strict", max_num_fields=_FORM_FIELDS_MAX)
    except ValueError:
        pairs = []
    form = dict(pairs)
    grant_type = form.get("grant_type", "")
    if grant_type not in _FIELDS or len(form) < len(pairs):
        raise RequestError(
            "bad_request",
            "the body must be a form (application/x-www-form-urlencoded) that has each field once, "
            f"with the grant_type {' or '.join(_FIELDS)}",
        )
    if missing := [name for name in _FIELDS[grant_type] if name not in form]:
        raise RequestError("bad_request", f"the field {missing[0]} is missing")
    types = [f"{_TOKEN_TYPE}jwt", f"{_TOKEN_TYPE}id_token"]
    if grant_type == _EXCHANGE and form["subject_token_type"] not in types:
        raise RequestError("bad_request", f"subject_token_type must be {' or '.join(types)}")
    return grant_type, {name: form.get(name, "").strip() for name in (*_FIELDS[grant_type], "iss")}
