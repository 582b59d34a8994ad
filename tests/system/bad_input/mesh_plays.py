"""Runs the rows of `mesh_table.py` against a node.

Each function runs one row, checks its effects, and returns how the link ended.
"""

import struct
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace

import trio
from msgspec import structs
from trio_websocket import ConnectionClosed

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry, entry_of
from kvp2p.core.data.messages import (
    Ack,
    Append,
    Digest,
    Forward,
    ForwardOutcome,
    Message,
    Pull,
    PullEnd,
    RequestVote,
    Roster,
    SnapshotPart,
    Vote,
)
from kvp2p.core.data.messages import Member as Row
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.edges.messages import Goodbye
from kvp2p.core.ids import (
    FIRST_DISK,
    FIRST_EPOCH,
    VERSION_ZERO,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    moved_version,
    version_stamp,
)
from kvp2p.core.limits import (
    MESH_MESSAGE_BYTES_MAX,
    STAMP_MAX,
    UNAUTHENTICATED_LINKS_MAX,
    WALL_MS_MAX,
)
from kvp2p.core.wire.cbor import CborValue, encode
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.net.members.handshake import LocalIdentity
from kvp2p.net.tcp import TcpStream
from kvp2p.version import CLUSTER_VERSIONS, VersionRange
from scripts.programs.bench.bare_edges import BareEdges
from tests.system.bad_input.by_hand import (
    ENDS_WITHIN_S,
    PROOF,
    UPGRADE,
    Member,
    accepted,
    dialled,
    fields_of,
    identity,
    member,
    other_instance,
    read_to_end,
    reset,
    shake_hands,
    trap,
    upgraded,
)
from tests.system.bad_input.certificates import NODE_PREFIX, Certificate
from tests.system.bad_input.cluster import HANDSHAKE_TIMEOUT_S, WORDS, Cluster
from tests.system.bad_input.rows import request
from tests.waiting import until

Play = Callable[[Cluster], Awaitable[str]]
UNKNOWN = NamespaceId(b"nowhere-nowhere-")
MASK = b"mask"
TRAP_NODE = NodeId(NODE_PREFIX + b"00000001")  # an admitted node, as which the trap answers
TIMED_OUT = "closed after the handshake timeout"


def one_of(endings: set[str]) -> str:
    """Return the ending of several connections, which must be the same for all."""
    (ending,) = endings
    return ending


# --- strangers


FIRST_BYTES = (
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" * 20,
    b"\x00" * 1_000,
    b"GET / HTTP/1.1\r\n" + b"X-Header: value\r\n" * 5_000,
    UPGRADE + b"\xff" * 100,
    UPGRADE + b"\x82\x01a",
    UPGRADE + b"\x82\xff" + b"\x00\x00\x00\x01" + bytes(100_000),
)


async def garbage(cluster: Cluster) -> str:
    async def act(first: bytes) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", cluster.node("n1").mesh_port) as stream:
            with suppress(trio.BrokenResourceError):
                await stream.send_all(first)
            received = await read_to_end(stream)
            assert bytes(cluster.nodes.known.cluster) not in received, (
                "a stranger without a valid hello got the cluster id"
            )

    async with trio.open_nursery() as nursery:
        for first in FIRST_BYTES:
            nursery.start_soon(act, first)
    return "closed"


async def http_client(cluster: Cluster) -> str:
    node = cluster.node("n1")
    async with await trio.open_tcp_stream("127.0.0.1", node.mesh_port) as stream:
        await stream.send_all(cluster.spell(request("GET", "/v1/words/good")))
        received = (await read_to_end(stream)).decode()
    assert received.startswith("HTTP/1.1 404 ")
    assert f"data port is {node.url}" in received
    return "404 with the URL of the data port"


async def timed_out(cluster: Cluster, *parts: bytes) -> str:
    """Send these bytes slowly, and wait until the node closes the connection."""
    began = trio.current_time()
    stream = await trio.open_tcp_stream("127.0.0.1", cluster.node("n1").mesh_port)

    async def send() -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            for part in parts:
                await stream.send_all(part)
                await trio.sleep(0.25)  # so single bytes of UPGRADE take longer than ENDS_WITHIN_S

    async with stream, trio.open_nursery() as nursery:
        nursery.start_soon(send)
        await read_to_end(stream)
        nursery.cancel_scope.cancel()
    assert trio.current_time() - began >= HANDSHAKE_TIMEOUT_S - 0.1
    return TIMED_OUT


