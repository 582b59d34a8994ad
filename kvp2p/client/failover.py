"""Chooses the node for each request, and sends the request again if that node fails.

This is failover on the client's side, with exponential back-off and jitter. In one *round*, a
request goes to each node once, the best first (`addresses.py`). Further rounds follow after growing
pauses, until `retry_s` is over.

A request that an edge cannot serve goes to the next node, but the client stays with the edge.
Queued writes stay with the edge that took the last one, which accepts them also while it is cut
off.

Keeps true:
* A repetition could apply a write twice. So a write is sent again only with proof that it was not
  applied, or with its idempotency key (`idempotency.py`) [I10].
* Read-your-writes: a read asks for the newest version that this client has written to its namespace
  (`own_writes.py`), so it shows that write at any node. If a recovery has dropped this version, the
  client forgets it.
"""

import logging
import os
import random
import re
import threading
import time
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from kvp2p.client import steps
from kvp2p.client.addresses import ALTERNATIVES_S, SILENT_S, Addresses, StartProbe
from kvp2p.client.errors import OutcomeUnknown, RequestFailed, Unavailable, failure_of, is_foreign
from kvp2p.client.idempotency import SHARE_FULL, WITHOUT_KEY_S, KeyedWrite
from kvp2p.client.own_writes import NAMES_MAX, OwnWrites
from kvp2p.client.plain_http import PlainAddresses
from kvp2p.client.steps import ConnectionLost, FileBody, Plan
from kvp2p.client.tokens.sources import TokenSource
from kvp2p.core.backoff import next_wait
from kvp2p.core.limits import HTTP_URL_BYTES_MAX, KEY_BYTES_MAX
from kvp2p.schema.documents import Namespace
from kvp2p.schema.response import Headers, Response

# Guesses. A new leader takes over within a second or a few.
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 2.0
COPY_TIMEOUT_S: Final = 5.0  # guess: a sale waits so long for an edge that has just fallen silent
LINEARIZABLE: Final[Headers] = ((b"KV-Consistency", b"linearizable"),)

_RESPOND_ASYNC: Final[Headers] = ((b"Prefer", b"respond-async"),)
_LACKS_ROUTE: Final = frozenset({"edge_required", "route_not_found"})
_LOG: Final = logging.getLogger("kvp2p.client")
_UNSAFE_IN_TARGET: Final = re.compile('[^!-~]+|[#"<>`]')


def fork_safe_lock() -> threading.RLock:
    """Return a lock that a child of `fork` never inherits locked."""
    lock = threading.RLock()
    if hasattr(os, "register_at_fork"):  # Windows has no `fork`
        os.register_at_fork(
            before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release
        )
    return lock


_lock: Final = fork_safe_lock()  # guards the `OwnWrites` of each client


class _Named(msgspec.Struct):
    namespaces: tuple[Namespace]


