"""Evaluates feature flags for the providers of OpenFeature, over their protocol OFREP.

This is remote evaluation: a program sends a *context*, such as the id of its user, and gets the
value of one flag or of all. The gateway reads the flags from its own store, and runs their rules
(`rules.py`). An event stream tells the program when to ask again.

Keeps true:
* Only a namespace of flags is served. So the permission `evaluate` reveals no other values.
* All flags of a response come from one transaction. Its ETag is the hash of its body.
* An event has a version, but no key and no value.
* A token has one long evaluation of all flags at a time, and other requests run meanwhile [I9].
In and out: exchanges in; their responses are returned, or set later. Raises one of REFUSALS.
Source: *OpenFeature Remote Evaluation Protocol* 0.3.0. The reason DEFAULT is flagd's.
"""

import re
from binascii import hexlify
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from time import monotonic, thread_time
from typing import Final
from urllib.parse import quote

import trio
from xxhash import xxh3_128_hexdigest

from kvp2p.core.data.system_rows import ALL_KEYS, Permission, common_prefix
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version, parse_version
from kvp2p.core.limits import (
    ACCESS_CACHED_MAX,
    FLAG_CONTEXT_BYTES_MAX,
    FLAGS_SECONDS_MAX,
    HTTP_LISTS_AHEAD_SECONDS_MAX,
    HTTP_READING_SECONDS,
)
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.flags.evaluation import Context, FlagCache, failure
from kvp2p.http.gateway.flags.rule_values import parse_value
from kvp2p.http.gateway.native.watch import Encoder, Watcher, Watchers
from kvp2p.http.gateway.request.exchange import Exchange, Response
from kvp2p.http.gateway.request.query import parse_query
from kvp2p.http.gateway.response.responses import HEADS, json_response
from kvp2p.http.gateway.response.values import ValueResponses
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.fair_shares import StepQueue
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.runtime.tokens.url_tokens import stream_token
from kvp2p.runtime.url_paths import decode_key, title_in
from kvp2p.store.reads.listing import flag_rows
from kvp2p.store.reads.watch import Event, EventKind, Watch

_EVALUATE: Final = Permission.EVALUATE
# The web provider fetches when no event has come for 50 ms. So it needs pauses between events.
_EVENT_PAUSE_SECONDS: Final = 0.075
_REFETCH: Final = b'event: message\ndata: {"type":"refetchEvaluation","etag":"'
# The path under which a proxy serves the node. A false one harms only the client that sends it.
_PROXY_PATH: Final = re.compile(rb"\nx-forwarded-prefix: *((?:/[\w.~-]++)++)/?\r", re.IGNORECASE)
_NO_NAMESPACE: Final = (
    "/ofrep needs a token that has exactly one namespace of flags at this node; create one with "
    "`kvp2p token create NAME --evaluate NAMESPACE`, or use /flags/NAMESPACE/ofrep"
)
_ALL: Final = (
    b'{"flags":[%b],"eventStreams":[{"type":"sse",'
    b'"endpoint":{"requestUri":"%b/flags/%b/events?token=%b"}}]}'
)


