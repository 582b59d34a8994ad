"""Single values, their metadata, the forms in which clients send both, and lists of keys.

Keeps true:
* If the body is not a form, the whole body is the value, whatever its content type. The live
  service does the same: it even stores the JSON in which old SDKs send a value and its metadata.
* A put replaces the whole entry. So a put without metadata removes the previous metadata, and a put
  without an expiry removes the previous expiry.
"""

from __future__ import annotations

import json
from contextlib import ExitStack
from typing import Final

import trio
from python_multipart.exceptions import FormParserError
from python_multipart.multipart import MultipartParser, parse_options_header
from starlette.responses import Response

from kvp2p.core.data.entry import is_chunked, row_expires_at, row_value_at
from kvp2p.core.data.operations import Delete, Ending, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    API_BODY_BYTES_MAX,
    HTTP_DISCARDED_BODY_BYTES_MAX,
    LIST_KEYS_MAX,
    VALUE_BYTES_MAX,
)
from kvp2p.server.api.cloudflare.call import Authorizer, Call
from kvp2p.server.api.cloudflare.envelope import (
    BAD_LIST_LIMIT,
    GENERIC,
    CloudflareError,
    result_response,
    translate_outcome,
)
from kvp2p.server.api.cloudflare.streamed_response import STREAMS_MAX, StreamedResponse
from kvp2p.server.api.cloudflare.value_writer import IncomingValue, RequestClient, ValueWriter
from kvp2p.server.api.guard import guarded
from kvp2p.server.api.json_responses import begin_write
from kvp2p.server.http.cloudflare_rules import (
    bounded_metadata,
    expiry_of,
    metadata_of_field,
    require_key_bytes,
)
from kvp2p.server.http.error_statuses import value_too_large
from kvp2p.server.http.value_stream import ValueStreams
from kvp2p.store.reads.large_values import chunk_list_of
from kvp2p.store.reads.listing import ListedKey, metadata_of

_LIST_KEYS_MIN = 10


class Values:
    """The handlers for keys."""

    def __init__(self, credentials: Authorizer, writer: ValueWriter) -> None:
        self._credentials = credentials
        self._replica = credentials.replica
        self._writer = writer
        self._streams = ValueStreams(STREAMS_MAX)

    async def get(self, call: Call) -> Response:  # async is required by Handler
        """Return a value, without a JSON envelope."""
        with ExitStack() as stack:
            view = stack.enter_context(self._replica.view())
            namespace = self._credentials.namespace(view, call, Permission.READ).namespace
            key = call.key()
            row = view.shown_row(namespace, key)
            if row is None or view.is_hidden(row):
                raise RequestError("key_not_found", "there is no value under this key")
            headers = {"Content-Type": "application/octet-stream", "Cache-Control": "no-store"}
            if expires_at := row_expires_at(row):
                headers["expiration"] = str(expires_at)
            if not is_chunked(row):
                return Response(row[row_value_at(row) :], headers=headers)
            chunks = chunk_list_of(row)
            stream = self._streams.open((namespace, key), lambda: view.open_value(chunks))
            stack.pop_all()  # from now on, the stream closes the view
            stream.read_ahead()
            return StreamedResponse(stream, {**headers, "Content-Length": str(chunks.value_bytes)})

    async def metadata(self, call: Call) -> Response:  # async is required by Handler
        """Return the metadata of a key, or null if it has none."""
        with self._replica.view() as view:
            namespace = self._credentials.namespace(view, call, Permission.READ).namespace
            row = view.shown_row(namespace, call.key())
            if row is None or view.is_hidden(row):
                raise RequestError("key_not_found", "there is no value under this key")
            return result_response(json.loads(metadata_of(row) or b"null"))

    async def put(self, call: Call) -> Response:
        self._credentials.writable(call)
        key = call.key()
        expires_at, expires_in = expiry_of(call.query, self._replica.now())
        incoming = IncomingValue(self._writer)
        try:
            metadata = metadata_of_field(await _receive(call, incoming))
            if incoming.value_bytes > VALUE_BYTES_MAX:
                raise value_too_large(incoming.value_bytes)
            namespace = self._credentials.writable(call)  # the token may have been revoked
            put = Put(namespace, key, b"", metadata, expires_at, expires_in=expires_in)
            begin_write(call.request)
            client = RequestClient(call.request)
            client.on_disconnect = incoming.notice_disconnect
            async with call.body.watching_client(client.notice_disconnect):
                outcome = await incoming.store(put, client)
        finally:
            incoming.close()
        if outcome.ending is not Ending.ACKED:
            raise translate_outcome(outcome, "put")
        guarded(call.request).version = outcome.version
        return result_response({})

    async def delete(self, call: Call) -> Response:
        """Delete a key. A missing key is not an error."""
        namespace = self._credentials.writable(call)
        outcome = await call.write(self._writer.node, [Delete(namespace, call.key())], "remove key")
        guarded(call.request).version = outcome.version
        return result_response({})

    async def list(self, call: Call) -> Response:
        """Return a page of keys. The cursor of the last page is "", so clients stop there."""
        with self._replica.view() as view:
            namespace = self._credentials.namespace(view, call, Permission.READ).namespace
        limit = call.number(b"limit", LIST_KEYS_MAX)
        if limit is None or limit < _LIST_KEYS_MIN:
            raise CloudflareError(
                400, BAD_LIST_LIMIT, f"limit argument must be at least {_LIST_KEYS_MIN}"
            )
        if limit > LIST_KEYS_MAX:
            raise CloudflareError(
                400, BAD_LIST_LIMIT, f"limit argument must be at most {LIST_KEYS_MAX}"
            )
        prefix = call.query.get(b"prefix", b"")
        require_key_bytes(prefix)
        cursor = call.query.get(b"cursor", b"").decode("utf-8", "replace") or None
        try:
            page = self._replica.list(namespace, prefix, limit, cursor)
            # Where many keys were deleted, a page can be empty although more keys follow. Skip such
            # pages, because SDKs stop at an empty page.
            while not page.keys and page.cursor:
                await trio.lowlevel.checkpoint()
                page = self._replica.list(namespace, prefix, limit, page.cursor)
        except RequestError as error:
            raise (
                RequestError(error.code, "Invalid cursor") if error.code == "bad_cursor" else error
            ) from error
        return result_response(
            [_key_as_json(one) for one in page.keys],
            {"count": len(page.keys), "cursor": page.cursor or ""},
        )


