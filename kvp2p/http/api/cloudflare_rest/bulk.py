"""Serves Cloudflare's bulk requests: put, delete and get many keys.

A body may have 100 MiB, and one invalid item must refuse all of it. So a write has two phases.
First the whole body is read, and each item is checked. Then `value_writer.py` sends the operations
to the node, in as few writes as possible. If one fails, the response lists the keys that are not
known to be written.

Keeps true:
* Nothing is written before the whole body has arrived and every item is valid. If several items
  have the same key, the last one counts.
* If the rows of a request have at most WRITE_BYTES_MAX together, and no value is over 32 KiB, the
  request is stored as one write: either all items are stored, or none.
* The bodies of all requests share a limited memory [I9]. The operations of a small body count
  towards it. A large body has only the operations of its next writes in memory. While a body is
  parsed, other tasks run every few milliseconds.
* The RequestError for an invalid item contains the number of the item.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from time import perf_counter
from typing import Any, Final, Literal, NamedTuple

import msgspec
import trio
from starlette.requests import ClientDisconnect
from starlette.responses import Response

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import (
    BULK_BODY_BYTES_MAX,
    BULK_BYTES_HELD_MAX,
    BULK_GET_BODY_BYTES_MAX,
    BULK_ITEMS_MAX,
    METADATA_BYTES_MAX,
)
from kvp2p.http.api.cloudflare_rest.call import Authorizer, BulkBodyMemory, Call
from kvp2p.http.api.cloudflare_rest.envelope import (
    envelope_around,
    failure_response,
    result_response,
    translate_outcome,
)
from kvp2p.http.api.cloudflare_rest.streamed_response import STREAMS_MAX, StreamedResponse
from kvp2p.http.api.cloudflare_rest.value_writer import RequestClient, ValueWriter
from kvp2p.http.api.guard import ApiGuard, guarded
from kvp2p.http.api.json_responses import begin_write
from kvp2p.http.cloudflare.bulk_get import BulkValues, parse_bulk_get
from kvp2p.http.cloudflare.errors import BAD_BULK_GET, GENERIC, CloudflareError, with_operation
from kvp2p.http.cloudflare.parameters import bounded_metadata, cloudflare_text, expiry_of
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.cache.value_stream import ValueStreams
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.schema.validation.bulk_items import value_of
from kvp2p.schema.validation.json_text import JSON_STRING, encode_metadata, strict_json
from kvp2p.schema.validation.key_validation import require_key
from kvp2p.store.reads.arriving_values import is_pending, read_when_arrived

_TIME_SLICE_SECONDS: Final = 0.003
# How many strings, brackets and commas one item of a request may contain in total.
# A valid item has fewer, because its metadata has at most 1 024 bytes.
_ITEM_PARTS_MAX: Final = 5_000
# The operations of a body up to this size stay in memory, so that it is parsed only once. A larger
# body has large values, and parsing takes a small part of its time. Guess.
_PARSED_ONCE_BYTES_MAX: Final = 8 * 1024 * 1024
_BULK_GET_NAME: Final = "bulk get keys"
_BULK_GET_ERRORS: Final = frozenset({"bad_limit", "bad_query", "bad_request"})

# A function that returns the operation for an item. It raises RequestError if the item is invalid.
ParseItem = Callable[[object], Put | Delete]


class Bulk:
    """The handlers for bulk requests."""

    def __init__(
        self, credentials: Authorizer, writer: ValueWriter, guard: ApiGuard, cache: CacheReads
    ) -> None:
        self._cache = cache
        self._credentials = credentials
        self._guard = guard
        self._writer = writer
        self._body_memory = BulkBodyMemory(BULK_BYTES_HELD_MAX)
        self._streams = ValueStreams(STREAMS_MAX)

    async def put(self, call: Call) -> Response:
        """Store an array of keys with their values."""
        namespace = self._credentials.writable(call, KEYS_LATER)
        now = self._credentials.replica.now()
        return await self._write(call, "put", partial(_put_of, namespace, now))

    async def delete(self, call: Call) -> Response:
        """Delete an array of keys."""
        namespace = self._credentials.writable(call, KEYS_LATER)
        return await self._write(call, "remove key", lambda item: Delete(namespace, _key_of(item)))

    async def _write(self, call: Call, operation: str, parse_item: ParseItem) -> Response:
        with self._body_memory.reserving(guarded(call.request).holder) as reserve:

            def accept(count: int) -> None:
                # Check the token for each part, so that a revocation frees the memory of the body.
                self._credentials.writable(call, KEYS_LATER)
                reserve(count)

            body = await call.body.read(BULK_BODY_BYTES_MAX, accept)
            keys, operations = await _checked_unless_gone(call, body, parse_item, reserve)
            self._credentials.writable(call, keys)  # the token may also have been revoked
            begin_write(call.request)
            client = RequestClient(call.request)
            client.on_outcome = partial(self._guard.log_keys, call.request)
            async with call.body.watching_client(client.notice_disconnect):
                stored = await self._writer.store_all(map(self._placed, operations), client)
        result = {
            "successful_key_count": stored.acked_count,
            "unsuccessful_keys": [key.decode("utf-8") for key in stored.failed_keys],
        }
        if stored.failure is None:
            return result_response(result)
        failure = translate_outcome(stored.failure, operation)
        if not stored.acked_count:
            raise failure
        # Send 504: wrangler treats any 200 as success, and other errors mean *not applied* [I10].
        text = (
            f"Only {stored.acked_count} keys are known to be written. The others: {failure.message}"
        )
        return failure_response(CloudflareError(504, GENERIC, text), result=result)

    def _placed(self, operation: Put | Delete) -> Put | Delete:
        if isinstance(operation, Delete):
            return operation
        return self._credentials.replica.placed(operation, len(operation.value))

    async def get(self, call: Call) -> Response:
        """Return the values of up to a hundred keys."""
        with self._credentials.replica.view() as view:
            self._credentials.namespace(view, call, Permission.READ, KEYS_LATER)
        body = await call.body.read(BULK_GET_BODY_BYTES_MAX, lambda _: None)
        find = partial(self._find, call, bytes(body))
        try:
            return await read_when_arrived(find, self._is_pending, trio.sleep)
        except RequestError as error:
            if error.code in _BULK_GET_ERRORS:
                raise CloudflareError(
                    400, BAD_BULK_GET, with_operation(_BULK_GET_NAME, error.message)
                ) from error
            raise

    def _is_pending(self, at: RowKey) -> bool:
        with self._credentials.replica.view() as view:
            return is_pending(view.transaction, at)

    async def _find(self, call: Call, body: bytes) -> Response:
        request = replace(parse_bulk_get(body), has_expiration=True)
        entry = guarded(call.request)
        before, after = envelope_around("values")
        entry.keys = request.raw_keys
        with ExitStack() as stack:
            view = stack.enter_context(self._credentials.replica.view())
            found = self._credentials.namespace(view, call, Permission.READ, request.raw_keys)
            namespace = found.namespace
            values = BulkValues(view, namespace, request, is_framed=False)
            steps = values.require_json() if request.is_json else values.require_text()
            self._guard.require_bytes(call.request)
            if values.is_small:
                for _ in steps:
                    pass
                return Response(before + values.whole() + after, media_type="application/json")
            streams = self._cache.streams if values.is_cached else self._streams
            stream = streams.open(entry.holder, (namespace, b"many keys"), lambda: values)
            stack.pop_all()  # from now on, the stream closes the view
        # Count the values before other requests run, and their escapes while they are sent.
        stream.body_bytes = values.value_bytes
        stream.on_more_bytes = partial(self._guard.count, call.request)
        stream.on_more_bytes(values.value_bytes)
        await values.fetch(stream, self._cache, entry.holder)
        await stream.check(steps)
        stream.read_ahead()
        return StreamedResponse(stream, {"Content-Type": "application/json"}, before, after)


class _ItemRun(NamedTuple):
    """Items that follow each other in a body, and their operations."""

    place: ItemRange
    operations: list[Put | Delete]


async def _checked_unless_gone(
    call: Call, body: bytearray, parse_item: ParseItem, reserve: Callable[[int], None]
) -> tuple[Iterable[bytes], Iterable[Put | Delete]]:
    """Run `checked_operations`, which may take long. Raises ClientDisconnect if the client goes."""
    failure: Exception = ClientDisconnect()
    operations = None
    with trio.CancelScope() as checking:
        async with call.body.watching_client(checking.cancel):
            try:
                operations = await checked_operations(body, parse_item, reserve)
            except RequestError as error:
                failure = error
    if operations is None or checking.cancel_called:
        raise failure
    return operations


async def checked_operations(
    body: bytearray, parse_item: ParseItem, reserve: Callable[[int], None]
) -> tuple[Iterable[bytes], Iterable[Put | Delete]]:
    """Check all items. Return the keys, and the operation of the last item for each key.

    Raises RequestError if an item is invalid.
    """
    kept: list[Put | Delete] | None = None
    if len(body) <= _PARSED_ONCE_BYTES_MAX:
        with suppress(RequestError):  # without memory for the operations, parse the body twice
            reserve(len(body))
            kept = []
    places: list[ItemRange] = []
    last_numbers: dict[bytes, int] = {}
    slice_ends_at = perf_counter() + _TIME_SLICE_SECONDS
    count = 0
    try:
        for run in _runs(body, parse_item):
            if perf_counter() >= slice_ends_at:  # let other tasks run
                await trio.lowlevel.checkpoint()
                slice_ends_at = perf_counter() + _TIME_SLICE_SECONDS
            if run is None:
                continue
            places.append(run.place)
            last_numbers.update(
                {operation.key: at for at, operation in enumerate(run.operations, count)}
            )
            count += len(run.operations)
            if kept is not None:
                kept += run.operations
    except ValueError as error:
        raise RequestError("bad_request", "The body must be a JSON array") from error
    operations = kept or chain.from_iterable(
        _parse_again(body, place, parse_item) for place in places
    )
    if len(last_numbers) == count:
        return last_numbers, operations
    return last_numbers, (
        operation for at, operation in enumerate(operations) if last_numbers[operation.key] == at
    )


def _runs(body: bytearray, parse_item: ParseItem) -> Iterator[_ItemRun | None]:
    """Parse a body piece by piece. Yield None where other tasks may run.

    msgspec parses many items in one call. Where that fails, the items are parsed one by one. So
    only that slower way rejects a body. Raises ValueError and RequestError.
    """
    begin = _first_item_at(body)
    count = 0
    while True:
        run = _guess_run(body, begin, parse_item)
        if run is not None and count + len(run.operations) <= BULK_ITEMS_MAX:
            yield run
            count += len(run.operations)
            end = run.place[1]
            if body[end] != _COMMA:
                return
        else:
            for place in split_array(body, begin):
                if place is None:
                    yield None
                    continue
                count += 1
                if count > BULK_ITEMS_MAX:
                    text = f"You can send a maximum of {BULK_ITEMS_MAX} keys"
                    raise RequestError("bad_limit", text, BULK_ITEMS_MAX)
                yield _ItemRun(place, [_parse_numbered_item(body, place, parse_item, count)])
                end = place[1]
                # Guess again only after the bytes that the failed guess has read. So the time stays
                # linear.
                if end > begin + _RUN_BYTES_MAX and body[end] == _COMMA:
                    break
            else:
                return
        begin = end + 1


def _guess_run(body: bytearray, begin: int, parse_item: ParseItem) -> _ItemRun | None:
    """Return some items from `begin` on, or None if they are invalid, large or unusual.

    The end of the run is a guess: it may be inside an item. Then the run is not valid JSON.
    """
    stop = begin + _RUN_BYTES_MAX
    between = _BETWEEN_STRINGS if _STRING_START.match(body, begin, stop) else _BETWEEN_OBJECTS
    if found := between.search(body, begin + _RUN_BYTES_MIN, stop):
        end = found.end() - 1
    elif len(body) <= stop and (rest := body[begin:].rstrip(b" \t\n\r")).endswith(b"]"):
        end = begin + len(rest) - 1
    else:
        return None
    try:
        operations = _decode_run(body, (begin, end), parse_item)
    except ValueError, RecursionError, RequestError:
        return None
    return _ItemRun((begin, end), operations) if operations else None


def _decode_run(body: bytearray, place: ItemRange, parse_item: ParseItem) -> list[Put | Delete]:
    return list(map(parse_item, _RUN_DECODER.decode(b"[" + body[place[0] : place[1]] + b"]")))


def _parse_again(body: bytearray, place: ItemRange, parse_item: ParseItem) -> list[Put | Delete]:
    """Return the operations of a run that was checked."""
    if place[1] - place[0] <= _RUN_BYTES_MAX:
        with suppress(ValueError, RecursionError):
            return _decode_run(body, place, parse_item)
    return [_parse_numbered_item(body, place, parse_item, 0)]


def _parse_numbered_item(
    body: bytearray, item_range: ItemRange, parse_item: ParseItem, number: int
) -> Put | Delete:
    begin, end = item_range
    item = strict_json(bytes(memoryview(body)[begin:end]))
    try:
        return parse_item(item)
    except RequestError as error:
        raise RequestError(
            error.code, f"Item {number}: {cloudflare_text(error)}", error.limit
        ) from error


def _key_of(item: object) -> bytes:
    if not isinstance(item, str):
        raise RequestError("bad_request", "a key must be a string")
    key = item.encode("utf-8", "surrogatepass")
    require_key(key)
    return key


def _put_of(namespace: NamespaceId, now: float, item: object) -> Put:
    if not isinstance(item, dict):
        raise RequestError(
            "bad_request", 'an item must be an object: {"key": "...", "value": "..."}'
        )
    key = _key_of(item.get("key"))
    if len(item) == 2 and "value" in item:  # the usual item
        return Put(namespace, key, value_of(item))
    seconds = {
        name.encode("ascii"): str(item[name]).encode("utf-8", "replace")
        for name in ("expiration", "expiration_ttl")
        if item.get(name) is not None
    }
    expires_at, expires_in = expiry_of(seconds, lambda: now)
    metadata = item.get("metadata")
    compact = bounded_metadata(None if metadata is None else encode_metadata(metadata))
    return Put(namespace, key, value_of(item), compact, expires_at, expires_in=expires_in)


ItemRange = tuple[int, int]

_OPENING: Final = re.compile(rb"[ \t\n\r]*+\[")
_SPACE: Final = re.compile(rb"[ \t\n\r]*+")
_TOKEN: Final = re.compile(JSON_STRING + rb"|[\[\]{},]", re.DOTALL)
_TOKENS_PER_STEP: Final = 4_096  # a step takes about 2 ms (measured)
_COMMA: Final = ord(",")

# A run of the shortest items takes 4 ms at the lower size. The upper one limits the objects that
# msgspec creates, which may take thirty times as much.
_RUN_BYTES_MIN: Final = 16 * 1024
_RUN_BYTES_MAX: Final = 128 * 1024
_STRING_START: Final = re.compile(rb'[ \t\n\r]*+"')
_BETWEEN_STRINGS: Final = re.compile(rb'"\s*+,(?=\s*+")')
_BETWEEN_OBJECTS: Final = re.compile(rb'\}\s*+,(?=\s*+\{\s*+"(?:key|value|base64|meta|expir))')
_Member = Literal["key", "value", "base64", "metadata", "expiration", "expiration_ttl"]
_RUN_DECODER: Final = msgspec.json.Decoder(list[str | dict[_Member, Any]])


def _first_item_at(body: bytes | bytearray) -> int:
    opening = _OPENING.match(body)
    if opening is None:
        raise ValueError("the array does not begin with [")
    return opening.end()


def split_array(body: bytes | bytearray, begin: int = 0) -> Iterator[ItemRange | None]:
    """Yield where each item of a JSON array begins and ends in the body, without parsing it.

    `begin` is the start of an item, from which to continue.

    It also yields None about every 2 ms, so that the caller can let other tasks run. Raises
    ValueError if the body is not an array, and RequestError for an item with too many parts.

    * The array is valid JSON if each of its items is valid JSON. So a caller that parses all items
      has checked the whole array.
    * No Python object is created for the whole array, which would take too much memory [I9].
    * The time is linear in the length of the body, even if the body is invalid.
    """
    begin = begin or _first_item_at(body)
    depth = 0
    count_before = 0
    for count, token in enumerate(_TOKEN.finditer(body, begin), 1):
        if count % _TOKENS_PER_STEP == 0:
            yield None
        if count - count_before > _ITEM_PARTS_MAX:
            raise RequestError(
                "bad_request",
                f"An item has more than {_ITEM_PARTS_MAX} strings, brackets and commas. Its "
                f"metadata may have {METADATA_BYTES_MAX} bytes",
            )
        at = token.start()
        match body[at : at + 1]:
            case b'"':
                pass
            case b"[" | b"{":
                depth += 1
            case b",":
                if not depth:
                    yield begin, at
                    begin = at + 1
                    count_before = count
            case _ if depth:
                depth -= 1
            case _:
                if body[begin - 1] == _COMMA or not _SPACE.fullmatch(body, begin, at):
                    yield begin, at
                if body[at : at + 1] != b"]" or not _SPACE.fullmatch(body, at + 1):
                    raise ValueError("the array does not end with the body")
                return
    raise ValueError("the array does not end")
