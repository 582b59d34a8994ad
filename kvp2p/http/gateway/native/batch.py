"""Writes a batch: many puts and deletes, each with its own outcome.

The leader accepts or refuses a write as a whole. So the keys first share as few writes as possible
(`http/write_groups.py`). If one is refused for a reason that may concern only some of its keys, it
is divided and sent again, until each refused key is alone. This is known as group testing.

Keeps true:
* A key is sent again only after a refusal [I10]. All writes of a batch have one deadline, so a
  client that has lost its connection waits no longer than for a single write.
* All keys go to one namespace. A title is looked up once, after the node has caught up with the
  leader, and the writes name only the id.
* A batch has no more open writes than a connection may have [I9]. Each token has a share of the
  memory for open batches, and each key counts as a request for its rate.
In and out: a request in. Its response is set when each key has its outcome.
"""

from binascii import hexlify
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from time import monotonic_ns
from typing import Final

from kvp2p.core.data.operations import Delete, Ending, Outcome, Put, not_applied, title_changed
from kvp2p.core.data.system_rows import Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId, Version, version_stamp, with_stamps
from kvp2p.core.limits import BATCH_BYTES_OPEN_MAX, HTTP_PIPELINED_WRITES_MAX, WRITE_DEADLINE_MS
from kvp2p.http.gateway.current_view import WRITE
from kvp2p.http.gateway.merged_puts import PAUSED
from kvp2p.http.gateway.native.writes import batch_items, batch_operation, named_key
from kvp2p.http.gateway.request.exchange import REFUSALS, Exchange, KeyOutcome
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.responses import error_fields, json_response, version_lines
from kvp2p.http.gateway.submitter import Submitter
from kvp2p.http.write_groups import WriteGroup, group_operations
from kvp2p.runtime.ipc.pending_requests import MS
from kvp2p.runtime.secret_hiding import hide_secrets
from kvp2p.runtime.tokens.fair_shares import Shares
from kvp2p.runtime.tokens.token_check import KEYS_LATER, require_keys
from kvp2p.runtime.tokens.token_limits import TokenRules
from kvp2p.runtime.url_paths import title_in
from kvp2p.schema.error_statuses import ERROR_STATUSES, RETRY_AFTER_SECONDS, failure_of
from kvp2p.schema.validation.json_text import ascii_json

BATCH_KEY_BYTES_MIN: Final = 256  # a key counts at least so much for that limit; guess
# The refusals that may concern only some keys of a write. `unavailable` may come from one damaged
# row. A full disk refuses puts, but accepts deletes. `forbidden` may be for a site's prefix.
_OF_ONE_KEY: Final = frozenset(
    {
        "precondition_failed",
        "bad_expiry",
        "bad_flag",
        "quota_exceeded",
        "forbidden",
        "too_many_writes",
        "unavailable",
        "disk_full",
    }
)
# A refused write is divided into so many. Two such steps single out one key of a full batch.
_PARTS: Final = 32
_CLIENT_GONE: Final = not_applied("deadline_passed", "the client has left")
_OVERLOADED: Final = (
    "this gateway has too many open batches, in all or of this token; nothing was applied; "
    "retry, and send fewer at a time"
)


