"""A gateway on a loopback port, with a real store and a fake node process on a unix socket.

`FakeNode` applies writes to the same store, with the rules of a real node. So the gateway sees what
a node would have stored. Tests can delay or replace the answers of the fake node, or stop it.
"""

import json
import socket
import struct
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

import trio

from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
)
from kvp2p.core.data.row import ChunkId, ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.data.system_rows import Permission, Token, encode_token, hash_token, token_key
from kvp2p.core.ids import (
    FIRST_EPOCH,
    SYSTEM_NAMESPACE,
    AccountId,
    ClusterId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    next_stamp,
)
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import ChunkBatch
from kvp2p.core.state.store_port import Identity
from kvp2p.http.gateway.server import Gateway
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.config import HttpSettings, NodeConfig
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalDecoder,
    LocalEndUpload,
    LocalMessage,
    LocalOutcome,
    LocalStageChunk,
    ReadinessReport,
    Report,
    SubmitWrite,
    encode_local,
)
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.listeners import open_listener, open_unix_listener
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.store.file_locks import DATA_FILE
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.layout import CHUNKS
from tests.waiting import until

ACCOUNT = AccountId(b"a" * 16)
NAMESPACE = NamespaceId(b"n" * 16)
OTHER_NAMESPACE = NamespaceId(b"o" * 16)
TITLE = "words"
ADMIN, READER, WRITER, RESTRICTED = (
    "admin-token",
    "reader-token",
    "writer-token",
    "restricted-token",
)
DATA_URL = "http://127.0.0.1:8787"
MAP_BYTES = 1 << 30


class Writer:
    """Applies operations to a store, like a leader. Each operation gets the next stamp."""

    def __init__(self, store: LmdbStore) -> None:
        self.store = store
        self.wall_ms = 1

    @property
    def stamp(self) -> Stamp:
        """Return the stamp that the next write will get."""
        with self.store.read() as txn:
            return next_stamp(txn.position, 1, self.wall_ms)

    def write(self, *operations: Operation) -> Outcome:
        with self.store.write() as txn:
            return write_alone(txn, operations, self.wall_ms)

    def put(
        self, key: bytes, value: bytes, metadata: bytes | None = None, expires_at: int = 0
    ) -> str:
        """Store a value without the gateway. Return its version in hex."""
        version = self.write(Put(NAMESPACE, key, value, metadata, expires_at)).version
        assert version is not None
        return version.hex()

    def stage(self, *chunks: tuple[ChunkId, bytes]) -> None:
        with self.store.write() as txn:
            result = apply_batch(txn, ChunkBatch(tuple(name for name, _ in chunks), chunks))
        assert not result.chunks_refused

    def release(self, *chunks: ChunkId) -> None:
        with self.store.write() as txn:
            apply_batch(txn, ChunkBatch(release=chunks))

    def put_large(
        self, key: bytes, value: bytes, metadata: bytes | None = None, expires_at: int = 0
    ) -> str:
        """Store a value in chunks without the gateway. Return its version in hex."""
        contents = [value[at : at + CHUNK_BYTES] for at in range(0, len(value), CHUNK_BYTES)]
        names = tuple(map(chunk_id, contents))
        self.stage(*zip(names, contents, strict=True))
        body = encode_chunk_list(ChunkList(len(value), CHUNK_BYTES, names))
        version = self.write(
            Put(NAMESPACE, key, body, metadata, expires_at, is_chunked=True)
        ).version
        self.release(*names)
        assert version is not None
        return version.hex()

    def chunks(self) -> set[ChunkId]:
        """Return the ids of all chunks in the store."""
        with self.store.read() as txn:
            return {
                ChunkId(place[:-1]) for place, _ in txn.tables.scan(CHUNKS) if place[-1:] == b"c"
            }

    def add_token(
        self,
        text: str,
        *permissions: Permission,
        namespaces: frozenset[NamespaceId] | None = None,
        expires_at: int = 0,
        account: AccountId = ACCOUNT,
        **limits: Any,
    ) -> None:
        digest = hash_token(text)
        token = Token(
            digest,
            digest.hex()[:16],
            text,
            account,
            frozenset(permissions),
            namespaces,
            expires_at,
            1,
            **limits,
        )
        self.write(Put(SYSTEM_NAMESPACE, *encode_token(token)))

    def populate(self) -> None:
        """Create two namespaces and a token of each kind."""
        self.add_token(ADMIN, Permission.ADMIN)
        self.add_token(READER, Permission.READ)
        self.add_token(WRITER, Permission.WRITE)
        self.add_token(
            RESTRICTED,
            Permission.READ,
            Permission.WRITE,
            Permission.ADMIN,
            namespaces=frozenset({NAMESPACE}),
        )
        self.write(CreateNamespace(NAMESPACE, ACCOUNT, TITLE))
        self.write(CreateNamespace(OTHER_NAMESPACE, ACCOUNT, "other"))

    def swap_titles(self) -> None:
        self.write(RenameNamespace(NAMESPACE, "spare"))
        self.write(RenameNamespace(OTHER_NAMESPACE, TITLE))
        self.write(RenameNamespace(NAMESPACE, "other"))

    def revoke(self, text: str) -> None:
        self.write(Delete(SYSTEM_NAMESPACE, token_key(hash_token(text))))