async def silence(cluster: Cluster) -> str:
    async with trio.open_nursery() as nursery:
        for first in ((), (UPGRADE,), (UPGRADE[:40],)):
            nursery.start_soon(timed_out, cluster, *first)
    return TIMED_OUT


async def drip_upgrade(cluster: Cluster) -> str:
    return await timed_out(cluster, *(bytes([byte]) for byte in UPGRADE))


async def reset_in_upgrade(cluster: Cluster) -> str:
    for number in range(40):
        stream = await trio.open_tcp_stream("127.0.0.1", cluster.node("n1").mesh_port)
        await stream.send_all(UPGRADE[: len(UPGRADE) - number % 4 * 20])
        await trio.sleep(number % 5 / 1_000)
        reset(stream)
    async with member(cluster) as last:
        await last.hears(Digest)  # the node still accepts links
    return "closed"


async def many_unproven(cluster: Cluster) -> str:
    """tests/net/test_unauthenticated_connections.py checks that the node waits for no timeout."""
    port = cluster.node("n1").mesh_port
    waiting = [
        await trio.open_tcp_stream("127.0.0.1", port) for _ in range(UNAUTHENTICATED_LINKS_MAX)
    ]
    for stream in waiting:
        await stream.send_all(b"G")
    async with await trio.open_tcp_stream("127.0.0.1", port) as one_more:
        await one_more.send_all(b"G")
        assert await read_to_end(one_more) == b""
    for stream in waiting:
        async with stream:
            with suppress(trio.BrokenResourceError):
                await stream.send_eof()
            await read_to_end(stream)  # the node has freed the place of this connection
    async with member(cluster) as late:
        await late.hears(Digest)
    return "the 65th is closed at once"


async def unknown_edge(cluster: Cluster) -> str:
    node = cluster.node("n1")
    async with trio.open_nursery() as nursery:
        edges = BareEdges(nursery, node.directory, f"wss://127.0.0.1:{node.mesh_port}", ["*"])
        edge = edges.dial("stranger")
        await until(lambda: edge.ending)
        nursery.cancel_scope.cancel()
    assert edge.head is None
    assert isinstance(edge.inbox[-1], Goodbye)
    return edge.inbox[-1].reason.partition(". ")[0]


async def no_hello(cluster: Cluster) -> str:
    hello = encode(
        [
            1,
            "kvp2p",
            *CLUSTER_VERSIONS,
            cluster.nodes.known.cluster,
            NODE_PREFIX * 2,
            b"byhand.1",
            b"1" * 32,
            False,
        ]
    )
    endings = set()
    for message in (
        b"",
        b"garbage",
        hello[:-1],
        hello + b"\x00",
        encode([1, "other", 1, 1]),
        encode([2, bytes(32)]),
        bytes(513),
    ):
        async with dialled(cluster) as link:
            await link.send(message)
            endings.add(await link.ending())
    async with dialled(cluster) as link:
        await link.send("text")
        assert await link.ending() == "no link"
    return one_of(endings)


async def _dials(cluster: Cluster, who: LocalIdentity) -> str:
    async with dialled(cluster, who) as link:
        return await shake_hands(link, who)


async def other_cluster(cluster: Cluster) -> str:
    return await _dials(
        cluster, replace(identity(cluster), cluster=type(cluster.nodes.known.cluster)(b"c" * 16))
    )


async def other_version(cluster: Cluster) -> str:
    return one_of(
        {
            await _dials(cluster, replace(identity(cluster), versions=VersionRange(*versions)))
            for versions in (
                (0, CLUSTER_VERSIONS.oldest - 1),
                (CLUSTER_VERSIONS.newest + 1, 99),
                (1_000, 1_000),
            )
        }
    )


async def wrong_key(cluster: Cluster) -> str:
    return await _dials(cluster, replace(identity(cluster), key=b"x" * 32))


async def replayed_handshake(cluster: Cluster) -> str:
    recorded: list[bytes] = []
    who = identity(cluster)
    async with dialled(cluster, who) as link:
        assert await shake_hands(link, who, recorded) == ""
    async with dialled(cluster, who) as link:
        for message in recorded:
            await link.send(message)
        return await link.ending()


