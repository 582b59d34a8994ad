"""Lying relays: edges that have a valid certificate, and misuse it.

A liar runs the real machine. A *lie* changes what this machine sends to its neighbours, and may
send more. The liar knows every delta and part that any node has sent, of all streams.
Decides: which lies there are.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.row import (
    Kind,
    encode_row,
    row_version,
)
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges import messages
from kvp2p.core.edges.messages import (
    Announce,
    Delta,
    EdgeMessage,
    Graft,
    Part,
    PartRequest,
    Push,
    RangeDelta,
    decode_signed,
    encode_body,
)
from kvp2p.core.edges.signatures import SIGNATURE_BYTES, PrivateKey, Purpose, context
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_BYTES, VERSION_ZERO, ClusterId, Version
from tests.simulator.features.edges.hosts import CLUSTER_KEY, EdgeHost
from tests.simulator.world.virtual_time import MS

_LAST: Final = Version(b"\xff" * VERSION_BYTES)
_TICK_MS: Final = 200


class Loot:
    """What liars have overheard, and the signing keys that removed members still have."""

    def __init__(self) -> None:
        self.messages: deque[EdgeMessage] = deque(maxlen=500)
        self.old_keys: list[tuple[int, PrivateKey]] = []  # each with its generation


class Liar:
    """Makes an edge lie until `stop`."""

    def __init__(self, edge: EdgeHost, lie: Lie, loot: Loot, random: Random) -> None:
        self.edge = edge
        self.loot = loot
        self.random = random
        self.late_ns = 0
        self._lie = lie
        edge.lie = self._on_message
        self._tick()

    def stop(self) -> None:
        """Let the edge be honest again. Messages that it has delayed are lost."""
        self.edge.lie = None

    def _neighbour(self, link: int) -> EdgeHost | None:
        end = self.edge.ends.get(link)
        peer = None if end is None or end.peer is None else end.peer.node
        return peer if isinstance(peer, EdgeHost) else None

    def _on_message(self, link: int, message: EdgeMessage) -> None:
        is_for_member = self._neighbour(link) is None
        for lie in [message] if is_for_member else self._lie(self, link, message):
            self.send(link, lie)

    def _tick(self) -> None:
        if self.edge.lie != self._on_message:
            return
        self.edge.schedule.after(_TICK_MS * MS, self._tick)
        for link in list(self.edge.ends):
            known = self.edge.machine.state.links.get(link)
            may_get = self._neighbour(link) is not None or self._lie is graft_for_ever
            if known is not None and known.is_open and may_get:
                for lie in self._lie(self, link, None):
                    self.send(link, lie)

    def send(self, link: int, message: EdgeMessage) -> None:
        """Send a message, unless the edge has stopped lying."""
        if self.edge.lie == self._on_message and link in self.edge.ends:
            self.edge.around.network.transmit(self.edge, (link,), message)

    def old_key_for(self, link: int) -> PrivateKey | None:
        """Return the key of a removed member, if the neighbour has heard of that removal."""
        neighbour = self._neighbour(link)
        if neighbour is None:
            return None
        with neighbour.store.read() as txn:
            known = txn.enrolment.key.generation if txn.enrolment else 0
        return next((key for number, key in reversed(self.loot.old_keys) if number < known), None)


# A lie returns what is sent in place of a message. Five times a second it gets None.
Lie = Callable[[Liar, int, EdgeMessage | None], list[EdgeMessage]]


def _honest(message: EdgeMessage | None) -> list[EdgeMessage]:
    return [] if message is None else [message]


def _forged(signed: bytes) -> bytes:
    """Return the body of a delta in which all values are invented."""
    delta = decode_signed(signed, Delta)
    writes = tuple(
        (namespace, key, encode_row(Kind.VALUE, b"forged", None, 0, row_version(row)), at)
        for namespace, key, row, at in delta.writes
        if namespace != SYSTEM_NAMESPACE
    )
    return encode_body(structs.replace(delta, writes=writes, clock_ms=delta.clock_ms + 1))


def forge(liar: Liar, link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Invent values. Keep the signature, or sign as itself, a removed member or another cluster."""
    if not isinstance(message, Push):
        return _honest(message)
    state = liar.edge.machine.state
    body = _forged(message.signed)
    elsewhere = context(Purpose.DELTA, ClusterId(bytes(16)), state.stream)
    forgeries = (
        message.signed[:SIGNATURE_BYTES] + body,
        (liar.old_key_for(link) or state.private_key).sign(state.delta_context, body),
        PrivateKey(CLUSTER_KEY, bytes(32)).sign(elsewhere, body),
    )
    has_writes = decode_signed(message.signed, Delta).writes
    return [Push(liar.random.choice(forgeries)) if has_writes else message]


