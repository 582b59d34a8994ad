"""Revokes tokens, with or without their descendants.

Decides: which tokens a revocation takes, and in which order.
Keeps true:
* The last token that may administer the cluster cannot be revoked.
* When a revocation with children is acknowledged, no descendant is left that it should revoke.
* A majority is enough, even if the settings ask for all voters: a lost voter must not keep a stolen
  token alive.
* The time is linear in the number of tokens, however many of them are revoked.
"""

import time
from collections.abc import Iterable
from itertools import batched
from typing import Final

from starlette.requests import Request

from kvp2p.core.data.operations import Acknowledge, Delete, Ending, Outcome, Tokens, unknown
from kvp2p.core.data.system_rows import Permission, Token, token_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId
from kvp2p.core.limits import TOKEN_ANCESTORS_MAX, WRITE_DEADLINE_MS
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.token_index import token_index
from kvp2p.store.reads.replica import Replica

_REVOKED_PER_WRITE: Final = 1_000  # they take 150 kB, and fit into one entry of the log


async def revoke_token(
    request: Request,
    replica: Replica,
    node: NodeClient,
    caller: Token,
    token_id: str,
    *,
    with_children: bool = False,
) -> Outcome:
    """Revoke a token. With the query `with_children=true`, also revoke all its descendants.

    For an anchor or a signed-in token, the descendants are always revoked.
    Raises RequestError, and revokes nothing, if there is no such token or no admin would be left.
    """
    wanted = request.query_params.get("with_children", "false")
    if wanted not in {"true", "false"}:
        raise RequestError("bad_query", "with_children must be true or false")
    # Wait for the leader only if this node may lack the token. One that lags can revoke all others.
    if (token := _head_of(replica, token_id)) is None:
        if (outcome := await node.read_index()).ending is not Ending.ACKED:
            return outcome
        token = _head_of(replica, token_id)
    with_children = with_children or wanted == "true" or bool(token and token.rule)
    revocation = Revocation(request, replica, node, caller, {token_id}, with_children=with_children)
    return await revocation.run(
        f"the token {token_id} is revoked, but some of its descendants may still work. Repeat "
        "the revocation under /admin/v1, as `kvp2p token revoke --with-children` does"
    )


def _head_of(replica: Replica, token_id: str) -> Token | None:
    with replica.view() as view:
        heads = token_index(view.transaction).heads.values()
        return next((token for token in heads if token.token_id == token_id), None)


class Revocation:
    """The revocation of the tokens with some ids. `revoked` has the heads of all that it has ended.

    A caller that descends from one of them stays, with its descendants, unless it has signed in.
    """

    def __init__(
        self,
        request: Request,
        replica: Replica,
        node: NodeClient,
        caller: Token,
        ids: set[str],
        *,
        with_children: bool,
    ) -> None:
        self._request = request
        self._replica = replica
        self._node = node
        self._ids = ids
        self._with_children = with_children
        is_spared = not caller.rule and not ids.isdisjoint(caller.lineage[:-1])
        self._spared_id = caller.token_id if is_spared else ""
        self.revoked: list[Token] = []

    async def run(self, if_unfinished: str) -> Outcome:
        """Return the outcome. It is unknown, with this message, if only some tokens have ended.

        Raises RequestError, and revokes nothing, if there is no token or no admin would be left.
        """
        tokens, kept = self._remaining()
        if not tokens:
            raise RequestError("token_not_found", f"no token has the id {min(self._ids)[:80]!r}")
        first = tokens[:_REVOKED_PER_WRITE]  # usually all
        outcome = await submit_write(
            self._request, self._node, token_deletes(first), *kept, acknowledge=Acknowledge.MAJORITY
        )
        if outcome.ending is not Ending.ACKED:
            return outcome
        self._note(first)
        is_done = not self._with_children or await self._revoke_the_rest()
        return outcome if is_done else unknown(if_unfinished)

    async def _revoke_the_rest(self) -> bool:
        """Revoke tokens until none is left. Return whether that worked.

        They may create further tokens meanwhile. But the leader refuses the writes of revoked
        tokens, so each round ends at least one generation.
        """
        for _ in range(TOKEN_ANCESTORS_MAX + 1):
            if (await self._node.read_index()).ending is not Ending.ACKED:
                return False
            try:
                tokens, kept = self._remaining()
            except RequestError:  # the other admin tokens were revoked meanwhile
                return False
            if not tokens:
                return True
            for part in batched(tokens, _REVOKED_PER_WRITE, strict=False):
                # The caller's token may be revoked by now, so the remaining admin authorizes this.
                outcome = await self._node.submit(
                    token_deletes(part), WRITE_DEADLINE_MS, Acknowledge.MAJORITY, kept
                )
                if outcome.ending is not Ending.ACKED:
                    return False
                self._note(part)
        return False

    def _note(self, tokens: Iterable[Token]) -> None:
        entry = guarded(self._request)
        for token in tokens:
            self.revoked.append(token)
            if token.token_id != entry.subject:  # otherwise the request's own line names it
                entry.revoked_too.append(token.token_id)

    def _takes(self, token: Token) -> bool:
        if not self._with_children:
            return token.token_id in self._ids
        lineage = token.lineage
        return not self._ids.isdisjoint(lineage) and self._spared_id not in lineage

    def _remaining(self) -> tuple[list[Token], Tokens]:
        """Return the tokens to revoke, each before its children.

        If an admin token is among them, also return the hash of another one, which must remain.
        Raises RequestError if no valid token would be left that may administer the cluster.
        Signed-in ones do not count for that. The last admin token can still expire.
        """
        with self._replica.view() as view:
            tokens = token_index(view.transaction).heads.values()
            own = view.transaction.identity.account
        now = time.time()
        admins = [token for token in tokens if _administers(token, own, now)]
        revoked_admins = sum(map(self._takes, admins))
        others = [admin.token_hash for admin in admins if not self._takes(admin)]
        if revoked_admins and not others:
            raise RequestError(
                "last_admin_token",
                "all other admin tokens descend from this one; send the request with the one that "
                "shall stay"
                if revoked_admins > 1
                else "this is the last token that may administer the cluster; "
                "create another admin token before you revoke it",
            )
        found = sorted(
            filter(self._takes, tokens),
            key=lambda token: (token.token_id not in self._ids, len(token.ancestors)),
        )
        return found, (min(others),) if revoked_admins else ()


def token_deletes(tokens: Iterable[Token]) -> list[Delete]:
    """Return the writes that revoke some tokens."""
    return [Delete(SYSTEM_NAMESPACE, token_key(token.token_hash)) for token in tokens]


def _administers(token: Token, account: AccountId, now: float) -> bool:
    is_lasting = not (token.rule or 0 < token.expires_at <= now)
    return is_lasting and token.allows(Permission.ADMIN, None, account)