@dataclass(frozen=True, slots=True)
class BatchHandler:
    """Starts the batches of one gateway. `open_bytes` counts those that have no response yet."""

    submitter: Submitter
    rules: TokenRules
    open_bytes: Shares = field(default_factory=Shares)

    def write(self, exchange: Exchange) -> None:
        """Answer `?batch`. Raises one of REFUSALS if nothing is written."""
        view = self.submitter.batch.view
        token = view.token(exchange.authorization)
        namespace = view.authorize(exchange.authorization, exchange.namespace, WRITE, KEYS_LATER)
        exchange.name_line = view.token_checker.name_line(namespace)
        items = batch_items(exchange)
        batch = _OpenBatch(self, exchange, namespace)
        size = max(exchange.body_bytes, len(items) * BATCH_KEY_BYTES_MIN)
        if not self.open_bytes.allows(batch.holder, BATCH_BYTES_OPEN_MAX, size):
            raise RequestError("overloaded", _OVERLOADED)
        over_rate = None
        for index, item in enumerate(items):
            try:
                if index and token.is_restricted and over_rate is None:
                    over_rate = self._count_key(token)  # the guard has counted the first
                if over_rate is None:
                    operation = batch_operation(namespace, item)
                    require_keys(token, WRITE, namespace, (operation.key,))
                    batch.add(operation)
                else:
                    batch.refuse(*named_key(item), over_rate)
            except RequestError as error:
                # A copy, because the traceback would keep all items in memory.
                batch.refuse(*named_key(item), RequestError(error.code, error.message, error.limit))
        batch.start(size)

    def _count_key(self, token: Token) -> RequestError | None:
        """Count a key as a request of its token. Return the error if that is over its rate."""
        try:
            self.rules.count_request(token)
        except RequestError as error:
            return RequestError(error.code, error.message, retry_after_s=error.retry_after_s)
        return None