async def _in_trap(cluster: Cluster, answer: Callable[[list[CborValue]], list[CborValue]]) -> str:
    """Listen where `n2` dials. `answer` makes the reply to the hello of `n2`. If `n2` then sends
    its proof, send the same proof back. Return the reason with which `n2` refuses the handshake.
    """
    endings: list[str] = []
    done = trio.Event()
    context = cluster.nodes.server_context(TRAP_NODE)

    async def serve(stream: trio.SocketStream) -> None:
        async with accepted(stream, context) as link:
            await link.send(encode(answer(fields_of(await link.receive()))))
            said = await link.receive()
            if fields_of(said)[0] == PROOF:
                await link.send(said)
                endings.append(await link.ending())
            else:
                endings.append(str(fields_of(said)[-1]))
            done.set()

    async with trap(cluster, serve):
        with trio.fail_after(ENDS_WITHIN_S):
            await done.wait()
    return endings[0]


async def reflected_challenge(cluster: Cluster) -> str:
    # Answer with the nonce that n2 has sent. Even then n2 must not accept its own proof as the
    # proof of this client.
    return await _in_trap(cluster, lambda hello: [*hello[:5], TRAP_NODE, *hello[6:]])


async def reflected_hello(cluster: Cluster) -> str:
    return await _in_trap(cluster, lambda hello: hello)


async def trap_that_spoils_the_upgrade(cluster: Cluster) -> str:
    attempts = 0
    context = cluster.nodes.server_context(TRAP_NODE)

    async def serve(stream: trio.SocketStream) -> None:
        nonlocal attempts
        attempts += 1
        if attempts % 4 == 0:
            reset(stream)
            return
        async with TcpStream(stream) as encrypted:
            await encrypted.start_tls(context, server_side=True)
            await encrypted.receive_some()
            match attempts % 4:
                case 1:
                    await encrypted.send_all(b"\x00" * 1_000)
                    await trio.sleep(0.2)
                case 2:
                    await encrypted.send_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
                case _:
                    reset(encrypted)

    async with trap(cluster, serve):
        with trio.fail_after(ENDS_WITHIN_S):
            await until(lambda: attempts >= 8)
    return "the node keeps dialling"


async def copied_node_id(cluster: Cluster) -> str:
    who = replace(identity(cluster), node=cluster.node_ids["n1"])
    own = cluster.credentials["n1"]
    context = cluster.nodes.context_with(Certificate(own.certificate, own.private_key))
    async with upgraded(cluster, context) as link:
        return await shake_hands(link, who)


# --- members


async def _ending_of(cluster: Cluster, payload: str | bytes) -> str:
    async with member(cluster) as bad:
        await bad.link.send(payload)
        return await bad.ending()


async def _break(cluster: Cluster, payloads: Mapping[str | bytes, str]) -> str:
    """Send each payload over a new link, and check why the node ends the link. `payloads` maps each
    payload to a part of the expected reason.
    """
    for payload, reason in payloads.items():
        ending = await _ending_of(cluster, payload)
        assert ending.startswith("protocol error: "), ending
        assert reason in ending, (reason, ending)
    return "protocol error: …"


def _altered(message: Message, **changes: CborValue) -> bytes:
    """Change some fields of a message, and return it as a payload."""
    fields = fields_of(encode_message(message))
    names = ("tag", *message.__struct_fields__)
    for name, value in changes.items():
        fields[names.index(name)] = value
    return encode([fields])


async def member_garbage(cluster: Cluster) -> str:
    return await _break(
        cluster,
        {
            "text": "only binary messages are allowed",
            b"": "ends inside an item",
            b"garbage, and more of it": "bytes follow the item",
            b"\xff" * 1_000: "is not allowed",
            b"\x80": "a payload must be an array",
            encode([[60, 1]]): "a message has an unknown kind",
            encode([["ping", 1]]): "a message has an unknown kind",
            b"\x81\x82\x18\x20\x20": "a negative number",
        },
    )


async def member_oversize(cluster: Cluster) -> str:
    return await _ending_of(cluster, bytes(MESH_MESSAGE_BYTES_MAX + 1))