def damage(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Change a byte of a delta, a part or a slice, or cut off its end."""
    if not isinstance(message, Push | Part | messages.Slice) or liar.random.random() < 0.5:
        return _honest(message)
    name = "data" if isinstance(message, messages.Slice) else "signed"
    data = getattr(message, name)
    at = liar.random.randrange(len(data) + 1)
    rest = liar.random.choice((b"", liar.random.randbytes(1) + data[at + 1 :]))
    return [structs.replace(message, **{name: data[:at] + rest})]


def forge_slices(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Invent the bytes of large values, and be honest otherwise."""
    if not isinstance(message, messages.Slice):
        return _honest(message)
    return [structs.replace(message, data=liar.random.randbytes(len(message.data)))]


def replay(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Send old deltas and parts, also those of other streams, epochs and signing keys."""
    if isinstance(message, Part):
        parts = [stolen for stolen in liar.loot.messages if isinstance(stolen, Part)]
        return [liar.random.choice([*parts, message])]
    if message is None and liar.loot.messages:
        return [liar.random.choice(liar.loot.messages)]
    return _honest(message)


def reorder(liar: Liar, link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Delay each delta and part by another time."""
    if not isinstance(message, Push | Part):
        return _honest(message)
    liar.edge.later(liar.random.random() ** 2 * 2_000 * MS, lambda: liar.send(link, message))
    return []


def drop_some(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Drop deltas from the middle, above all those with a revocation."""
    if not isinstance(message, Push):
        return _honest(message)
    has_system_row = any(
        b"/" in key[:10] for _, key, _, _ in decode_signed(message.signed, Delta).writes
    )
    return [] if has_system_row or liar.random.random() < 0.3 else [message]


def withhold(_liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Pass on only heartbeats, and no parts or slices."""
    if isinstance(message, Push):
        return [] if decode_signed(message.signed, Delta).writes else [message]
    return [] if isinstance(message, Part | messages.Slice) else _honest(message)


def stall(liar: Liar, link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Withhold all, and claim that a slow line is the cause."""
    is_due = message is None and liar.random.random() < 0.3
    return [messages.Busy(60_000)] if is_due else withhold(liar, link, message)


def trickle(liar: Liar, link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Pass on all deltas in order, but ever later."""
    if message is None:
        liar.late_ns += _TICK_MS * MS // 8
    if not isinstance(message, Push):
        return _honest(message)
    liar.edge.later(liar.late_ns, lambda: liar.send(link, message))
    return []


def flood(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Send many messages that bring nothing new."""
    useless = (messages.More(), messages.Lacks(), Part(b""), messages.PassReport(b"nothing"))
    return [liar.random.choice(useless)] * 10 if message is None else [message]


def graft_for_ever(_liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Ask for everything again and again, also at a member."""
    return [Graft(VERSION_ZERO), PartRequest(None, VERSION_ZERO)] if message is None else [message]


def boast(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Announce a position that does not exist, and the best route."""
    is_due = isinstance(message, Announce) or (message is None and liar.random.random() < 0.2)
    return [Announce(_LAST, "0", 0)] if is_due else _honest(message)


def swap_runs(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Ask for parts with the hashes of runs in other places, and claim that more runs are equal."""
    if isinstance(message, PartRequest) and message.runs:
        digests = [digest for _, digest in message.runs]
        ends = [(end[0], end[1][:-1] or end[1]) for end, _ in message.runs]
        return [structs.replace(message, runs=tuple(zip(ends, digests[::-1], strict=True)))]
    if isinstance(message, Part) and message.signed and liar.random.random() < 0.5:
        part = structs.replace(decode_signed(message.signed, RangeDelta), rows=())
        return [Part(message.signed[:SIGNATURE_BYTES] + encode_body(part))]
    return _honest(message)


def pose(liar: Liar, _link: int, message: EdgeMessage | None) -> list[EdgeMessage]:
    """Claim another name or site, or show the certificate of another edge."""
    if not isinstance(message, messages.EdgeProof | messages.Challenge):
        return _honest(message)
    own = decode_signed(message.certificate, messages.EdgeCertificate)
    changed = encode_body(structs.replace(own, name="e1", site="elsewhere", rights=Rights(("*",))))
    others = [x.certificate for x in liar.loot.messages if isinstance(x, messages.EdgeProof)]
    signed = (message.certificate, message.certificate[:SIGNATURE_BYTES] + changed, *others[-2:])
    return [structs.replace(message, name="e1", certificate=liar.random.choice(signed))]


LIES: Final[dict[str, Lie]] = {
    lie.__name__: lie
    for lie in (
        forge,
        damage,
        replay,
        reorder,
        drop_some,
        withhold,
        stall,
        trickle,
        flood,
        graft_for_ever,
        boast,
        swap_runs,
        pose,
        forge_slices,
    )
}
