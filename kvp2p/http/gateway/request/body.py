"""The body of a request while it arrives.

Decides: whether a body is kept in memory, uploaded to the node in chunks, forwarded or dropped.
Keeps true: the bodies that this process holds fit into its `BodyMemory` [I9]. A body is kept only
if its token has the necessary permission, so clients without a token cannot use up this memory.
A token has a share of it.
Each is held in one piece: a list of parts took twenty times the memory when the parts were tiny.
"""

from dataclasses import dataclass
from typing import Final, Protocol

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.limits import (
    ATOMIC_BODY_BYTES_MAX,
    ATOMIC_BYTES_MAX,
    BATCH_BODY_BYTES_MAX,
    BULK_BODY_BYTES_MAX,
    BULK_GET_BODY_BYTES_MAX,
    FLAG_CONTEXT_BYTES_MAX,
    FLAG_TRIAL_BYTES_MAX,
    INLINE_VALUE_BYTES_MAX,
    URL_TOKEN_BODY_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from kvp2p.http.cloudflare.errors import CloudflareError
from kvp2p.http.cloudflare.form import ValueForm, form_of
from kvp2p.http.gateway.current_view import WRITE, CurrentView
from kvp2p.http.gateway.request.exchange import EVALUATIONS, FORWARDED, Exchange, Route
from kvp2p.http.gateway.request.headers import HeaderFields
from kvp2p.http.uploads import BodyMemory
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, Holder
from kvp2p.schema.error_statuses import value_too_large

# The gateway rejects a body that is too large (status 413). If the body is not longer than this,
# the gateway reads and drops all of it, so that the connection stays usable. Otherwise it closes
# the connection.
HTTP_DISCARDED_BODY_BYTES_MAX: Final = VALUE_BYTES_MAX + 1024 * 1024
_OVERLOADED: Final = (
    "this gateway is receiving too many values, in all or of this token; nothing was stored; "
    "retry later"
)
_REST_VALUE: Final = Route.REST_VALUE  # its body may be a form
# The api process rejects a body over its own limit. The client can still finish sending it.
_FORWARDED_BYTES_MAX: Final = BULK_BODY_BYTES_MAX + HTTP_DISCARDED_BODY_BYTES_MAX


def is_for_outbox(view: CurrentView, exchange: Exchange) -> bool:
    """Return whether a write that prefers `respond-async` is queued. All others are just done."""
    return view.replica.is_edge and exchange.route in (Route.KEY, Route.NAMESPACE)


class RequestQueue(Protocol):
    """Receives the parsed requests: the `Pipeline`, which documents these methods."""

    def add(self, exchange: Exchange) -> None: ...

    def add_large(self, exchange: Exchange) -> None: ...

    def end_large(self, exchange: Exchange) -> None: ...

    def send_continue(self) -> None: ...

    def reject(self, exchange: Exchange, error: RequestError) -> None: ...


@dataclass(frozen=True, slots=True)
class BodyRules:
    """The rules and the memory for the bodies of all connections."""

    view: CurrentView
    memory: BodyMemory

    def kept_bytes_max(self, exchange: Exchange) -> int:
        """Return how much of a body may be kept in memory, or 0 if it must be dropped."""
        permission = WRITE
        if exchange.method == b"PUT" and exchange.key:
            is_queued = exchange.fields.prefers_async and is_for_outbox(self.view, exchange)
            is_atomic = is_queued or exchange.has_idempotency_key
            bytes_max = ATOMIC_BYTES_MAX if is_atomic else INLINE_VALUE_BYTES_MAX
        elif exchange.route in EVALUATIONS:
            bytes_max = FLAG_CONTEXT_BYTES_MAX
            permission = Permission.EVALUATE
        elif exchange.method == b"POST" and exchange.route is Route.NAMESPACE:
            bytes_max = ATOMIC_BODY_BYTES_MAX
        elif exchange.route is Route.FLAG_TRIAL:
            bytes_max = FLAG_TRIAL_BYTES_MAX
        elif exchange.route is Route.BATCH:
            bytes_max = BATCH_BODY_BYTES_MAX
        elif exchange.route is Route.BINDING_BULK:
            bytes_max = BULK_GET_BODY_BYTES_MAX
            permission = Permission.READ
        elif exchange.route is Route.URL_TOKEN:
            bytes_max = URL_TOKEN_BODY_BYTES_MAX
            permission = Permission.READ
        else:
            return 0
        if exchange.authorization is None:
            return bytes_max
        try:
            token = self.view.token(exchange.authorization)
        except RequestError, StoreError:
            return 0  # the router will answer with the error
        return bytes_max if token.has(permission) else 0

    def keep_whole(self, exchange: Exchange, body: bytes) -> bool:
        """Store a body that has arrived with its head. Return False if it needs a `RequestBody`."""
        size = len(body)
        if exchange.route is _REST_VALUE or size > self.kept_bytes_max(exchange):
            return False
        exchange.holder = self.holder(exchange)
        if not self.memory.reserve(size, exchange.holder):
            return False
        exchange.body = body
        exchange.body_bytes = size
        exchange.value_bytes = size
        return True

    def holder(self, exchange: Exchange) -> Holder:
        """Return whose share a body uses. Call this right after `kept_bytes_max` has allowed it."""
        authorization = exchange.authorization
        return NO_TOKEN if authorization is None else self.view.holder(authorization)


class RequestBody:
    """One body. The results go to `exchange`, and the exchange goes to `queue`."""

    _content: bytes | bytearray | None = None  # None: the body is uploaded or dropped
    _form: ValueForm | None = None
    _kept_bytes_max = 0

    def __init__(self, exchange: Exchange, queue: RequestQueue, rules: BodyRules) -> None:
        self.exchange = exchange
        self._queue = queue
        self._rules = rules
        self._is_forwarded = exchange.route in FORWARDED

    def begin(self, fields: HeaderFields) -> None:
        """Prepare for the body that the head announces. Raises RequestError."""
        exchange = self.exchange
        length = fields.content_length
        if length > HTTP_DISCARDED_BODY_BYTES_MAX:
            self._require_readable(length, is_all=True)
        self._kept_bytes_max = self._rules.kept_bytes_max(exchange)
        if self._kept_bytes_max:
            self._content = b""
            exchange.holder = self._rules.holder(exchange)
        if exchange.route is _REST_VALUE:
            self._form = form_of(fields.values.get(b"content-type", b""))
        if self._is_forwarded:
            self._queue.add_large(exchange)
        elif length > max(INLINE_VALUE_BYTES_MAX, self._kept_bytes_max) and self._form is None:
            if length > VALUE_BYTES_MAX and fields.expects_continue:
                raise value_too_large(length)
            if length > VALUE_BYTES_MAX:
                self.drop()
            elif exchange.method == b"PUT" and (self._kept_bytes_max or fields.expects_continue):
                # Start the upload before the body arrives. So a client that waits for
                # "100 Continue" can get an error before it sends the body.
                self._start_upload(b"")
        if fields.expects_continue:
            self._queue.send_continue()

    def _require_readable(self, body_bytes: int, *, is_all: bool) -> None:
        """Raise RequestError for a body that is too large even to read and drop it."""
        if not self._is_forwarded:
            raise value_too_large(body_bytes, is_all=is_all)
        if body_bytes > _FORWARDED_BYTES_MAX:
            message = f"The body has more than {BULK_BODY_BYTES_MAX} bytes."
            raise RequestError("value_too_large", message, BULK_BODY_BYTES_MAX)

    def receive(self, part: bytes) -> None:
        """Receive a part of the body. Raises RequestError.

        A value that is a little too large is read and dropped, so that the connection stays usable.
        """
        exchange = self.exchange
        exchange.body_bytes += len(part)
        if exchange.body_bytes > HTTP_DISCARDED_BODY_BYTES_MAX:
            self._require_readable(exchange.body_bytes, is_all=False)
        if self._form is not None:
            part = self._read_form(self._form, part)
        exchange.value_bytes += len(part)
        content = self._content
        if exchange.value_bytes > VALUE_BYTES_MAX and not self._is_forwarded:
            self.drop()
        elif content is None:
            if exchange.upload is not None:
                exchange.upload.feed(part)
        elif exchange.value_bytes > self._kept_bytes_max:
            self._start_upload(part)
        elif not self._rules.memory.reserve(len(part), exchange.holder):
            self.drop()
            exchange.error = RequestError("overloaded", _OVERLOADED)
        elif isinstance(content, bytearray):
            content += part
        else:  # most bodies have only one part: keep it without a copy
            self._content = bytearray(content) + part if content else part

    def _read_form(self, form: ValueForm, part: bytes | None) -> bytes:
        """Return the bytes of the value in a part of a form. None is the end of the form."""
        if self._kept_bytes_max and self.exchange.error is None:
            try:
                if part is not None:
                    return form.feed(part)
                self.exchange.form_metadata = form.finish()
            except (RequestError, CloudflareError) as error:
                self.drop()
                self.exchange.error = error
        return b""

    def _start_upload(self, part: bytes) -> None:
        exchange = self.exchange
        early = self._content
        self.drop()
        if exchange.is_key_write:  # no other request needs a large body
            self._queue.add_large(exchange)
            assert exchange.upload is not None, "`add_large` sets it"
            for piece in (early, part):
                if piece:
                    exchange.upload.feed(bytes(piece))

    def finish(self) -> None:
        """Store the complete body in its exchange, and pass this on."""
        exchange = self.exchange
        if self._form is not None:
            self._read_form(self._form, None)
        if exchange.upload is None:
            exchange.body = None if self._content is None else bytes(self._content)
            self._queue.add(exchange)
            return
        if exchange.value_bytes > VALUE_BYTES_MAX and not self._is_forwarded:
            exchange.error = value_too_large(exchange.value_bytes)
        self._queue.end_large(exchange)

    def drop(self) -> None:
        """Drop the received part of the body, and the rest when it arrives. Idempotent."""
        if self.exchange.upload is not None:
            self.exchange.upload.close()
        content, self._content = self._content, None
        if content:
            self._rules.memory.release(len(content), self.exchange.holder)
