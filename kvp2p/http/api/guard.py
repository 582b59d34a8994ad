"""Applies the `RequestPolicy` to the requests of the api process.

Decides: which token a request has, in any of the headers that Cloudflare's clients use. The
client's address is the header KV-Client-Address, which only a gateway can set. Also which
requests the setting `admin_addresses` limits.
Keeps true: each request that has a handler passes here once. A change that may have been applied is
logged even if a bug ends its request, or if the client has gone.
In and out: a request in; lines of the audit log out. Raises RequestError if a request must not
start. Handlers complete the entry that `guarded` returns, because only they know the id of a new
token or namespace.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.operations import Acknowledge, Delete, Ending, Outcome, Put, Tokens
from kvp2p.core.data.operations import Operation as WriteOperation
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import moved_version
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.http.api.json_responses import begin_write, has_begun_write
from kvp2p.http.api.request_arrival import received_bytes
from kvp2p.http.cloudflare.credentials import bearer_of
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.audit_log import AuditLog, Operation
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, Holder
from kvp2p.runtime.tokens.request_policy import GuardedRequest, RequestPolicy
from kvp2p.runtime.tokens.token_check import TokenChecker, member_required
from kvp2p.runtime.tokens.token_limits import SharedRates, TokenRules, describe_address, is_allowed
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.store.reads.replica import Replica

_ENTRY: Final = "kvp2p.guarded"
# Count up to this many bytes of an unread body, because a gateway may have forwarded them.
_UNREAD_BYTES_MAX: Final = 512 * 1024
# The operations of Cloudflare's REST API that `admin_addresses` limits. Namespaces are missing,
# because programs can also create and delete them under /v1.
_ADMIN_OPERATIONS: Final = frozenset(
    {
        audit_log.LIST_TOKENS,
        audit_log.CREATE_TOKEN,
        audit_log.REVOKE_TOKEN,
        audit_log.CREATE_ACCOUNT,
    }
)
# The operations of Cloudflare's REST API that an edge refuses.
_MEMBER_OPERATIONS: Final = _ADMIN_OPERATIONS | {
    audit_log.CREATE_NAMESPACE,
    audit_log.RENAME_NAMESPACE,
    audit_log.DELETE_NAMESPACE,
}


@dataclass(slots=True)
class GuardedCall(GuardedRequest):
    """A request of the api process. `holder` has the shares that it uses."""

    has_lines: bool = False
    tokens: Tokens = ()  # what its writes carry
    holder: Holder = NO_TOKEN
    response: Response | None = None
    revoked_too: list[str] = field(default_factory=list)  # ids of tokens; each gets its own line


class ApiGuard:
    """Checks and logs the requests of the api process."""

    def __init__(
        self,
        replica: Replica,
        node: NodeClient,
        log: AuditLog,
        rates: SharedRates,
        admin_addresses: tuple[str, ...],
    ) -> None:
        self._admin_addresses = admin_addresses
        self._replica = replica
        self._token_checker = TokenChecker(lambda: node.readiness.reason)
        self._policy = RequestPolicy(TokenRules(rates), log)

    @contextmanager
    def watching(self, request: Request) -> Iterator[GuardedCall]:
        """Log and count a request when the block ends. The block must set `response`."""
        entry = GuardedCall(request.headers.get("kv-client-address", ""))
        request.scope[_ENTRY] = entry
        try:
            yield entry
        finally:
            body_bytes = max(received_bytes(request), min(_announced(request), _UNREAD_BYTES_MAX))
            self._policy.count_received(entry, _head_bytes(request) + body_bytes)
            self._policy.count(entry, _response_bytes(request, entry.response))
            self._end(entry, has_begun_write=has_begun_write(request))

    def check(
        self,
        request: Request,
        operation: Operation | None,
        *,
        is_admin: bool = False,
        needs_member: bool = False,
    ) -> None:
        """Raise RequestError if a request must not start. Also raises StoreError.

        With `is_admin`, the client must be in `admin_addresses` whatever the operation is.
        """
        entry = guarded(request)
        # A proxy may have checked another Authorization header than this process would use.
        if len(request.headers.getlist("authorization")) > 1:
            raise RequestError("bad_request", "the header Authorization must occur only once")
        if authorization := bearer_of(dict(request.headers.raw)):
            with self._replica.view() as view:
                self._token_checker.refresh(view)
                entry.token = self._token_checker.find(view, authorization)
                entry.holder = self._token_checker.holder(view, authorization)
                if entry.token is not None:
                    entry.tokens = self._token_checker.tokens_of_write(view, authorization)
        is_limited = self._admin_addresses and (is_admin or operation in _ADMIN_OPERATIONS)
        if is_limited and not is_allowed(self._admin_addresses, entry.address):
            entry.operation = operation
            raise RequestError(
                "admin_address_required",
                f"the node {self._replica.node_name} allows no administration from "
                f"{describe_address(entry.address)}; see admin_addresses in its kvp2p.toml",
            )
        if self._replica.is_edge and (needs_member or operation in _MEMBER_OPERATIONS):
            with self._replica.view() as view:
                raise member_required(view)
        self._policy.admit(entry, operation)
        self._policy.count_received(entry, _head_bytes(request) + _announced(request))

    def require_bytes(self, request: Request) -> None:
        """Raise RequestError if other requests have used the bytes of the token since `check`."""
        entry = guarded(request)
        if entry.token is not None:
            self._policy.rules.require_bytes(entry.token, entry.received_bytes)

    def count(self, request: Request, more_bytes: int) -> None:
        """Count bytes of a response that has no Content-Length."""
        self._policy.count(guarded(request), more_bytes)

    def _end(self, entry: GuardedCall, *, has_begun_write: bool) -> None:
        response = entry.response
        if response is None and not has_begun_write:
            return  # the client has gone, and nothing was changed
        status = 500 if response is None else response.status_code
        if entry.keys or not entry.has_lines:
            self._record(entry, entry.keys or (None,), status)
        for token_id in entry.revoked_too:
            entry.subject = token_id
            self._record(entry, (None,), 200)

    def log_keys(self, request: Request, keys: Sequence[bytes], outcome: Outcome) -> None:
        """Log the keys of one write of a bulk request, which may have many writes."""
        entry = guarded(request)
        code = "outcome_unknown" if outcome.ending is Ending.UNKNOWN else outcome.code
        refusal = ERROR_STATUSES.get(code, ERROR_STATUSES["unavailable"])
        entry.version = outcome.version if outcome.ending is Ending.ACKED else None
        if entry.operation is not None:  # otherwise nothing is logged
            self._record(entry, keys, 200 if outcome.ending is Ending.ACKED else refusal.status)
        entry.has_lines = True

    def log_imported(self, request: Request, write: Sequence[Put | Delete], status: int) -> None:
        """Log the keys of an imported write, if the audit log has those of other writes."""
        entry = replace(guarded(request), namespace=write[0].namespace.hex())
        for operation in write:
            is_delete = isinstance(operation, Delete)
            entry.operation = audit_log.DELETE_KEY if is_delete else audit_log.PUT_KEY
            self._policy.record(entry, operation.key, status, None)

    def _record(self, entry: GuardedCall, keys: Sequence[bytes | None], status: int) -> None:
        for index, key in enumerate(keys, 1):
            # The keys of one write have consecutive versions.
            version = entry.version and moved_version(entry.version, index - len(keys))
            self._policy.record(entry, key, status, version)

    def samples(self) -> dict[str, int]:
        """Return the metrics of the audit log and of the limits."""
        return self._policy.rules.samples() | self._policy.log.samples()


def guarded(request: Request) -> GuardedCall:
    """Return what the audit log will say about a request. Handlers may change it."""
    entry: GuardedCall = request.scope[_ENTRY]
    return entry


def tokens_of(request: Request, *others: bytes) -> Tokens:
    """Return the tokens that a write of this request needs at the leader.

    Raises RequestError if the request's token has reached this node only after the request.
    """
    tokens = guarded(request).tokens
    if not tokens:
        raise RequestError("not_ready", "the token was unknown when the request began; retry")
    return (*tokens, *others)


async def submit_write(
    request: Request,
    node: NodeClient,
    operations: Sequence[WriteOperation],
    *other_tokens: bytes,
    acknowledge: Acknowledge = Acknowledge.DEFAULT,
) -> Outcome:
    """Send a request's write, without retries [I10]. Raises RequestError if nothing was sent."""
    tokens = tokens_of(request, *other_tokens)
    begin_write(request)
    return await node.submit(operations, WRITE_DEADLINE_MS, acknowledge, tokens)


def _announced(request: Request) -> int:
    length = request.headers.get("content-length", "")
    return int(length) if length.isdecimal() else 0


def _head_bytes(request: Request) -> int:
    scope = request.scope
    return len(scope["raw_path"]) + len(scope["query_string"]) + _header_bytes(scope["headers"])


def _response_bytes(request: Request, response: Response | None) -> int:
    """Return the size of a response, without a body that is streamed."""
    if response is None:
        return 0
    return _header_bytes(response.raw_headers) + (
        0 if request.method == "HEAD" else len(response.body)
    )


def _header_bytes(headers: Sequence[tuple[bytes, bytes]]) -> int:
    return sum(len(name) + len(value) + len(b": \r\n") for name, value in headers)
