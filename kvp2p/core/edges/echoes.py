"""Echoes: deltas without the bytes that their receiver has just written itself.

A large write of an edge comes back to it in one delta. On a thin line, all later writes would wait
behind that. So the member deduplicates: the edge keeps the *pieces* of its large writes (keys,
metadata and values), and the member remembers their hashes. The member signs the delta without
compression, cuts these pieces out, and sends the rest as an `Echo`. The edge puts them back.

Keeps true
* A filled echo is an ordinary signed delta, and its signature is checked as usual [E1].
* Only a member sees a write before its commit, because a neighbour may be revoked by then.
  Neighbours get the filled delta [E3].
* An edge keeps a limited number of bytes for each link. A delta has a limited number of echoes,
  however many edges have sent the same bytes [I9].

In and out: operations and signed deltas in, an `Echo` out, and the reverse.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Final

from kvp2p.core.data.operations import Operation, Put
from kvp2p.core.data.row import decode_row
from kvp2p.core.edges.events import LinkId
from kvp2p.core.edges.messages import PIECE_ID_BYTES, Delta, Echo
from kvp2p.core.edges.packing import pack, unpack
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX, EDGE_QUEUE_BYTES_MAX

# The last large writes on a link, which an edge keeps for their echoes: all that can be on its way.
EDGE_ECHO_BYTES_MAX: Final = EDGE_QUEUE_BYTES_MAX
EDGE_ECHOES_MAX: Final = 16  # of one delta, which has room for about 9 large writes
LARGE_BYTES: Final = 8 * 1024  # a delta of this size delays the next one by 2 s at 32 kbit/s
_PIECE_BYTES_MIN: Final = 32  # its id and its offset take 15

Pieces = dict[bytes, bytes]  # keys, metadata and values, by their ids


def _identified(pieces: Iterable[bytes | None]) -> Iterator[tuple[bytes, bytes]]:
    for piece in pieces:
        if piece is not None and len(piece) >= _PIECE_BYTES_MIN:
            yield blake2b(piece, digest_size=PIECE_ID_BYTES).digest(), piece


def large_pieces(writes: Iterable[Sequence[Operation]]) -> Pieces:
    """Return the pieces of those writes that are large."""
    found: Pieces = {}
    for write in writes:
        puts = [operation for operation in write if isinstance(operation, Put)]
        pieces = [piece for put in puts for piece in (put.key, put.metadata, put.value) if piece]
        if sum(map(len, pieces)) > LARGE_BYTES:
            found.update(_identified(pieces))
    return found


def pieces_by_writer(
    delta: Delta, writers: Mapping[LinkId, frozenset[bytes]]
) -> dict[LinkId, list[tuple[bytes, bytes]]]:
    """Return the links that get an echo of a delta, each with its ids and pieces in their order.

    `writers` has the ids of the pieces that each link has sent, with the latest link last.
    """
    if not writers or sum(len(key) + len(row) for _, key, row, _ in delta.writes) <= LARGE_BYTES:
        return {}
    rows = (decode_row(namespace, key, row) for namespace, key, row, _ in delta.writes)
    pieces = list(
        _identified(piece for row in rows for piece in (row.key, row.metadata, row.value))
    )
    known = (
        (link, [piece for piece in pieces if piece[0] in ids])
        for link, ids in reversed(list(writers.items()))
    )
    worthwhile = (
        (link, own) for link, own in known if sum(len(piece) for _, piece in own) > LARGE_BYTES // 2
    )
    return dict(islice(worthwhile, EDGE_ECHOES_MAX))


def cut_echo(signed: bytes, pieces: Collection[tuple[bytes, bytes]]) -> Echo:
    """Return a delta that is not compressed, without some of the pieces that it has."""
    rest = bytearray()
    holes: list[tuple[int, bytes]] = []
    start = 0
    for piece_id, piece in pieces:
        found = signed.index(piece, start)
        rest += signed[start:found]
        holes.append((len(rest), piece_id))
        start = found + len(piece)
    # A signature may begin with the mark of a packed body.
    return Echo(pack(b"\0" + rest + signed[start:]), tuple(holes))


class SentPieces:
    """The pieces of the last large writes that an edge has sent on a link."""

    def __init__(self) -> None:
        self._pieces: Pieces = {}  # the oldest first
        self._bytes = 0

    def add(self, writes: Iterable[Sequence[Operation]]) -> None:
        """Keep the pieces of the large ones among some writes."""
        pieces = self._pieces
        for piece_id, piece in large_pieces(writes).items():
            self._bytes += len(piece) - len(pieces.pop(piece_id, b""))
            pieces[piece_id] = piece
        while self._bytes > EDGE_ECHO_BYTES_MAX:
            self._bytes -= len(pieces.pop(next(iter(pieces))))

    def fill(self, echo: Echo) -> bytes | None:
        """Return the signed delta, or None if a piece is gone. Raises RemoteProtocolError."""
        rest = unpack(echo.rest)[1:]
        signed = bytearray()
        start = 0
        for offset, piece_id in echo.holes:
            if piece_id not in self._pieces:
                return None
            signed += rest[start:offset] + self._pieces[piece_id]
            start = offset
            if len(signed) > EDGE_MESSAGE_BYTES_MAX:
                raise RemoteProtocolError(f"an echo has over {EDGE_MESSAGE_BYTES_MAX} bytes")
        return bytes(signed + rest[start:])