async def _receive(call: Call, incoming: IncomingValue) -> bytes | None:
    """Pass the value in the body to `incoming`. Return the metadata in the body, or None."""
    boundary = boundary_of(call.request.headers.get("content-type", ""))
    form = None if boundary is None else ValueForm(boundary)
    while part := await call.body.next_part():
        value = part if form is None else form.feed(part)
        if value:
            await incoming.feed(value)
        if call.body.received_bytes > HTTP_DISCARDED_BODY_BYTES_MAX:
            declared = call.request.headers.get("content-length", "")
            raise value_too_large(
                int(declared) if form is None and declared.isdigit() else incoming.value_bytes
            )
    if form is None:
        return None
    form.finish()
    return None if form.metadata is None else bytes(form.metadata)


def _key_as_json(one: ListedKey) -> dict[str, object]:
    listed: dict[str, object] = {"name": one.key.decode("utf-8", "replace")}
    if one.expires_at:
        listed["expiration"] = one.expires_at
    if one.metadata is not None:
        listed["metadata"] = json.loads(one.metadata)
    return listed


_MALFORMED: Final = "The body is not valid multipart/form-data"
_HEADER_BYTES_MAX: Final = 8 * 1024  # the limit for one header line; a guess


def _invalid_form(text: str) -> CloudflareError:
    return CloudflareError(400, GENERIC, text)


def boundary_of(content_type: str) -> bytes | None:
    """Return the boundary of a form, or None if the body is not a form.

    Raises CloudflareError for a form without a boundary.
    """
    kind, options = parse_options_header(content_type)
    if kind != b"multipart/form-data":
        return None
    boundary = options.get(b"boundary")
    if not boundary:
        raise _invalid_form(_MALFORMED)
    return boundary


class ValueForm:
    """A form (RFC 7578, 2015) in which wrangler and the SDKs send a value. It arrives in pieces.

    Only the fields `value` and `metadata` are used. The value is never converted, whatever the
    content type of its field is. It is passed on piece by piece, and not kept [I9]. `metadata` is
    the text of its field, or None. Raises CloudflareError if the form is invalid.
    """

    def __init__(self, boundary: bytes) -> None:
        self.metadata: bytearray | None = None
        self._has_value = False
        self._is_whole = False
        # The current header line, and the name of the current form field.
        self._header_name = b""
        self._header_value = b""
        self._field = b""
        self._value = bytearray()
        try:
            self._parser = MultipartParser(
                boundary,
                {
                    "on_part_begin": self._begin_part,
                    "on_part_data": self._add_data,
                    "on_header_field": self._add_header_name,
                    "on_header_value": self._add_header_value,
                    "on_header_end": self._end_header,
                    "on_headers_finished": self._begin_data,
                    "on_end": self._end,
                },
            )
        except FormParserError as error:
            raise _invalid_form(_MALFORMED) from error

    def feed(self, part: bytes) -> bytes:
        """Parse the next piece of the body, and return the bytes of the value in it."""
        try:
            self._parser.write(part)
        except FormParserError as error:
            raise _invalid_form(_MALFORMED) from error
        value, self._value = self._value, bytearray()
        return bytes(value)

    def finish(self) -> None:
        """Check the form after its last piece. Raises CloudflareError if the end or the value is
        missing.
        """
        if not self._is_whole:
            raise _invalid_form(_MALFORMED)
        if not self._has_value:
            raise _invalid_form("Missing value field")

    def _begin_part(self) -> None:
        self._field = b""

    def _add_header_name(self, data: bytes, start: int, end: int) -> None:
        self._header_name += data[start:end]
        self._check_header_bytes()

    def _add_header_value(self, data: bytes, start: int, end: int) -> None:
        self._header_value += data[start:end]
        self._check_header_bytes()

    def _check_header_bytes(self) -> None:
        if len(self._header_name) + len(self._header_value) > _HEADER_BYTES_MAX:
            raise _invalid_form(_MALFORMED)

    def _end_header(self) -> None:
        name, self._header_name = self._header_name, b""
        value, self._header_value = self._header_value, b""
        if name.lower() == b"content-disposition":
            _, options = parse_options_header(value)
            self._field = options.get(b"name", b"")

    def _begin_data(self) -> None:
        if self._field == b"value":
            if self._has_value:
                raise _invalid_form("The body has two value fields")
            self._has_value = True
        elif self._field == b"metadata":
            if self.metadata is not None:
                raise _invalid_form("The body has two metadata fields")
            self.metadata = bytearray()

    def _add_data(self, data: bytes, start: int, end: int) -> None:
        if self._field == b"value":
            self._value += data[start:end]
        elif self._field == b"metadata" and self.metadata is not None:
            self.metadata += data[start:end]
            if len(self.metadata) > API_BODY_BYTES_MAX:
                bounded_metadata(bytes(self.metadata))  # raises: the metadata is too long

    def _end(self) -> None:
        self._is_whole = True
