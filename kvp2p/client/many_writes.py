"""The requests of `put_many` and `delete_many`: batches, and a PUT for each large value.

Decides: which keys share a request, and when the remaining keys are not sent.
Keeps true:
* I10. Each key ends as written, refused or unknown. It is sent again only with proof that it was
  not applied, by the rule of `failure_of`.
* An invalid argument raises before the first request, so no outcome is lost.
In and out: operations in; steps, and then the versions or BatchIncomplete, out.
"""

import json
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from kvp2p.client.errors import (
    BatchIncomplete,
    OutcomeUnknown,
    RequestFailed,
    Unavailable,
    failure_of,
)
from kvp2p.client.failover import Nodes, Rounds, target_of
from kvp2p.client.steps import Plan
from kvp2p.core.limits import BATCH_BODY_BYTES_MAX, BATCH_OPERATIONS_MAX, INLINE_VALUE_BYTES_MAX
from kvp2p.schema.documents import KeyDelete, KeyPut, WrittenVersion, operation_document
from kvp2p.schema.response import Headers, Response

# About one write of the leader. So several batches fit into the share of a token.
BATCH_BYTES: Final = BATCH_BODY_BYTES_MAX // 2
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False)

_KeyEnd = str | RequestFailed | OutcomeUnknown  # the text is a version


class _KeyResult(msgspec.Struct):
    version: str = ""
    status: int = 0
    error: dict[str, object] = {}


class _BatchResults(msgspec.Struct):
    results: list[_KeyResult]


class ManyWrites:
    """The writes of one call. Raises TypeError and ValueError for invalid operations."""

    def __init__(
        self, nodes: Nodes, headers: Headers, operations: Iterable[KeyPut | KeyDelete]
    ) -> None:
        self._nodes = nodes
        self._headers = headers
        self.keys: dict[str, KeyPut | KeyDelete] = {}
        self._batches: list[dict[str, str]] = []  # the JSON of each operation, by its key
        self._large: list[KeyPut] = []
        self._ends: dict[str, _KeyEnd] = {}
        texts: dict[str, str] = {}
        for operation in operations:
            if operation.key in self.keys:
                if operation != self.keys[operation.key]:
                    raise ValueError(f"the key {operation.key!r} has two different operations")
                continue
            self.keys[operation.key] = operation
            if isinstance(operation, KeyPut) and _is_large(operation.value):
                _ENCODER.encode(operation_document(replace(operation, value="")))  # may raise
                self._large.append(operation)
                continue
            texts[operation.key] = _ENCODER.encode(operation_document(operation))
        batch_bytes = 0
        for key in sorted(texts):  # sorted keys share pages, so the nodes write less
            text = texts[key]
            batch_bytes += len(text) + 1
            is_full = not self._batches or len(self._batches[-1]) == BATCH_OPERATIONS_MAX
            if is_full or batch_bytes > BATCH_BYTES:
                self._batches.append({})
                batch_bytes = len(text) + 1
            self._batches[-1][key] = text

    def send(
        self, namespace: str, put_large: Callable[[KeyPut], Plan[WrittenVersion]]
    ) -> Plan[dict[str, str]]:
        """Send all requests, one after the other. Raises BatchIncomplete.

        The call gives up when no node serves a request in time, or when each node has left a whole
        request unknown. Large values come last, because a failure of the bucket concerns only them.
        """
        target = target_of(namespace, batch=True)
        requests: list[tuple[Iterable[str], Callable[[], Plan[None]]]] = [
            *((batch, partial(self._send_batch, target, batch)) for batch in self._batches),
            *(([put.key], partial(self._send_large, put, put_large)) for put in self._large),
        ]
        unknown_count = 0  # requests in a row
        for keys, send in requests:
            yield from send()
            ends = [self._ends[key] for key in keys]
            is_unknown = all(isinstance(end, OutcomeUnknown) for end in ends)
            unknown_count = unknown_count + 1 if is_unknown else 0
            is_unavailable = all(isinstance(end, Unavailable) for end in ends)
            if is_unavailable or unknown_count == len(self._nodes.urls):
                message = f"the key was not sent, because earlier ones failed: {ends[0]}"
                unsent = Unavailable("not_sent", message)
                self._ends = dict.fromkeys(self.keys, unsent) | self._ends
                break
        return self._versions()

    def _versions(self) -> dict[str, str]:
        ends = {key: self._ends[key] for key in self.keys}
        written = {key: end for key, end in ends.items() if isinstance(end, str)}
        if len(written) == len(ends):
            return written
        raise BatchIncomplete(
            written,
            {key: end for key, end in ends.items() if isinstance(end, RequestFailed)},
            {key: end for key, end in ends.items() if isinstance(end, OutcomeUnknown)},
        )

    def _send_large(
        self, put: KeyPut, put_large: Callable[[KeyPut], Plan[WrittenVersion]]
    ) -> Plan[None]:
        try:
            self._ends[put.key] = yield from put_large(put)
        except (RequestFailed, OutcomeUnknown) as failure:
            self._ends[put.key] = failure
        except ValueError as error:  # HTTP cannot carry its key or a header
            self._ends[put.key] = RequestFailed("bad_request", str(error))

    def _send_batch(self, target: str, batch: dict[str, str]) -> Plan[None]:
        """Send a batch, and then again those of its keys that a node may accept later."""
        nodes = self._nodes
        rounds = Rounds(nodes, nodes.retry_s)
        while True:
            body = f"[{','.join(batch.values())}]".encode("ascii")
            try:
                response = yield from nodes.write(
                    "POST", target, self._headers, body, rounds=rounds
                )
            except (RequestFailed, OutcomeUnknown) as failure:
                self._ends |= dict.fromkeys(batch, failure)
                return
            ends = dict(zip(batch, key_ends(response, len(batch), rounds.url), strict=True))
            self._ends |= ends
            kinds = set(map(type, ends.values()))
            if kinds & {Unavailable, OutcomeUnknown}:
                nodes.addresses.note_failure(rounds.node, is_refusal=OutcomeUnknown not in kinds)
            again = {
                key: end
                for key, end in ends.items()
                if isinstance(end, RequestFailed) and (end.retryable or end.is_misdirected)
            }
            if not again:
                return
            if len(again) < len(batch):
                rounds.start_again(nodes.retry_s)
            batch = {key: batch[key] for key in again}
            try:
                yield from rounds.move_on(next(iter(again.values())))
            except RequestFailed:
                return


def _is_large(value: bytes | str) -> bool:
    size = len(value.encode()) if isinstance(value, str) else memoryview(value).nbytes
    return size > INLINE_VALUE_BYTES_MAX


def key_ends(response: Response, count: int, url: str) -> list[_KeyEnd]:
    """Return the outcome of each key. An error counts as if it were the response to a PUT."""
    try:
        results = msgspec.json.decode(response.body, type=_BatchResults).results
    except msgspec.DecodeError:
        results = []
    if len(results) != count:
        return [failure_of(response, url, is_write=True)] * count

    def failure(result: _KeyResult) -> RequestFailed | OutcomeUnknown:
        body = msgspec.json.encode(result)
        own = Response(result.status, response.raw_headers, body)
        return failure_of(own, url, is_write=True)

    return [result.version or failure(result) for result in results]