class OfrepHandler:
    """Serves /flags and /ofrep. A request waits up to `wait_ms` for the version of its event."""

    def __init__(
        self, values: ValueResponses, watchers: Watchers, node: NodeClient, wait_ms: int
    ) -> None:
        self._view: CurrentView = values.view
        self._values = values
        self._delayed = values.delayed
        self._watchers = watchers
        self._node = node
        self._wait_ms = wait_ms
        self.cache = FlagCache()
        self._long_evaluations = StepQueue()

    def choose_namespace(self, exchange: Exchange) -> None:
        """Set the namespace of a request under /ofrep, if its token has only one with flags."""
        view = self._view.open()
        checker = self._view.token_checker
        if found := checker.only_namespace_of_flags(view, exchange.authorization or b""):
            exchange.namespace = hexlify(found)

    def _namespace(self, exchange: Exchange, keys: Sequence[bytes] = KEYS_LATER) -> NamespaceId:
        if not exchange.namespace:
            self._view.token(exchange.authorization)  # raises 401 for an invalid token
            raise RequestError("bad_namespace", _NO_NAMESPACE)
        if exchange.fields.has_options:
            exchange.fields.require_local("an evaluation")
        return self._view.authorize(exchange.authorization, exchange.namespace, _EVALUATE, keys)

    def one(self, exchange: Exchange) -> bytes:
        """Evaluate one flag."""
        key = decode_key(exchange.key)
        row = self._view.open().visible_row(self._namespace(exchange, (key,)), key)
        if row is None:
            why = "the namespace has no such flag"
            return json_response(failure(key.decode(errors="replace"), "FLAG_NOT_FOUND", why), 404)
        status, answer = self.cache.flag(key, row).evaluate(context_of(_body_of(exchange)))
        return json_response(answer, status)

    def all(self, exchange: Exchange) -> Response | None:
        """Evaluate all flags that the token may use."""
        self._namespace(exchange)
        body = _body_of(exchange)
        # Behind a load balancer, the event may have come from a node that is ahead of this one.
        version = parse_version(parse_query(exchange.query).get(b"flagConfigEtag", b""))
        if version is not None and self._view.open().position >= version:
            version = None
        is_free = version is None and not self._delayed.must_wait
        if is_free and (response := self._delayed.timed(partial(self._all_now, body), exchange)):
            return response
        self._delayed.wait_for(exchange, partial(self._all_in_steps, body, version, exchange))
        return None

    def _answers(self, body: bytes, exchange: Exchange) -> Iterator[bytes]:
        """Read all flags now. Return an iterator that evaluates them without a view."""
        view = self._view
        context = context_of(body)
        prefixes = view.token(exchange.authorization).prefixes or ALL_KEYS
        namespace = self._namespace(exchange)
        rows = flag_rows(view.open().transaction, namespace, prefixes, view.replica.now)
        return (self.cache.flag(key, row).evaluate(context)[1] for key, row in rows.items())

    def _all_now(self, body: bytes, exchange: Exchange) -> Response | None:
        """Return the response, or None if it takes too long for one step."""
        answers = []
        ends_at = monotonic() + HTTP_LISTS_AHEAD_SECONDS_MAX
        for answer in self._answers(body, exchange):
            answers.append(answer)
            if monotonic() > ends_at:
                return None
        return self._response(exchange, answers)

    async def _all_in_steps(
        self, body: bytes, version: Version | None, exchange: Exchange
    ) -> Response:
        # If the version does not arrive in time, answer with the older flags.
        if version is not None:
            await self._node.await_version(version, self._wait_ms)
        holder = self._view.holder(exchange.authorization)
        self._view.close()
        async with self._long_evaluations.alone(holder):
            answers = []
            left_s = FLAGS_SECONDS_MAX
            began_s = thread_time()
            for answer in () if exchange.is_abandoned else self._answers(body, exchange):
                answers.append(answer)
                if (step_s := thread_time() - began_s) < HTTP_READING_SECONDS:
                    continue
                if (left_s := left_s - step_s) < 0:
                    raise RequestError(
                        "too_many_flags",
                        f"the flags take over {FLAGS_SECONDS_MAX} s; simplify their rules",
                    )
                self._view.close()
                await trio.sleep(step_s)
                began_s = thread_time()
            return self._response(exchange, answers)

    def _response(self, exchange: Exchange, answers: list[bytes]) -> Response:
        namespace = self._namespace(exchange)
        title = title_in(exchange.namespace)
        token = stream_token(exchange.authorization or b"", namespace, title)
        name = quote(title or namespace.hex(), safe="").encode("ascii")
        path = found[1] if (found := _PROXY_PATH.search(exchange.head)) else b""
        body = _ALL % (b",".join(answers), path, name, token)
        tag = xxh3_128_hexdigest(body).encode()
        line = b'ETag: "%b"\r\n' % tag
        if exchange.fields.if_none_match(tag):
            return b"%b%b\r\n" % (HEADS[304], line)
        return self._values.document(exchange, json_response(body, lines=line))

    def events(self, exchange: Exchange) -> bytes:
        """Start the event stream. Its first event comes at once, so no change is missed."""
        namespace = self._namespace(exchange)
        prefixes = self._view.token(exchange.authorization).prefixes or ALL_KEYS
        watch = Watch(namespace, common_prefix(prefixes), None, skips_existing=True)
        # After an event, each page evaluates, and that request may need a place to wait.
        self._delayed.require_half_free(exchange, "streams of flags")
        return self._watchers.start(exchange, watch, _encoder_for(prefixes), _FlagWatcher)


def _body_of(exchange: Exchange) -> bytes:
    if exchange.body_bytes > FLAG_CONTEXT_BYTES_MAX:
        message = f"the body is {exchange.body_bytes} bytes; the limit is {FLAG_CONTEXT_BYTES_MAX}"
        raise RequestError("bad_context", message)
    return exchange.value() or b"{}"


def context_of(body: bytes) -> Context:
    """Return the context in the body of an evaluation. Raises RequestError `bad_context`."""
    try:
        document = parse_value(body)
    except ValueError as error:
        raise RequestError("bad_context", f"the body is invalid: {error}") from error
    context = document.get("context", {}) if type(document) is dict else None
    if type(context) is not dict or type(context.get("targetingKey") or "") is not str:
        raise RequestError("bad_context", 'the body must be {"context": {"targetingKey": "..."}}')
    return context


@lru_cache(ACCESS_CACHED_MAX)  # watchers with the same encoder share its work
def _encoder_for(prefixes: tuple[bytes, ...]) -> Encoder:
    return partial(_refetch_event, prefixes)


def _refetch_event(prefixes: tuple[bytes, ...], events: Sequence[Event], _position: str) -> bytes:
    if events[0].kind is EventKind.CAUGHT_UP:
        return b""
    if all(event.key and not event.key.startswith(prefixes) for event in events):
        return b""
    return _refetch_at(events[-1].version)


def _refetch_at(version: Version) -> bytes:
    return b'%b%b"}\n\n' % (_REFETCH, hexlify(version))


_REFETCH_WITHOUT_VERSION: Final = _refetch_at(VERSION_ZERO)  # for `ready` and `reset`


class _FlagWatcher(Watcher):
    """Sends one event for all changes that follow each other closely."""

    permission = _EVALUATE
    may_see_keys = False
    _due = b""  # the unsent event with the greatest version
    _pause_ends = 0.0

    def flush(self) -> None:
        self._due = max(
            [self._due, *(event for event in self.unsent if event.startswith(_REFETCH))]
        )
        self.unsent = [event for event in self.unsent if event and not event.startswith(_REFETCH)]
        if self._due == _REFETCH_WITHOUT_VERSION:
            # The evaluation may go to a node at which the title still names the old namespace.
            self._due = _refetch_at(self.moved_at)
        if self._due and monotonic() < self._pause_ends:
            self._watchers.flush_later(self)
        elif self._due:
            self.unsent.insert(0, self._due)
            self._due = b""
            self._pause_ends = monotonic() + _EVENT_PAUSE_SECONDS
        super().flush()
