"""What a client knows of its addresses: which answer, and which lag.

Decides: which address is the best, and when one is probed. A *probe* is a GET of `/healthz` that
runs in the background. `DESIGN.md` states the rules, and `js/kvp2p.js` has the same ones.
Keeps true: a client with one address sends no probe. A client leaves a node that answers only for
one that has just answered. Threads share this state without a lock, which a child of `fork` could
inherit locked: a lost update costs one probe, or one attempt at a worse address.
In and out: the results of requests in; the index of an address, probes and pauses out.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from time import monotonic
from typing import Final

import msgspec

from kvp2p.client.steps import ConnectionLost, Pause, Plan, SendRequest
from kvp2p.core.backoff import next_wait
from kvp2p.schema.response import Response

# Guesses.
KNOWN_S: Final = (
    30.0  # after this long without a result, an address is probed before it gets a call
)
UNANSWERED_S: Final = 1.0  # the same after a request, also a cancelled one, without any answer
SILENT_S: Final = 1.5  # a call waits this long for a probe; a lost SYN is repeated after 1 s
ALTERNATIVES_S: Final = 0.25  # a call that was delayed anyway waits this long for a current address
PROBE_TIMEOUT_S: Final = 3.0
PROBE_EVERY_S: Final = 5.0
AVOID_S_MIN: Final = 5.0
AVOID_S_MAX: Final = 60.0
_POLL_S_MIN: Final = 0.001

# Sends a request in the background, and passes its result to a function.
StartProbe = Callable[[SendRequest, Callable[[Response | ConnectionLost], None]], None]


class AddressState(IntEnum):
    """What the last result has shown of an address, the best first."""

    CURRENT = 0
    LAGGING = 1
    UNKNOWN = 2
    FAILED = 3
    SILENT = 4


@dataclass(slots=True)
class KnownAddress:
    """What is known of one address. The times are monotonic."""

    state: AddressState = AddressState.UNKNOWN
    is_edge: bool | None = None  # None until it has answered a probe
    noted_at: float = -math.inf
    known_until: float = -math.inf
    probed_at: float = -math.inf
    avoided_until: float = -math.inf
    avoid_s: float = AVOID_S_MIN

    @property
    def is_avoided(self) -> bool:
        return monotonic() < self.avoided_until

    @property
    def is_silent(self) -> bool:
        return self.state is AddressState.SILENT and monotonic() < self.known_until


class _Identity(msgspec.Struct):
    node_id: str
    is_edge: bool = False


class Addresses:
    """The addresses of one client, by their index. Its calls, watches and mirrors share them."""

    def __init__(self, urls: Sequence[str], start_probe: StartProbe | None = None) -> None:
        self._urls = urls
        self._start_probe = start_probe if len(urls) > 1 else None
        self._all = [KnownAddress() for _ in urls]
        self.best = 0

    def share(self, known: dict[str, KnownAddress]) -> None:
        """Keep the state in `known`, by URL, together with other clients."""
        self._all = [known.setdefault(url, KnownAddress()) for url in self._urls]
        self.best = min(range(len(self._all)), key=self._rank)

    def is_current(self, node: int) -> bool:
        return self._all[node].state is AddressState.CURRENT

    def is_silent(self, node: int) -> bool:
        return self._all[node].is_silent

    def is_member(self, node: int) -> bool:
        return self._all[node].is_edge is False

    def check_edge(self, node: int) -> bool:
        """Return whether an address is an edge that answers. If it may become one, probe it."""
        address = self._all[node]
        if address.is_edge and address.state <= AddressState.LAGGING:
            return True
        if not self.is_member(node):
            self._probe(node)
        return False

    def choose(
        self, among: Sequence[int], first: int | None = None, alternatives_s: float = 0.0
    ) -> Plan[int]:
        """Return the best of some addresses, or `first` unless that is silent. Probe it if needed.

        If it lags, wait up to `alternatives_s` for the probes of the addresses that are unknown.
        """
        began = monotonic()
        alternatives_until = began + alternatives_s
        has_probed = False
        while True:
            if first is not None and first in among and not self.is_silent(first):
                node = first
            else:
                node = min(among, key=self._rank)
            if self._start_probe is None:
                return node
            address, now = self._all[node], monotonic()
            if now >= address.known_until:
                has_probed = True
                alternatives_until = now + max(alternatives_s, ALTERNATIVES_S)
                self._probe(node)
                if now >= address.probed_at + SILENT_S:
                    self._note(node, AddressState.SILENT)
            elif (
                address.state is not AddressState.LAGGING
                or now >= alternatives_until
                or (has_probed and address.is_edge)  # a shop that is cut off must not wait
                or all(self._all[other].state is not AddressState.UNKNOWN for other in among)
            ):
                return node
            self._probe_alternatives(node)
            # Polling works in each thread and event loop, and a cancellation ends no probe.
            yield Pause(max(_POLL_S_MIN, (now - began) / 8))

    def note_request(self, node: int) -> None:
        """Record that a request is sent. So its silence counts even if the caller cancels it."""
        address = self._all[node]
        address.known_until = min(address.known_until, monotonic() + UNANSWERED_S)

    def note_answer(self, node: int, lag_s: float) -> None:
        """Record a response or a heartbeat of a node."""
        self._note(node, AddressState.LAGGING if lag_s else AddressState.CURRENT)
        self._probe_alternatives(self.best)

    def note_failure(self, node: int, *, is_refusal: bool = False) -> None:
        """Record a failed request. After a refusal, the node may still serve other requests."""
        address, now = self._all[node], monotonic()
        if not address.is_avoided:
            # It may answer probes and still fail calls, so it is tried less and less often.
            is_repeated = now < address.avoided_until + AVOID_S_MAX
            previous_s = address.avoid_s if is_repeated else 0.0
            address.avoid_s = next_wait(previous_s, first=AVOID_S_MIN, longest=AVOID_S_MAX)
            address.avoided_until = now + address.avoid_s
            self._mark_others_unknown(node)
        self._note(node, address.state if is_refusal else max(address.state, AddressState.FAILED))
        self._probe_alternatives(self.best)

    def _note(self, node: int, state: AddressState) -> None:
        address = self._all[node]
        if state > address.state:
            self._mark_others_unknown(node)
        address.state = state
        address.noted_at = monotonic()
        address.known_until = address.noted_at + KNOWN_S
        self.best = min(range(len(self._all)), key=self._rank)

    def _mark_others_unknown(self, node: int) -> None:
        """If the best address gets worse, the same fault may have cut the client off the others."""
        if node != self.best:
            return
        for other, address in enumerate(self._all):
            is_fresh = monotonic() < address.noted_at + UNANSWERED_S
            if other != node and self.is_current(other) and not is_fresh:
                address.state, address.known_until = AddressState.UNKNOWN, -math.inf

    def _rank(self, node: int) -> tuple[AddressState, float]:
        """Return the key by which addresses are sorted. Among equal ones, the first is the best."""
        address = self._all[node]
        if address.state is AddressState.CURRENT:
            return address.state, address.is_avoided
        if address.state is AddressState.LAGGING:  # another one may have even older data
            return address.state, node != self.best
        return address.state, 0 if address.state is AddressState.UNKNOWN else address.noted_at

    def _probe_alternatives(self, node: int) -> None:
        """Probe the addresses that may be better than this one."""
        state, is_avoided = self._all[node].state, self._all[node].is_avoided
        is_first_call = state is AddressState.UNKNOWN and node == 0
        is_well = is_first_call or (state is AddressState.CURRENT and not is_avoided)
        for other in range(node if is_well else len(self._all)):
            if other != node:
                self._probe(other)

    def _probe(self, node: int) -> None:
        address, now = self._all[node], monotonic()
        is_running = address.probed_at > address.noted_at
        is_due = now >= max(address.probed_at, address.noted_at) + PROBE_EVERY_S
        if self._start_probe and (is_due or (now >= address.known_until and not is_running)):
            address.probed_at = now
            probe = SendRequest("GET", self._urls[node], "/healthz", (), b"", PROBE_TIMEOUT_S)
            self._start_probe(probe, partial(self._note_probe, node, now))

    def _note_probe(self, node: int, began: float, result: Response | ConnectionLost) -> None:
        address, now = self._all[node], monotonic()
        if isinstance(result, Response) and (identity := _identity_in(result)):
            address.is_edge = identity.is_edge
            if address.state >= AddressState.FAILED and address.is_avoided:
                self._note(node, AddressState.FAILED)
            else:
                self._note(node, AddressState.LAGGING if result.lag_s else AddressState.CURRENT)
        elif address.noted_at <= began:  # otherwise there is a later result
            self._note(
                node, AddressState.SILENT if now >= began + SILENT_S else AddressState.FAILED
            )


def _identity_in(response: Response) -> _Identity | None:
    try:
        return msgspec.json.decode(response.body, type=_Identity)
    except msgspec.DecodeError:
        return None