class FakeNode:
    """Plays the node process at the unix socket `path`.

    It applies writes, and acknowledges chunks. A test can replace this by `answer` and
    `stage_answer`, functions that return another outcome, or None to send no answer. Answers are
    sent only while `gate` is set.
    """

    def __init__(self, path: str, writer: Writer) -> None:
        self.path = path
        self.writer = writer
        self.answer: Callable[[SubmitWrite], Outcome | None] | None = None
        self.stage_answer: Callable[[LocalStageChunk], Outcome | None] | None = None
        self.await_answer: Callable[[AwaitVersion], Outcome] = lambda _: Outcome(Ending.ACKED)
        self.gate = trio.Event()
        self.gate.set()
        self.readiness = ReadinessReport(ready=True, reason="")
        self.submitted: list[SubmitWrite] = []
        self.awaited: list[AwaitVersion] = []
        self.staged: list[LocalStageChunk] = []
        self.uploads: dict[int, list[ChunkId]] = {}  # the chunks of each open upload
        self.ended_uploads: list[int] = []
        # Only the last one: all would grow with the time, in tests that measure memory.
        self.reports: deque[Report] = deque(maxlen=1)
        self.hello: Hello | None = None
        self._streams: list[trio.SocketStream] = []
        self._sending = trio.Lock()  # tests and `_serve` both send
        self._scope = trio.CancelScope()

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        self._scope = trio.CancelScope()
        listener = trio.socket.socket(trio.socket.AF_UNIX)
        await listener.bind(self.path)
        listener.listen()
        with listener, self._scope:
            async with trio.open_nursery() as nursery:
                task_status.started()
                while True:
                    accepted, _ = await listener.accept()
                    nursery.start_soon(self._serve, trio.SocketStream(accepted))
        # The loop above ends only after `stop`.
        await trio.Path(self.path).unlink()

    def stop(self) -> None:
        """Stop at once, like a killed process."""
        self._scope.cancel()

    async def push_readiness(self, readiness: ReadinessReport) -> None:
        self.readiness = readiness
        for stream in self._streams:
            await self._send(stream, readiness)

    async def _send(self, stream: trio.SocketStream, *messages: LocalMessage) -> None:
        async with self._sending:
            await stream.send_all(encode_local(messages))

    async def _serve(self, stream: trio.SocketStream) -> None:
        decoder = LocalDecoder()
        self._streams.append(stream)
        try:
            async with stream:
                await self._send(stream, self.readiness)
                while data := await stream.receive_some(65536):
                    answers = [
                        answer
                        for message in decoder.feed(data)
                        if (answer := self._accept(message)) is not None
                    ]
                    if answers:  # messages without an answer do not wait for the gate
                        await self.gate.wait()
                        await self._send(stream, *answers)
        except trio.BrokenResourceError:
            return
        finally:
            self._streams.remove(stream)
            self.uploads.clear()  # the uploads end with their connection

    def _accept(self, message: LocalMessage) -> LocalMessage | None:
        match message:
            case Hello():
                self.hello = message
            case Report():
                self.reports.append(message)
            case SubmitWrite(request=request, operations=operations):
                self.submitted.append(message)
                if self.answer is None:
                    return LocalOutcome(request, self.writer.write(*operations))
                outcome = self.answer(message)
                return None if outcome is None else LocalOutcome(request, outcome)
            case LocalStageChunk(request=request, upload=upload, chunk=chunk, content=content):
                self.staged.append(message)
                if self.stage_answer is not None:
                    outcome = self.stage_answer(message)
                    return None if outcome is None else LocalOutcome(request, outcome)
                self.uploads.setdefault(upload, []).append(chunk)
                self.writer.stage((chunk, content))
                return LocalOutcome(request, Outcome(Ending.ACKED))
            case LocalEndUpload(upload=upload):
                self.ended_uploads.append(upload)
                ended = self.uploads.pop(upload, [])
                kept = {chunk for chunks in self.uploads.values() for chunk in chunks}
                self.writer.release(*[chunk for chunk in ended if chunk not in kept])
            case AwaitVersion(request=request):
                self.awaited.append(message)
                return LocalOutcome(request, self.await_answer(message))
        return None