class _OpenBatch:
    """One batch, from its first key to its response."""

    def __init__(self, handler: BatchHandler, exchange: Exchange, namespace: NamespaceId) -> None:
        self._submitter = submitter = handler.submitter
        self._open_bytes = handler.open_bytes
        self._view = submitter.batch.view
        self._exchange = exchange
        self._namespace = namespace
        self._acknowledge = exchange.fields.acknowledge()
        self._tokens = submitter.admit(exchange)
        self._deadline_ns = monotonic_ns() + WRITE_DEADLINE_MS * MS
        self._has_flags = namespace in self._view.token_checker.with_flags
        self.holder = self._view.holder(exchange.authorization)
        self._size = 0
        self._keys: list[tuple[bytes, bool]] = []  # each with whether it is deleted
        self._results: dict[int, Version | RequestError] = {}
        self._indexes: dict[bytes, int] = {}  # of the keys that `add` has seen
        self._sharing: list[Put | Delete] = []  # the operations that may share a write
        self._alone: list[Put | Delete] = []
        self._unsent: deque[WriteGroup] = deque()
        self._open_writes = 0
        self._is_sending = False
        self._is_visible = True

    def refuse(self, key: bytes, is_delete: bool, error: RequestError) -> None:
        """Add a key that is not sent."""
        self._results[len(self._keys)] = error
        self._keys.append((key, is_delete))

    def add(self, operation: Put | Delete) -> None:
        """Add a key that will be sent. Raises RequestError and StoreError."""
        if operation.key in self._indexes:
            raise RequestError("bad_request", "an earlier operation has the same key")
        self._indexes[operation.key] = len(self._keys)
        is_alone = False
        if isinstance(operation, Put):
            operation = self._view.replica.placed(operation, len(operation.value))
            # An upload may fail or take long, and the leader checks only so many flags at once.
            is_alone = operation.to_bucket or self._has_flags
        self._keys.append((operation.key, isinstance(operation, Delete)))
        (self._alone if is_alone else self._sharing).append(operation)

    def start(self, size: int) -> None:
        """Take `size` bytes of the token's share, and begin to write."""
        self._size = size
        self._open_bytes.add(self.holder, size)
        self._unsent.extend(group_operations(self._sharing))
        # Slow uploads must not use up the deadline of the other keys.
        self._unsent.extend([operation] for operation in sorted(self._alone, key=_goes_to_bucket))
        self._sharing, self._alone = [], []  # so a value leaves the memory when its write ends
        if self._unsent and title_in(self._exchange.namespace):
            self._submitter.node.submit_nowait((), WRITE_DEADLINE_MS, self._on_caught_up)
        else:
            self._send()

    def _on_caught_up(self, outcome: Outcome) -> None:
        exchange = self._exchange
        try:
            if outcome.ending is not Ending.ACKED:
                raise failure_of(outcome)
            if self._namespace_now() != self._namespace:
                raise failure_of(title_changed(title_in(exchange.namespace)))
        except REFUSALS as error:
            self._end(error_response_for(exchange, error))
        else:
            self._send()

    def _namespace_now(self) -> NamespaceId | None:
        exchange = self._exchange
        self._view.close()  # a view that is open now may be older than the node's answer
        try:
            return self._view.authorize(
                exchange.authorization, exchange.namespace, WRITE, KEYS_LATER
            )
        except RequestError as error:
            if error.code == "unauthorized":
                raise
            return None
        finally:
            self._view.close()

    def _send(self) -> None:
        if self._is_sending:  # the node client has refused a write at once
            return
        self._is_sending = True
        while self._unsent and self._open_writes < HTTP_PIPELINED_WRITES_MAX:
            part = self._unsent.popleft()
            is_old = self._submitter.pauses.has_paused_since(self._exchange.arrived_at)
            if is_old or self._exchange.is_abandoned:
                self._fail(part, PAUSED if is_old else _CLIENT_GONE)
                continue
            self._open_writes += 1
            self._submitter.node.submit_nowait(
                part,
                0,
                partial(self._on_outcome, part),
                acknowledge=self._acknowledge,
                tokens=self._tokens,
                deadline_ns=self._deadline_ns,
            )
        self._is_sending = False
        if not self._open_writes:
            outcomes = [
                KeyOutcome(key, is_delete, self._results[index])
                for index, (key, is_delete) in enumerate(self._keys)
            ]
            self._exchange.key_outcomes = outcomes
            self._end(_response(outcomes, self._exchange.name_line, is_visible=self._is_visible))

    def _on_outcome(self, part: WriteGroup, outcome: Outcome) -> None:
        self._open_writes -= 1
        if outcome.ending is Ending.ACKED:
            assert outcome.version is not None, "a write of keys has a version"
            # The outcome has the version of the last row. The rows have successive stamps.
            end = version_stamp(outcome.version) + 1
            versions = with_stamps(outcome.version, range(end - len(part), end))
            self._results.update(zip(self._indexes_of(part), versions, strict=True))
            self._is_visible &= outcome.visible
        elif outcome.ending is Ending.REFUSED and outcome.code in _OF_ONE_KEY and len(part) > 1:
            step = -(-len(part) // _PARTS)
            parts = [part[at : at + step] for at in range(0, len(part), step)]
            self._unsent.extendleft(reversed(parts))
        else:
            self._fail(part, outcome)
        self._send()

    def _fail(self, part: WriteGroup, outcome: Outcome) -> None:
        exchange = self._exchange
        error = failure_of(
            self._view.disclosed(exchange.authorization, exchange.namespace, outcome)
        )
        self._results.update(dict.fromkeys(self._indexes_of(part), error))

    def _indexes_of(self, part: WriteGroup) -> list[int]:
        return [self._indexes[operation.key] for operation in part]

    def _end(self, response: bytes) -> None:
        self._open_bytes.release(self.holder, self._size)
        self._exchange.end(response)


def _goes_to_bucket(operation: Put | Delete) -> bool:
    return isinstance(operation, Put) and operation.to_bucket


def _response(outcomes: list[KeyOutcome], name_line: bytes, *, is_visible: bool) -> bytes:
    """Return a 200 if all keys are written, or else a 207."""
    results = [outcome.result for outcome in outcomes]
    errors = {
        error: _error_json(error) for error in set(results) if isinstance(error, RequestError)
    }
    listed = b",".join(
        [
            b'{"version":"%b"}' % hexlify(result) if isinstance(result, bytes) else errors[result]
            for result in results
        ]
    )
    newest = max((result for result in results if isinstance(result, bytes)), default=None)
    lines = version_lines(newest, visible=is_visible) + name_line
    if waits := [error.retry_after_s for error in errors if ERROR_STATUSES[error.code].retryable]:
        lines += b"Retry-After: %d\r\n" % max(RETRY_AFTER_SECONDS, *waits)
    return json_response(b'{"results":[%b]}' % listed, 207 if errors else 200, lines)


def _error_json(error: RequestError) -> bytes:
    fields = error_fields(error.code, hide_secrets(error.message), error.limit)
    return ascii_json({"status": ERROR_STATUSES[error.code].status, "error": fields})
