"""Steps for the tests of uploads and downloads."""

from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.ids import NamespaceId, Stamp
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.http.uploads import Upload
from tests.http.gateway.rig import NAMESPACE, Rig, Wire, Writer, request
from tests.store.batches import apply, row_without_chunks
from tests.waiting import until

VALUE = b"large " * 7_000
MIB = 1 << 20
GET = request("GET", "/v1/words/k")


def receive_row(writer: Writer, namespace: NamespaceId = NAMESPACE) -> bytes:
    """Store the row of the key `big` without its chunk. Return its version in hex."""
    listed = encode_chunk_list(ChunkList(len(VALUE), CHUNK_BYTES, (chunk_id(VALUE),)))
    result = apply(writer.store, row_without_chunks(writer.store, namespace, b"big", listed))
    return result.state.tail.position.hex().encode()


async def head_of(wire: Wire) -> dict[str, str]:
    """Read only the head of a response, and return its headers."""
    while b"\r\n\r\n" not in wire._buffer:
        await wire._more(1_024)
    head = wire._buffer.partition(b"\r\n\r\n")[0].decode("ascii")
    return dict(line.split(": ", 1) for line in head.lower().split("\r\n")[1:])


async def no_upload_is_left(r: Rig, chunks: int = 0) -> None:
    """Wait until all uploads have ended and the store has this many chunks without its history."""
    with r.writer.store.write() as txn:
        txn.trim_history(Stamp(1 << 62))
    await until(lambda: not r.node.uploads and len(r.writer.chunks()) == chunks)
    assert (r.gateway.context.body_memory.held_bytes, r.gateway.context.body_memory.buffers) == (
        0,
        0,
    )


def submitted(r: Rig) -> list[Put]:
    return [
        operation
        for write in r.node.submitted
        for operation in write.operations
        if isinstance(operation, Put)
    ]


def upload_of(r: Rig, key: bytes) -> Upload:
    """Return the active upload of a key."""
    (upload,) = [
        exchange.upload
        for connection in r.gateway._connections
        if (exchange := connection.pipeline._uploading) is not None
        and isinstance(exchange.upload, Upload)
        and exchange.key == key
    ]
    return upload