async def member_half_item(cluster: Cluster) -> str:
    payload = pack([encode_message(made_entry(version(1)))])
    return one_of(
        {
            await _ending_of(cluster, payload[:length])
            for length in (len(payload) - 1, len(payload) // 2, 2)
        }
    )


async def _sends_raw(cluster: Cluster, *parts: bytes, is_mute: bool = True) -> str:
    async with member(cluster) as bad:
        await bad.hears(Digest)
        bad.is_mute = is_mute
        # Write to the socket below the websocket, which would send only whole frames.
        with suppress(OSError, trio.ClosedResourceError):
            for part in parts:
                bad.link.stream.socket.send(part)
                await trio.sleep(0.05)
        return await bad.ending()


async def member_half_frame(cluster: Cluster) -> str:
    return await _sends_raw(cluster, b"\x82" + bytes([0x80 | 100]) + MASK + bytes(50))


async def member_drip(cluster: Cluster) -> str:
    return await _sends_raw(
        cluster, b"\x82\xfe" + struct.pack(">H", 1_000) + MASK, *(b"\x00" for _ in range(200))
    )


async def member_mute(cluster: Cluster) -> str:
    async with member(cluster) as bad:
        bad.is_mute = True
        with suppress(ConnectionClosed):
            while bad.is_open:
                await bad.say(Pull(VERSION_ZERO, 1))
                await trio.sleep(0.2)
        return await bad.ending()


def version(stamp: int, term: int = 1) -> Version:
    return make_version(term, Stamp(stamp), FIRST_EPOCH)


def made_row(at: Version) -> bytes:
    return encode_row(Kind.VALUE, b"made up", None, 0, at)


def made_entry(after: Version, ahead: int = 1) -> LogEntry:
    """Return an entry with one made-up row, which is `ahead` stamps behind a position."""
    position = moved_version(after, ahead)
    return entry_of(
        after, position, {version_stamp(position): (WORDS, b"victim", made_row(position))}
    )


async def member_bad_entries(cluster: Cluster) -> str:
    entry = made_entry(version(1))
    row = made_row(version(2))
    return await _break(
        cluster,
        {
            _altered(
                entry, rows=[WORDS, b"victim", row[:-1] + b"!"]
            ): "does not match its checksum",
            _altered(entry, positions=[2, 0, 0, 0]): "the stamps do not ascend",
            _altered(entry, positions=[9, 0]): "do not end at its last position",
            _altered(entry, positions=[2, 1]): "refers to a missing row",
            _altered(entry, after=entry.position): "an entry ends at or before its start",
            _altered(entry, rows=[WORDS, b"victim", made_row(entry.after)]): "below its position",
            _altered(entry, rows=[WORDS, b"v" * 513, row]): "a key has 513 bytes",
            _altered(entry, rows=[WORDS[:-1], b"victim", row]): "rows[0][0]: Expected `bytes`",
            _altered(entry, position=b"short"): "position: Expected `bytes`",
        },
    )


async def member_asks_too_much(cluster: Cluster) -> str:
    async with member(cluster) as bad:
        await bad.greets()
        await bad.say(*[Pull(VERSION_ZERO, 1 << 20)] * 100)
        return await bad.ending()


async def _assert_still_leads(cluster: Cluster, bad: Member, before: Digest) -> str:
    """Check that the node leads in the same term, and has kept the key `victim`."""
    bad.heard.clear()
    await bad.hears(Digest)  # this one may have been on its way
    digest = await bad.hears(Digest)
    assert (digest.epoch, digest.term, digest.serves) == (before.epoch, before.term, True)
    for name in cluster.replicas:
        assert (cluster.row(name, WORDS, b"victim") or b"").endswith(b"good")
    assert bad.is_open
    return "the link stays open"


async def made_up_positions(cluster: Cluster) -> str:
    async with member(cluster) as bad:
        digest = await bad.greets()
        # The made-up position is ten minutes ahead, so honest writes do not reach it.
        entry = made_entry(digest.position, 600_000 << 16)
        ack = Ack(digest.term, FIRST_DISK, entry.position, 1)
        await bad.say(entry, Append(digest.term, 1, entry.position, entry), ack)
        return await _assert_still_leads(cluster, bad, digest)


async def needless_election(cluster: Cluster) -> str:
    async with member(cluster) as bad:
        digest = await bad.greets()
        await bad.say(RequestVote(digest.term + 1, version(1, digest.term + 1), is_pre_vote=True))
        await bad.say(Pull(digest.position, 1))
        await bad.hears(PullEnd)
        assert not [message for message in bad.heard if isinstance(message, Vote)]
        return await _assert_still_leads(cluster, bad, digest)


async def other_epoch(cluster: Cluster) -> str:
    who = identity(cluster)
    async with member(cluster, who) as bad:
        digest = await bad.hears(Digest)
        epoch = Epoch(EpochId(b"else"), (digest.position,))
        term = digest.term + 9
        position = make_version(term, Stamp(1), epoch.id)
        entry = entry_of(
            digest.position, position, {Stamp(1): (WORDS, b"victim", made_row(position))}
        )
        await bad.say(
            structs.replace(digest, epoch=epoch, position=position, term=term, leader=who.node),
            RequestVote(term, position, is_pre_vote=False),
            Roster((), removed=True, epoch=epoch.id),
            Append(term, 1, position, entry),
            entry,
        )
        return await _assert_still_leads(cluster, bad, digest)


async def impossible_stamps(cluster: Cluster) -> str:
    far = version(STAMP_MAX + 1)
    entry = made_entry(version(1))
    part = SnapshotPart(1, None, None, (), VERSION_ZERO)
    rows = {
        _altered(entry, rows=[WORDS, b"victim", made_row(invalid)]): "the stamp of a row must be"
        for invalid in (version(0), far, version((1 << 64) - 1))
    }
    positions = {
        _altered(message, position=far): "the stamp of position is above the limit"
        for message in (entry, Digest(), part)
    }
    clock = {_altered(Digest(), wall_ms=WALL_MS_MAX + 1): "wall_ms: Expected `int` <="}
    return await _break(cluster, dict([*rows.items(), *positions.items(), *clock.items()]))


async def forward_to_unknown_namespace(cluster: Cluster) -> str:
    async with member(cluster) as bad:
        term = (await bad.greets()).term
        await bad.say(
            Forward(1, term, time.monotonic_ns() + 5_000_000_000, (Put(UNKNOWN, b"k", b"v"),))
        )
        outcome = (await bad.hears(ForwardOutcome)).outcome
        assert outcome.ending is Ending.REFUSED
        return outcome.code


async def copied_member(cluster: Cluster) -> str:
    who = identity(cluster)
    async with member(cluster, who) as first:
        await first.hears(Digest)
        ending = await _dials(cluster, other_instance(who))
        assert first.is_open
    return ending


async def restarted_member(cluster: Cluster) -> str:
    who = identity(cluster)
    async with member(cluster, who) as first:
        await first.hears(Digest)
        first.is_mute = True
        async with member(cluster, other_instance(who)) as second:
            await second.hears(Digest)
            ending = await first.ending()
            assert second.is_open
    return ending


async def second_link(cluster: Cluster) -> str:
    who = identity(cluster)
    async with member(cluster, who) as first:
        await first.hears(Digest)
        ending = await _dials(cluster, who)
        assert first.is_open
    return ending


async def two_with_one_name(cluster: Cluster) -> str:
    async with member(cluster) as bad:
        await bad.hears(Digest)
        await bad.say(Roster((Row(NodeId(b"\xfe" * 16), 1, "n1", "", ""),)))
        await trio.sleep(0.3)
        assert bad.is_open
    return "the link stays open"


PLAYS: dict[str, Play] = {
    play.__name__: play
    for play in (
        garbage,
        http_client,
        silence,
        drip_upgrade,
        reset_in_upgrade,
        many_unproven,
        unknown_edge,
        no_hello,
        other_cluster,
        other_version,
        wrong_key,
        replayed_handshake,
        reflected_challenge,
        trap_that_spoils_the_upgrade,
        reflected_hello,
        copied_node_id,
        member_garbage,
        member_oversize,
        member_half_item,
        member_half_frame,
        member_drip,
        member_mute,
        member_bad_entries,
        member_asks_too_much,
        made_up_positions,
        needless_election,
        other_epoch,
        impossible_stamps,
        forward_to_unknown_namespace,
        copied_member,
        restarted_member,
        second_link,
        two_with_one_name,
    )
}
SLOW = frozenset({"silence", "drip_upgrade", "member_half_frame", "member_drip", "member_mute"})
