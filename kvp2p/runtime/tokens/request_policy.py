"""What the gateways and the api process do around each request: check its limits, and log it.

Decides: whether a request may start, and which lines the audit log gets.
Keeps true: a change that must be logged does not start while the audit log has no room, unless
it revokes access. A request is counted only if its token was admitted.
In and out: each process describes its requests as `GuardedRequest`, in its own `guard.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvp2p.core.data.system_rows import Token
from kvp2p.core.ids import Version
from kvp2p.runtime.audit.audit_log import AuditLog, Operation, outcome_of
from kvp2p.runtime.tokens.token_limits import TokenRules, for_revocations


@dataclass(slots=True)
class GuardedRequest:
    """A request, with everything that the audit log says about it.

    `operation` is None if the request is not logged. `keys` are the keys that still need a line in
    the log. `version` is that of the last key, if they were written.
    """

    address: str
    operation: Operation | None = None
    token: Token | None = None
    payer: Token | None = None  # whose limits count the bytes of this request
    received_bytes: int = 0  # how many of its own bytes were counted
    namespace: str = ""
    subject: str = ""
    keys: Sequence[bytes] = ()
    version: Version | None = None
    outcome: str = ""  # replaces the one that the status implies
    reason: str = ""
    is_unverified: bool = False  # only an edge says that `token` has made the write


@dataclass(frozen=True, slots=True)
class RequestPolicy:
    """The limits and the audit log of one process."""

    rules: TokenRules
    log: AuditLog

    def admit(self, request: GuardedRequest, operation: Operation | None) -> None:
        """Raise RequestError if a request must not start."""
        token = request.token
        if operation is not None and (logs := self.log.logs_for(operation, token)):
            for log in () if operation.only_reads or operation.revokes else logs:
                log.require_room()
            request.operation = operation
        if token is not None and token.is_restricted:
            if operation is not None and operation.revokes:
                token = for_revocations(token)
            self.rules.admit(token, request.address)
            request.payer = token

    def count(self, request: GuardedRequest, more_bytes: int) -> None:
        """Count bytes of a response."""
        if request.payer is not None and more_bytes:
            self.rules.add_bytes(request.payer, more_bytes)

    def count_received(self, request: GuardedRequest, total_bytes: int) -> None:
        """Count the bytes of a request. This replaces an earlier count for the same request.

        Count an announced length before the body arrives. Otherwise a token could begin many
        uploads while it is within its limit. At the end, count the bytes that have arrived.
        Otherwise a head alone could use up the rate that a token shares with others.
        """
        self.count(request, total_bytes - request.received_bytes)
        request.received_bytes = total_bytes

    def record(
        self, request: GuardedRequest, key: bytes | None, status: int, version: Version | None
    ) -> None:
        """Log one key of a request, or the request itself, if this status is logged."""
        if request.operation is None:
            return
        for log in self.log.logs_for(request.operation, request.token, status):
            log.record(
                request.operation,
                request.outcome or outcome_of(status),
                address=request.address,
                token=request.token,
                namespace=request.namespace,
                key=key,
                subject=request.subject,
                status=status,
                version=version,
                reason=request.reason,
                is_unverified=request.is_unverified,
            )