class Nodes:
    """The nodes of one client. Any number of threads or tasks may share them."""

    def __init__(
        self,
        urls: Sequence[str],
        timeout_s: float,
        retry_s: float,
        *,
        wait_for_rate: bool = False,
        start_probe: StartProbe | None = None,
        tokens: TokenSource | None = None,
    ) -> None:
        self.tokens = tokens or TokenSource()
        self.urls = urls
        self.timeout_s = timeout_s
        self.retry_s = retry_s
        self.wait_for_rate = wait_for_rate
        self.addresses = Addresses(urls, start_probe)
        self.queuing = 0  # the index of the node that gets the next queued write
        self.answered_url = ""  # of the node that has answered last
        self.lag_s = 0  # of that node
        self._written = OwnWrites()
        self._plain = PlainAddresses(urls)
        self._ids: dict[str, str] = {}  # by title; a node refuses an id that is out of date
        self._without_key_until: dict[int, float] = {}  # by node

    def read(
        self,
        namespace: str | None,
        target: str,
        min_version: str | None = None,
        *,
        linearizable: bool = False,
        is_stream: bool = False,
    ) -> Plan[Response]:
        """Send a GET that concerns a namespace, or none. Raises RequestFailed."""
        wanted = (min_version or "").encode("ascii")
        while True:
            with _lock:
                version = max(b"" if linearizable else self._written.version_for(namespace), wanted)
            headers: Headers = ((b"KV-Min-Version", version),) if version else ()
            headers += LINEARIZABLE if linearizable else ()
            try:
                return (yield from self.ask("GET", target, headers, is_stream=is_stream))
            except RequestFailed as failure:
                if failure.code != "version_lost" or version == wanted:
                    raise
                self._forget(version)

    def _forget(self, lost: bytes) -> None:
        with _lock:
            if not self._written.forget(lost):
                return
        _LOG.warning("a recovery of the cluster has dropped the write %s", lost.decode("latin-1"))

    def write(
        self,
        method: str,
        target: str,
        headers: Headers,
        body: bytes | FileBody,
        *,
        may_exist: bool = False,
        rounds: Rounds | None = None,
        keyed: KeyedWrite | None = None,
    ) -> Plan[Response]:
        """Send a write. Raises RequestFailed and OutcomeUnknown.

        With `may_exist`, the status 200 means that nothing was written, and the version is old.
        """
        earlier = self._written.newest
        rounds = rounds or Rounds(self, self.retry_s)
        response = yield from (
            self._repeat(keyed, rounds, method, target, headers, body)
            if keyed
            else self.ask(method, target, headers, body, is_write=True, rounds=rounds)
        )
        if version := response.headers.get(b"kv-version"):
            names = response.headers.get(b"kv-namespace", b"")
            is_new = not (may_exist and response.status == 200)
            is_new = is_new and b"kv-repeated" not in response.headers
            with _lock:
                self._written.note(
                    version, names, is_last=is_new and self._written.newest == earlier
                )
        return response

    def _repeat(
        self,
        write: KeyedWrite,
        rounds: Rounds,
        method: str,
        target: str,
        headers: Headers,
        body: bytes | FileBody,
    ) -> Plan[Response]:
        """Send a write with its idempotency key, also after an unknown attempt."""
        steps.check_headers(headers)
        target = _checked_target(target)
        has_changed_id = False
        yield from rounds.choose_node()
        while True:
            refuses_keys = time.monotonic() < self._without_key_until.get(rounds.node, 0)
            write.begin_attempt(node_refuses_keys=refuses_keys)
            is_id_known = not write.follows_title or write.title in self._ids
            result: Response | RequestFailed | OutcomeUnknown | None
            if (result := (yield from self._set_id(write, rounds))) is None:
                step = steps.SendRequest(
                    method, rounds.url, target, headers + write.headers, body, self.timeout_s, True
                )
                result = yield from self._attempt(rounds, step)
                if not is_id_known and _lacks_rate_briefly(result):
                    # The lookup may have used it up. A command would never get further.
                    yield steps.Pause(1)
                    result = yield from self._attempt(rounds, step)
            if isinstance(result, Response):
                return result
            if isinstance(result, OutcomeUnknown):
                if not write.is_unknown:  # this attempt may have used up the time
                    rounds.prolong(self.retry_s)
                write.note_unknown(result)
                result = Unavailable("outcome_unknown", result.reason)
            elif write.may_drop_key(result):
                self._without_key_until[rounds.node] = time.monotonic() + WITHOUT_KEY_S
                continue
            elif write.may_change_id(result):
                self._ids.pop(write.title, None)
                if not has_changed_id:
                    has_changed_id = True
                    continue
                # Two nodes behind one address disagree, or the title has moved again.
                result = Unavailable("title_changed", result.message, result.status)
            try:
                yield from rounds.move_on(result)
            except RequestFailed as refusal:
                raise write.error_after(refusal) from None
            yield from rounds.choose_node()

    def _set_id(self, write: KeyedWrite, rounds: Rounds) -> Plan[RequestFailed | None]:
        """Give a write the id for its title. Return the failure if the present node names none.

        This needs no leader: the leader checks the title of the write again.
        """
        if not write.follows_title:
            return None
        if (found := self._ids.get(write.title)) is None:
            target = _checked_target(f"/v1?name={quote(write.title, safe='')}")
            step = steps.SendRequest("GET", rounds.url, target, (), b"", self.timeout_s)
            result = yield from self._attempt(rounds, step)
            if not isinstance(result, Response):
                assert isinstance(result, RequestFailed), "only a write can be unknown"
                return result
            try:
                found = msgspec.json.decode(result.body, type=_Named).namespaces[0].id
            except msgspec.DecodeError:
                message = f"{rounds.url} answered {result.status}, but not like a kvp2p node"
                return Unavailable("not_a_node", message, result.status)
            if len(self._ids) >= NAMES_MAX:
                self._ids.clear()
            self._ids[write.title] = found
        write.namespace_id = found
        return None

    def queue(self, target: str, body: bytes, keyed: KeyedWrite) -> Plan[Response]:
        """Send an atomic write that an edge may queue. Raises as `write` does."""
        rounds = Rounds(self, self.retry_s, self.queuing)
        try:
            response = yield from self.write(
                "POST", target, _RESPOND_ASYNC, body, rounds=rounds, keyed=keyed
            )
        except OutcomeUnknown:
            self.queuing = (rounds.node + 1) % len(self.urls)
            raise
        if response.status == 202:
            self.queuing = rounds.node
        return response

    def queue_copy(
        self, node: int, target: str, body: bytes, keyed: KeyedWrite
    ) -> Plan[Response | None]:
        """Send a queued write once to one further address. Return its 202, or None.

        A member gets no copy. It would apply the write at once, before the earlier queued ones.
        """
        rounds = Rounds(self, 0)
        if self.addresses.is_member(node):
            return None
        yield from rounds.go_to(node)
        if not self.addresses.check_edge(node):
            return None
        headers, timeout_s = _RESPOND_ASYNC + keyed.headers, min(self.timeout_s, COPY_TIMEOUT_S)
        step = steps.SendRequest("POST", rounds.url, target, headers, body, timeout_s, True)
        result = yield from self._attempt(rounds, step)
        return result if isinstance(result, Response) and result.status == 202 else None

    def read_outbox_at(self, node: int, query: str) -> Plan[Response | None]:
        """Ask one address once for a page of its outbox. Return None if it has no outbox."""
        rounds = Rounds(self, 0)
        if not self.addresses.is_member(node):
            yield from rounds.go_to(node)
        if self.addresses.is_member(node):
            return None
        if self.addresses.is_silent(node):
            raise Unavailable("not_sent", f"{rounds.url} does not answer")
        target = _checked_target(f"/outbox?{query}")
        step = steps.SendRequest("GET", rounds.url, target, (), b"", self.timeout_s)
        result = yield from self._attempt(rounds, step)
        if isinstance(result, Response):
            return result
        if isinstance(result, RequestFailed) and result.code == "edge_required":
            return None
        raise result

    def ask_outbox(self, method: str, rest: str) -> Plan[Response]:
        """Send a request to /outbox plus `rest`. Skip the nodes that lack the outbox or write."""
        rounds = Rounds(self, self.retry_s, self.queuing)
        return self.ask(method, f"/outbox{rest}", is_write=method != "GET", rounds=rounds)

    def ask_without_token(
        self, method: str, target: str, headers: Headers, body: bytes
    ) -> Plan[Response]:
        """Try each node once, for a token source. The call that needs the token retries."""
        return self.ask(method, target, headers, body, rounds=Rounds(self, 0), has_token=False)

    def ask(
        self,
        method: str,
        target: str,
        headers: Headers = (),
        body: bytes | FileBody = b"",
        *,
        is_write: bool = False,
        is_stream: bool = False,
        rounds: Rounds | None = None,
        has_token: bool = True,
    ) -> Plan[Response]:
        """Send a request until a node serves it, or until it must not be sent again.

        With `rounds`, continue the attempts of an earlier request.
        """
        steps.check_headers(headers)
        target = _checked_target(target)
        rounds = rounds or Rounds(self, self.retry_s)
        while True:
            yield from rounds.choose_node()
            step = steps.SendRequest(
                method, rounds.url, target, headers, body, self.timeout_s, is_write, is_stream
            )
            result = yield from self._attempt(rounds, step, has_token=has_token)
            if isinstance(result, Response):
                return result
            if isinstance(result, OutcomeUnknown):
                raise result
            yield from rounds.move_on(result)

    def send(
        self, step: steps.SendRequest, *, has_token: bool = True
    ) -> Plan[Response | ConnectionLost]:
        """Send a request to its address, unless that would only reveal its secrets.

        Raises RequestFailed if there is no token for it, or if the node demands HTTPS.
        """
        if self._plain.needs_check(step) and (refusal := (yield from self._plain.check(step))):
            return refusal
        result: Response | ConnectionLost
        result = (yield from self.tokens.send(self, step)) if has_token else (yield step)
        self._plain.note(step.url, result)
        return result

    def _attempt(
        self, rounds: Rounds, step: steps.SendRequest, *, has_token: bool = True
    ) -> Plan[Response | RequestFailed | OutcomeUnknown]:
        """Send a request to the present node, and record what the result shows of its address."""
        try:
            result = yield from self.send(step, has_token=has_token)
        except RequestFailed as unsent:
            return unsent
        if isinstance(result, Response):
            self.answered_url, self.lag_s = rounds.url, result.lag_s
            if 200 <= result.status < 300:
                if not _is_page(result):
                    self.addresses.note_answer(rounds.node, result.lag_s)
                    return result
                if not step.is_write:  # the call will reject it
                    self.addresses.note_failure(rounds.node)
                    return result
        failure = failure_of(result, rounds.url, is_write=step.is_write, body_bytes=len(step.body))
        rounds.note_failure(failure, result.lag_s if isinstance(result, Response) else 0)
        return failure