@dataclass(frozen=True, slots=True)
class Reply:
    """One HTTP response."""

    status: int
    reason: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def error(self) -> Any:
        return self.json["error"]

    @property
    def code(self) -> str:
        return str(self.error["code"])


class Wire:
    """A client's connection."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._buffer = bytearray()
        self._heads: deque[bool] = deque()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await trio.aclose_forcefully(self.stream)

    async def send(self, data: bytes) -> None:
        await self.stream.send_all(data)

    async def ask(self, data: bytes) -> Reply:
        await self.send(data)
        return await self.reply(is_head=data.startswith(b"HEAD "))

    async def reply(self, *, is_head: bool = False) -> Reply:
        while (end := self._buffer.find(b"\r\n\r\n")) < 0:
            await self._more()
        head = self._take(end + 4)[:-4]
        start, *lines = head.decode("ascii").split("\r\n")
        version, status, reason = start.split(" ", 2)
        assert version == "HTTP/1.1"
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        assert len(headers) == len(lines), "a header is repeated"
        if is_head or status in {"100", "204", "304"}:
            return Reply(int(status), reason, headers, b"")
        length = int(headers["content-length"])
        while len(self._buffer) < length:
            await self._more()
        return Reply(int(status), reason, headers, self._take(length))

    def _take(self, count: int) -> bytes:
        taken = bytes(memoryview(self._buffer)[:count])
        del self._buffer[:count]
        return taken

    async def is_closed(self) -> bool:
        """Wait for the end of the connection. Return False if more bytes or a reset came first."""
        rest = bytes(self._buffer)
        try:
            while data := await self.stream.receive_some(65536):
                rest += data
        except trio.BrokenResourceError:
            return False
        return not rest

    def reset_at_close(self) -> None:
        """Let the connection end with a reset.

        After a FIN, the gateway would assume that the client still reads responses.
        """
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def _more(self, bytes_max: int = 65_536) -> None:
        data = await self.stream.receive_some(bytes_max)
        assert data, f"the connection ended after {bytes(self._buffer[:1_000])!r}"
        self._buffer += data


def request(
    method: str,
    target: str | bytes,
    body: bytes | None = None,
    *,
    token: str | None = ADMIN,
    headers: Mapping[str, str | bytes] | None = None,
) -> bytes:
    """Return the bytes of a request."""
    raw_target = target.encode("ascii") if isinstance(target, str) else target
    lines = [method.encode() + b" " + raw_target + b" HTTP/1.1", b"Host: localhost"]
    if token is not None:
        lines.append(b"Authorization: Bearer " + token.encode())
    for name, value in (headers or {}).items():
        lines.append(
            name.encode() + b": " + (value if isinstance(value, bytes) else value.encode("ascii"))
        )
    if body is not None:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


@dataclass
class Rig:
    """A running gateway, with its node and its store."""

    port: int
    nursery: trio.Nursery
    gateway: Gateway
    node: FakeNode
    node_port: NodeClient
    writer: Writer
    namespace_socket: str  # the path of a unix socket that serves only the namespace TITLE
    _wires: list[Wire] = field(default_factory=list)

    async def connect(self) -> Wire:
        return Wire(await trio.open_tcp_stream("127.0.0.1", self.port))

    async def connect_to_namespace(self) -> Wire:
        return Wire(await trio.open_unix_socket(self.namespace_socket))

    async def ask(self, *args: Any, **kwargs: Any) -> Reply:
        """Send one request on a new connection, and return the response."""
        async with await self.connect() as wire:
            return await wire.ask(request(*args, **kwargs))

    async def restart_node(self) -> None:
        # The node removes its socket when it has stopped.
        await until(lambda: not Path(self.node.path).exists())
        await self.nursery.start(self.node.run)
        await self.node_port.wait_connected()


def make_store(directory: Path, *, bootstrapped: bool = True) -> LmdbStore:
    identity = Identity(ClusterId(b"c" * 16), ACCOUNT, NodeId(b"1" * 16), "n1")
    return LmdbStore.create(
        directory / "store", identity, bootstrapped=bootstrapped, map_bytes=MAP_BYTES
    )


@cache
def _store_file(*, bootstrapped: bool, populated: bool) -> bytes:
    """Return the file of a new store.

    Each test copies this file, because creating a new store would take seven syncs of the disk.
    """
    with TemporaryDirectory() as directory:
        with make_store(Path(directory), bootstrapped=bootstrapped) as store:
            if populated:
                Writer(store).populate()
        return (Path(directory) / "store" / DATA_FILE).read_bytes()


def _open_store(directory: Path, *, bootstrapped: bool, populated: bool) -> Writer:
    content = _store_file(bootstrapped=bootstrapped, populated=populated)
    (directory / "store").mkdir()
    (directory / "store" / DATA_FILE).write_bytes(content)
    return Writer(LmdbStore.open(directory / "store", map_bytes=MAP_BYTES))


@asynccontextmanager
async def rig(
    directory: Path,
    settings: HttpSettings | None = None,
    *,
    populated: bool = True,
    bootstrapped: bool = True,
    node_runs: bool = True,
    ready_lag_ms_max: int | None = None,
    clock: MonotonicClock = MONOTONIC_CLOCK,
    audit: AuditSettings | None = None,
    rates: SharedRates | None = None,
    gateways: int = 1,
) -> AsyncIterator[Rig]:
    """Run a gateway during a `with` block."""
    settings = settings or HttpSettings()
    config = NodeConfig(
        directory=directory, gateways=gateways, ready_lag_ms_max=ready_lag_ms_max, http=settings
    )
    log = AuditLog(audit or AuditSettings(), directory, "n1")
    writer = _open_store(directory, bootstrapped=bootstrapped, populated=populated)
    with writer.store, Replica(directory) as replica:
        async with trio.open_nursery() as nursery:
            node = FakeNode(str(directory / "node.sock"), writer)
            if node_runs:
                await nursery.start(node.run)
            port = NodeClient(node.path, "gateway")
            listener = open_listener("127.0.0.1", 0, backlog=64, is_shared=True)
            namespace_socket = str(directory / "words.sock")
            gateway = Gateway(
                nursery,
                config,
                [listener],
                {open_unix_listener(namespace_socket, backlog=64, mode=0o600): TITLE},
                replica,
                port,
                PortCertificate(client_port_context(), settings, replica),
                log,
                rates or SharedRates(),
                clock,
                str(directory / "api.sock"),
            )
            await nursery.start(port.run)
            gateway.start()
            if node_runs:
                await port.wait_connected()
                await until(lambda: port.readiness == node.readiness)
            yield Rig(
                listener.getsockname()[1], nursery, gateway, node, port, writer, namespace_socket
            )
            nursery.cancel_scope.cancel()
    log.close()


def hex_version(stamp: int) -> str:
    """Return the version that a write with this stamp would get, in hex."""
    return make_version(1, Stamp(stamp), FIRST_EPOCH).hex()


def version_of(text: str) -> Version:
    return Version(bytes.fromhex(text))
