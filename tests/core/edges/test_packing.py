"""The compression of deltas and parts."""

import zlib
from random import Random

import pytest

from kvp2p.core.data.operations import Put
from kvp2p.core.edges.edge.broadcast_tree import EDGE_UNSTORED_BYTES_MAX
from kvp2p.core.edges.messages import (
    EdgeReport,
    Part,
    Push,
    WriteRequest,
    decode_signed,
    decoded_bytes,
    encode,
)
from kvp2p.core.edges.packing import pack, unpack
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX
from scripts.programs.bench.edges.costs import prices
from tests.core.edges.world import MENU, World
from tests.simulator.world.virtual_time import SECOND

HEAD = bytes(64) + b"\1"  # a signature, and the protocol


def declaring(size: int, content: bytes) -> bytes:
    return b"\xc1" + size.to_bytes(3, "big") + zlib.compress(content, wbits=-15)


def test_first_copy_of_prices_is_compressed_once_for_a_site() -> None:
    world = World()
    values = prices(1_000)
    world.write(*(Put(MENU, key.encode(), value) for key, value in values.items()))
    root, other = world.add_site(2)
    assert other.has_same_rows()
    assert other.got(Part) == root.got(Part)
    parts = [part.signed for part in root.got(Part)]
    assert sum(map(len, parts)) < 0.3 * sum(map(decoded_bytes, parts))


def test_delta_is_compressed_but_the_write_with_its_token_is_not() -> None:
    world = World()
    root, other = world.add_site(2, is_writable=True)
    other.outcome(other.write(Put(MENU, b"k", b"writer" * 1_000)))
    assert root.value(b"k") == b"writer" * 1_000
    assert max(len(push.signed) for push in root.got(Push)) < 300
    assert len(encode(world.member.got(WriteRequest)[0])) > 6_000


@pytest.mark.parametrize("body", [b"\x90", bytes(512), b"\x90" + Random(0).randbytes(5_000)])
def test_small_or_random_body_is_sent_as_it_is(body: bytes) -> None:
    assert pack(body) == unpack(body) == body
    assert decoded_bytes(HEAD + body) == len(HEAD + body)


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (declaring(EDGE_MESSAGE_BYTES_MAX + 1, b""), "the limit is 327680"),
        (declaring(0, bytes(10**6)), "does not unpack to the 0 bytes"),
        (declaring(11, bytes(10)), "does not unpack to the 11 bytes"),
        (declaring(10, bytes(10)) + b"more", "does not unpack to the 10 bytes"),
        (declaring(10, bytes(10))[:-1], "does not unpack to the 10 bytes"),
        (b"\xc1\0\0\1\xff", "cannot be unpacked"),
    ],
    ids=["too large", "bomb", "too short", "trailing bytes", "cut off", "no DEFLATE"],
)
def test_invalid_packed_body_is_rejected(body: bytes, problem: str) -> None:
    with pytest.raises(RemoteProtocolError, match=problem):
        unpack(body)


def test_what_an_edge_signs_is_never_unpacked() -> None:
    with pytest.raises(RemoteProtocolError, match="a message is invalid"):
        decode_signed(HEAD + declaring(10, bytes(10**6)), EdgeReport)


def test_signature_is_checked_before_a_delta_is_unpacked() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.send(liar.link_to(victim), Push(HEAD + declaring(10, bytes(10**6))))
    world.run(0.1)
    assert "invalid signature" in str(victim.noticed("edge_link_rejected")[0].fields["reason"])


@pytest.mark.long
def test_deltas_that_wait_for_a_slow_disk_count_with_their_unpacked_size() -> None:
    world = World()
    (edge,) = world.add_site(1)
    edge.disk_ns = 5 * SECOND
    for number in range(150):
        world.put(b"%d" % number, bytes(30_000))
        world.run(0.001)
    world.run(1)
    assert len(edge.machine.state.storing) * 30_000 < 1.1 * EDGE_UNSTORED_BYTES_MAX
