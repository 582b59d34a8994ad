"""Replaces a lost admin token, for an operator who can open the unix socket of the leader.

Decides: who may do this: everyone who may use the data directory of the leader. This person can
read and change all data anyway.
Keeps true: the text of the token never reaches this process, only its hash. Each recovery is in the
audit log. If the log must not have gaps and cannot be written, no token is created.
"""

import time
from collections.abc import Callable
from typing import Final

from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    Delete,
    Operation,
    Outcome,
    Put,
    refused,
)
from kvp2p.core.data.system_rows import Permission, Token, encode_token, token_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import Identity
from kvp2p.runtime.audit.audit_log import OUTCOMES, RECOVER_TOKEN, REVOKE_TOKEN, AuditLog
from kvp2p.runtime.ipc.messages import RecoverToken
from kvp2p.server.node.member_driver import MS, MemberDriver

TOKEN_NAME: Final = "recovered admin token"


class TokenRecovery:
    """Creates admin tokens for the first account of the cluster."""

    def __init__(self, driver: MemberDriver, identity: Identity, audit: AuditLog) -> None:
        self._driver = driver
        self._identity = identity
        self._audit = audit

    async def handle(self, command: RecoverToken, callback: Callable[[Outcome], None]) -> None:
        """Store the new token, or revoke it again. `callback` is called with the outcome."""
        token = self._token(command.token_hash)
        operation: Operation = (
            Delete(SYSTEM_NAMESPACE, token_key(command.token_hash))
            if command.is_undone
            else Put(SYSTEM_NAMESPACE, *encode_token(token), condition=Condition.ABSENT)
        )

        def end(outcome: Outcome) -> None:
            self._audit.record(
                REVOKE_TOKEN if command.is_undone else RECOVER_TOKEN,
                OUTCOMES[outcome.ending],
                subject=token.token_id,
            )
            callback(outcome)

        if not self._driver.machine.shared.leads:
            end(refused("not_leader", self._name_leader()))
            return
        try:
            if not command.is_undone:
                self._audit.require_room()
        except RequestError as error:
            callback(refused(error.code, error.message))
            return
        deadline_ns = time.monotonic_ns() + WRITE_DEADLINE_MS * MS
        # Without a token, the operator could not change a setting that asks for a lost voter.
        await self._driver.write((operation,), deadline_ns, end, Acknowledge.MAJORITY)

    def _token(self, token_hash: bytes) -> Token:
        return Token(
            token_hash,
            token_hash.hex()[:16],
            TOKEN_NAME,
            self._identity.account,
            frozenset({Permission.ADMIN}),
            None,
            0,
            self._driver.wall_clock.now_ms(),
        )

    def _name_leader(self) -> str:
        node = self._driver.machine.shared.leader
        if node is None:
            return f"{self._identity.name} does not lead, and knows no leader at this moment"
        leader = self._driver.name_of(node)
        return f"{self._identity.name} does not lead; {leader} does"
