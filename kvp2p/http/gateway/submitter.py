"""Sends the writes of all protocols to the node.

Keeps true:
* Each write is submitted once, so it cannot be applied twice [I10]. Its outcome becomes its
  response.
* The writes of a connection stay in order. A value for the bucket takes another way to the leader.
  So its write is held until the earlier ones have ended, and none starts behind it.
* The request to put a large value is checked before its chunks are sent to the node, and again
  before the write, because the token may have been revoked meanwhile.
* A write carries the title that its request has named, so that the leader checks it again.
In and out: a protocol passes a function that turns a request into its operation.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvp2p.core.data.operations import (
    REPETITION,
    CreateNamespace,
    Delete,
    Ending,
    IdempotencyKey,
    Operation,
    Outcome,
    Put,
    Tokens,
    named_by,
    title_changed,
)
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_MIN, VALUE_BYTES_MAX, WRITE_DEADLINE_MS
from kvp2p.http.gateway.merged_puts import PAUSED, RequestBatch, may_merge
from kvp2p.http.gateway.native.queued import end_queued, outbox_entry
from kvp2p.http.gateway.native.writes import as_atomic
from kvp2p.http.gateway.request.body import is_for_outbox
from kvp2p.http.gateway.request.exchange import REFUSALS, REST, Exchange, Route
from kvp2p.http.gateway.response.errors import error_response_for, outcome_response_for
from kvp2p.http.pause_detector import PauseDetector
from kvp2p.http.uploads import LargeWriteQueue, Upload
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.url_paths import title_in
from kvp2p.schema.error_statuses import failure_of

_KEY: Final = Route.KEY  # reading a member of an enum is slower


@dataclass(frozen=True, slots=True)
class Submitter:
    """Creates the handlers of writes. The caller of a handler must end the `RequestBatch`."""

    batch: RequestBatch
    node: NodeClient
    pauses: PauseDetector
    bucket_writes: LargeWriteQueue
    bucket_uploads_max: int

    def handler(self, operation_of: Callable[[Exchange], Operation]) -> Callable[[Exchange], None]:
        """Return a handler for requests that have one operation."""
        checker = self.batch.view.token_checker
        name_lines = checker.name_lines

        def write(exchange: Exchange) -> None:
            operation = operation_of(exchange)
            if exchange.fields.prefers_async and is_for_outbox(self.batch.view, exchange):
                assert isinstance(operation, Put | Delete), "an edge changes no namespace"
                self._queue(exchange, (operation,))
                return
            if exchange.route is _KEY:
                namespace = operation.namespace
                exchange.name_line = name_lines.get(namespace) or checker.name_line(namespace)
                if exchange.fields.idempotency_key is not None:
                    assert isinstance(operation, Put | Delete), "this is the route of a key"
                    self._submit_idempotent(exchange, (operation,))
                    return
            acknowledge = exchange.fields.acknowledge()
            upload = exchange.upload
            if upload is not None or exchange.value_bytes > BUCKET_THRESHOLD_BYTES_MIN:
                operation = self._placed(exchange, operation)
            if upload is not None:
                exchange.operation_of = partial(_checked_again, operation_of, operation.namespace)
                if exchange.to_bucket and isinstance(upload, Upload):
                    upload.send_to_bucket(self.bucket_writes, self.bucket_uploads_max)
                upload.begin()
            elif exchange.to_bucket:
                exchange.held_write = partial(self._submit_held, exchange, operation)
            elif (
                not acknowledge
                and may_merge(operation)
                and operation.namespace not in checker.with_flags
            ):
                tokens = self.admit(exchange)
                title = _title_of(exchange)
                self.batch.puts.add(operation, partial(self._end, exchange), tokens, title)
            else:
                self._submit(exchange, (operation,))

        return write

    def _placed(self, exchange: Exchange, operation: Operation) -> Operation:
        if not isinstance(operation, Put):
            return operation
        value_bytes = exchange.value_bytes if exchange.upload is None else VALUE_BYTES_MAX
        put = self.batch.view.replica.placed(operation, value_bytes)
        exchange.to_bucket = put.to_bucket
        return put

    def _submit_held(self, exchange: Exchange, operation: Operation) -> None:
        try:
            self._submit(exchange, (operation,))
        except REFUSALS as error:
            exchange.end(error_response_for(exchange, error))

    def atomic_handler(
        self, operations_of: Callable[[Exchange], Sequence[Put | Delete]]
    ) -> Callable[[Exchange], None]:
        """Return a handler for requests that have several operations."""

        def write(exchange: Exchange) -> None:
            operations = operations_of(exchange)
            exchange.keys = [
                operation.key for operation in operations if isinstance(operation, Put)
            ]
            exchange.deleted_keys = [
                operation.key for operation in operations if not isinstance(operation, Put)
            ]
            if exchange.fields.prefers_async and is_for_outbox(self.batch.view, exchange):
                self._queue(exchange, operations)
                return
            exchange.name_line = self.batch.view.token_checker.name_line(operations[0].namespace)
            if exchange.fields.idempotency_key is None:
                self._submit(exchange, operations)
            else:
                self._submit_idempotent(exchange, operations)

        return write

    def _queue(self, exchange: Exchange, operations: Sequence[Put | Delete]) -> None:
        view = self.batch.view
        self.admit(exchange)
        entry = outbox_entry(exchange, operations, view.token(exchange.authorization))
        self.node.queue_nowait(entry, partial(end_queued, exchange, view.node_name))

    def _submit_idempotent(self, exchange: Exchange, operations: Sequence[Put | Delete]) -> None:
        """A member does not queue, but a copy of the write may wait at an edge."""
        fields = exchange.fields
        write = as_atomic(exchange, operations, "for an idempotency key", "send it without one")
        key = IdempotencyKey(fields.idempotency_key or b"", is_queued=fields.prefers_async)
        self._submit(exchange, (*write, key))

    def _submit(self, exchange: Exchange, operations: Sequence[Operation]) -> None:
        acknowledge = exchange.fields.acknowledge()
        tokens = self.admit(exchange)
        # A Put in the callback would keep its value in memory until the write has ended [I9].
        created = operations[0] if isinstance(operations[0], CreateNamespace) else None
        end = partial(self._end, exchange, operation=created)
        self.batch.puts.submit()
        named = (named_by(operations[0], _title_of(exchange)), *operations[1:])
        self.node.submit_nowait(
            named, WRITE_DEADLINE_MS, end, acknowledge=acknowledge, tokens=tokens
        )

    def advance_upload(self, exchange: Exchange) -> None:
        """Continue a request whose body is passed on: send it, submit its write, or answer."""
        upload = exchange.upload
        assert upload is not None, "only such requests are advanced"
        upload.advance()
        if exchange.response is not None or not isinstance(upload, Upload) or upload.is_submitted:
            return
        if upload.failure is not None:
            self._end(exchange, upload.failure)
        elif exchange.error is not None:
            exchange.end(error_response_for(exchange, exchange.error))
        elif upload.is_ready:
            assert exchange.operation_of is not None, "the upload has begun"
            try:
                put = self._placed(exchange, exchange.operation_of(exchange))
                tokens = self.admit(exchange)
            except REFUSALS as error:
                upload.close()
                exchange.end(error_response_for(exchange, error))
            else:
                assert isinstance(put, Put), "only values are uploaded"
                self.batch.puts.submit()
                upload.submit(
                    put, partial(self._end, exchange), exchange.fields.acknowledge(), tokens
                )

    def _end(
        self, exchange: Exchange, outcome: Outcome, operation: Operation | None = None
    ) -> None:
        if outcome.message == REPETITION:
            exchange.is_repetition = True
            exchange.name_line += b"KV-Repeated: true\r\n"
        elif outcome.ending is Ending.ACKED:
            exchange.version = outcome.version
        else:
            outcome = self.batch.view.disclosed(exchange.authorization, exchange.namespace, outcome)
        exchange.end(outcome_response_for(exchange, outcome, operation))

    def admit(self, exchange: Exchange) -> Tokens:
        """Return a write's token in the form in which the leader checks it again.

        Raises RequestError if this process was paused after the write arrived. During the pause the
        client may have given up, and written a newer value through another node. The old write
        would replace it [I10].
        """
        if self.pauses.has_paused_since(exchange.arrived_at):
            raise RequestError(PAUSED.code, PAUSED.message)
        if exchange.authorization is None:
            return ()
        view = self.batch.view
        return view.token_checker.tokens_of_write(view.view or view.open(), exchange.authorization)


def _title_of(exchange: Exchange) -> str:
    """Return the title that a request names, or "". The REST API has only ids, also with dashes."""
    return "" if exchange.route in REST else title_in(exchange.namespace)


def _checked_again(
    operation_of: Callable[[Exchange], Operation], namespace: NamespaceId, exchange: Exchange
) -> Operation:
    """Return the put at the end of an upload. The audit log has noted `namespace` at its start."""
    operation = operation_of(exchange)
    title = _title_of(exchange)
    if operation.namespace != namespace:
        raise failure_of(title_changed(title))
    return named_by(operation, title)