def _checked_target(target: str) -> str:
    """Return a target that HTTP can carry. Raises RequestFailed."""
    target = _UNSAFE_IN_TARGET.sub(lambda found: quote(found[0]), target)
    if len(target) > HTTP_URL_BYTES_MAX:
        message = f"the URL has {len(target)} bytes; the limit is {HTTP_URL_BYTES_MAX}"
        raise RequestFailed("url_too_long", f"{message}. A key has at most {KEY_BYTES_MAX}", 414)
    return target


def _lacks_rate_briefly(result: object) -> bool:
    if not isinstance(result, Unavailable):
        return False
    return result.code == "rate_limited" and result.retry_after_s <= 1


def _is_page(response: Response) -> bool:
    """Return whether a response is text that no node has sent, such as a maintenance page."""
    headers = response.headers
    return b"kv-version" not in headers and headers.get(b"content-type", b"").startswith(b"text/")


class Rounds:
    """The attempts of one call. Each round begins at the index `first`, or at the best address."""

    def __init__(self, nodes: Nodes, retry_s: float, first: int | None = None) -> None:
        self._urls = nodes.urls
        self._addresses = nodes.addresses
        self._wait_for_rate = nodes.wait_for_rate
        self._first = first
        self.node = 0  # of the present attempt
        self.start_again(retry_s)
        self._pauses_next = False
        self._answer: RequestFailed | None = None  # the most informative failure so far

    def start_again(self, retry_s: float) -> None:
        """Allow retries for `retry_s` from now. The next failure is followed by the shortest
        pause. So a watch pauses even if each of its connections brings an event before it ends.
        """
        self._pauses_next = True
        self._untried = list(range(len(self._urls)))  # in this round
        self._misdirected: dict[int, RequestFailed] = {}  # the nodes that cannot serve this call
        self._pause_s = PAUSE_S_MIN
        self.prolong(retry_s)

    def prolong(self, retry_s: float) -> None:
        """Allow retries for `retry_s` from now."""
        self._deadline = time.monotonic() + retry_s

    @property
    def url(self) -> str:
        return self._urls[self.node]

    def choose_node(self) -> Plan[None]:
        """Set `node` for the next attempt."""
        alternatives_s = ALTERNATIVES_S if len(self._untried) < len(self._urls) else 0.0
        self.node = yield from self._addresses.choose(self._untried, self._first, alternatives_s)
        self._addresses.note_request(self.node)

    def go_to(self, node: int) -> Plan[None]:
        """Set `node` for an attempt that no other one can serve. Probe it if needed."""
        self.node = yield from self._addresses.choose([node])

    def finds_better_node(self) -> Plan[bool]:
        """Return whether a watch should leave its node, which lags or is later in the list."""
        able = [
            node
            for node in range(len(self._urls))
            if node == self.node or node not in self._misdirected
        ]
        best = yield from self._addresses.choose(able, alternatives_s=SILENT_S)
        is_current = self._addresses.is_current
        return is_current(best) and (best < self.node or not is_current(self.node))

    def note_failure(self, failure: RequestFailed | OutcomeUnknown, lag_s: float) -> None:
        """Record what the failure of the present attempt shows about its address."""
        if isinstance(failure, OutcomeUnknown) or not failure.status or is_foreign(failure):
            self._addresses.note_failure(self.node)
            return
        self._addresses.note_answer(self.node, lag_s)
        if isinstance(failure, Unavailable) and failure.code != SHARE_FULL:  # so it is at all nodes
            self._addresses.note_failure(self.node, is_refusal=True)

    def move_on(self, failure: RequestFailed) -> Plan[None]:
        """End the present attempt. When all nodes have failed, pause, or raise a failure if the
        time for retries is over. Prefer a node's error response to a failed connection.

        Raise a refusal at once, unless another node may serve the request.
        """
        if failure.is_misdirected:
            self._misdirected[self.node] = failure
        may_move = failure.is_misdirected and len(self._misdirected) < len(self._urls)
        if failure.code in _LACKS_ROUTE and not may_move:  # a node with the route says more
            raise min(self._misdirected.values(), key=lambda other: other.code in _LACKS_ROUTE)
        if not (may_move or isinstance(failure, Unavailable)):
            raise failure
        self._untried = [node for node in self._untried if node != self.node]
        has_answer = self._answer is not None and self._answer.status
        if not may_move and (failure.status or not has_answer):
            self._answer = failure
        # A node that answers may serve the call soon. A silent one would use up the time for that.
        skips_silent = self._answer is not None and self._answer.status
        if all(skips_silent and self._addresses.is_silent(node) for node in self._untried):
            self._untried = list(range(len(self._urls)))
        elif not self._pauses_next:
            return
        self._pauses_next = False
        failure, self._answer = self._answer or failure, None
        # The random part keeps the clients of a lost node from returning all at once.
        pause_s = max(self._pause_s * random.uniform(0.5, 1), failure.retry_after_s)
        if self._wait_for_rate and failure.code == "rate_limited":
            self._deadline += pause_s
        elif time.monotonic() + pause_s >= self._deadline:
            raise failure
        self._pause_s = next_wait(self._pause_s, first=PAUSE_S_MIN, longest=PAUSE_S_MAX)
        yield steps.Pause(pause_s)


def target_of(namespace: str, key: str | None = None, /, **query: str | int | None) -> str:
    """Return the path and query of a request. A parameter that is True has no value; one that is
    None, False or "" is left out.
    """
    path = "/".join(_segment(name) for name in ("v1", namespace, key) if name is not None)
    parameters = [
        name if value is True else f"{name}={_segment(str(value))}"
        for name, value in query.items()
        if value is not None and value is not False and value != ""
    ]
    return f"/{path}?{'&'.join(parameters)}" if parameters else f"/{path}"


def _segment(name: str) -> str:
    # Escape slashes and lone dots, or a proxy would shorten a path such as a/../b.
    return name.replace(".", "%2E") if name in (".", "..") else quote(name, safe="")
