"""Authorizes the writes that edges forward to a publisher, and submits them to the member.

An edge is not trusted, so the publisher checks each write again, as a gateway does. The write needs
the text of a token: the hash, which every edge with that token's row knows, is not enough. It may
only put and delete keys in namespaces that the site of the edge may write, below the write prefixes
of both the token and the site [E6].

Keeps true
* An edge cannot read a write-only namespace through writes. No write there may depend on the
  present value of its key, because the outcome of a condition or an increment would reveal the keys
  of other sites [E3].
* A large value may list only chunks that the same link has uploaded. Otherwise an edge could read a
  value of another namespace by the ids of its chunks [E3].
* Each request is submitted at most once, and with the edge's deadline. So the leader accepts no
  write after the edge has reported it as unknown [I10].
* Linearizable reads need no token, so they must be cheap. All edges together have only one open at
  the member. A read shares the next one that is submitted after it has arrived [I9].
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from kvp2p.core.data.operations import (
    Acknowledge,
    Delete,
    IdempotencyKey,
    Operation,
    Outcome,
    Put,
    chunks_of,
    not_applied,
    reads_its_key,
)
from kvp2p.core.data.row import ChunkId, chunk_id, row_body
from kvp2p.core.data.sites import WOULD_REVEAL, Rights, outside_prefixes
from kvp2p.core.data.system_rows import (
    Permission,
    StoredNamespace,
    Token,
    decode_namespace,
    decode_token,
    hash_token,
    namespace_key,
    shows_namespace,
    token_key,
)
from kvp2p.core.data.unknown_fields import Record, require_supported
from kvp2p.core.edges.connection import MS, NOT_WRITABLE
from kvp2p.core.edges.events import LinkId, PublisherEffect, Submit, Transmit
from kvp2p.core.edges.messages import UploadChunk, UploadEnd, WriteRequest, WriteResponse
from kvp2p.core.errors import RemoteProtocolError, RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import (
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_UPLOAD_CHUNKS_MAX,
    EDGE_UPLOADS_MAX,
    EDGE_WRITES_MAX,
    WRITE_DEADLINE_MS,
    WRITE_TIMEOUT_MS_MAX,
)
from kvp2p.core.member.events import EndUpload, Reply, StageChunk
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.wire import cbor
from kvp2p.core.wire.operation_codec import decode_operations, encode_outcome
from kvp2p.version import __version__

_NOT_GRANTED: Final = (
    "the site of this edge may not write this namespace; write through a member, or see "
    "`kvp2p site grant`"
)


@dataclass(slots=True, eq=False)
class EdgeLoad:
    """The open requests of an edge at a member. All its links share the same limits."""

    requests: int = 0
    uploads: int = 0
    chunks: int = 0


@dataclass(slots=True, eq=False)
class LinkWrites:
    """The writes of one link. `uploads` maps the edge's numbers to the publisher's, and chunks."""

    link: LinkId
    address: str
    name: str = ""
    is_linked: bool = True
    is_draining: bool = False  # it is no longer linked, but still gets outcomes
    load: EdgeLoad = field(default_factory=EdgeLoad)
    uploads: dict[int, tuple[int, list[ChunkId]]] = field(default_factory=dict)
    # The writes without a reply, each with the namespaces whose keys its outcome may reveal.
    open_writes: dict[int, set[NamespaceId]] = field(default_factory=dict)

    def may_hear_outcomes(self, rights: Rights, txn: ReadTransaction) -> bool:
        """Return whether an edge with these rights may get the outcomes of the open writes.

        An outcome can reveal a key, so the edge must still hold its namespace [E3].
        """
        try:
            return all(
                rights.holds(_writable_namespace(txn, namespace, rights), txn.identity.account)
                for namespace in set().union(*self.open_writes.values())
            )
        except RequestError:
            return False


class EdgeWrites:
    """Checks the writes of edges, submits them, and returns their outcomes."""

    def __init__(self, emit: Callable[[PublisherEffect], None]) -> None:
        self._emit = emit
        self.numbers = count(1)
        self._submitted: dict[int, list[tuple[LinkWrites, int]]] = {}
        self._write_only: set[int] = set()  # of the submitted writes
        self._open_read = 0
        self._next_readers: list[tuple[LinkWrites, int]] = []

    def submit_own(self, put: Put, now_ns: int) -> None:
        """Submit a write whose outcome does not matter."""
        self._emit(Submit(next(self.numbers), (put,), now_ns + WRITE_DEADLINE_MS * MS))

    def on_request(
        self,
        writer: LinkWrites,
        message: WriteRequest | UploadChunk | UploadEnd,
        *,
        site: str,
        rights: Rights,
        rows: Iterable[Record],
        txn: ReadTransaction,
        clock_ms: int,
        now_ns: int,
    ) -> Sequence[Operation]:
        """Handle a message. `rights` are those of the edge's site. `rows` are those of both.

        Return the operations if it submits a write.
        """
        if isinstance(message, UploadEnd):
            if message.upload in writer.uploads:
                self._end_upload(writer, message.upload)
            return ()
        is_write_only = False
        try:
            if writer.load.requests >= EDGE_WRITES_MAX:
                raise RequestError("overloaded", f"this edge has {EDGE_WRITES_MAX} open writes")
            if isinstance(message, UploadChunk):
                effect: Submit | StageChunk = self._stage(writer, message, rights)
            else:
                operations = _operations_in(message)
                if not operations:
                    writer.load.requests += 1
                    self._next_readers.append((writer, message.request))
                    self._submit_read(now_ns)
                    return ()
                for row in rows:
                    require_supported(row, "this edge or its site")
                token = _token_of(txn, message.token, clock_ms)
                operations, named = _split_key(txn, operations, site, rights)
                is_write_only = _check(txn, operations, token, rights, writer)
                deadline_ns = min(message.deadline_ns, now_ns + WRITE_TIMEOUT_MS_MAX * MS)
                effect = Submit(
                    request=next(self.numbers),
                    operations=(*operations, *named),
                    deadline_ns=deadline_ns,
                    acknowledge=Acknowledge(message.acknowledge),
                    token=token,
                    edge=writer.name,
                    address=writer.address,
                )
                writer.open_writes[effect.request] = {
                    write.namespace
                    for write in operations
                    if isinstance(write, Put | Delete) and reads_its_key(write)
                }
        except RequestError as error:
            self._respond(writer, message.request, not_applied(error.code, error.message))
            return ()
        writer.load.requests += 1
        self._submitted[effect.request] = [(writer, message.request)]
        if is_write_only:
            self._write_only.add(effect.request)
        self._emit(effect)
        return effect.operations if isinstance(effect, Submit) else ()

    def _submit_read(self, now_ns: int) -> None:
        if self._next_readers and self._open_read not in self._submitted:
            self._open_read = next(self.numbers)
            self._submitted[self._open_read], self._next_readers = self._next_readers, []
            self._emit(Submit(self._open_read, (), now_ns + WRITE_DEADLINE_MS * MS))

    def _stage(self, writer: LinkWrites, message: UploadChunk, rights: Rights) -> StageChunk:
        if not rights.has_writes:
            raise RequestError("member_required", NOT_WRITABLE)
        uploads = writer.load.uploads + (message.upload not in writer.uploads)
        if writer.load.chunks >= EDGE_UPLOAD_CHUNKS_MAX or uploads > EDGE_UPLOADS_MAX:
            raise RequestError("overloaded", "this edge uploads too many large values at once")
        upload, chunks = writer.uploads.setdefault(message.upload, (next(self.numbers), []))
        chunks.append(chunk_id(message.content))
        writer.load.uploads = uploads
        writer.load.chunks += 1
        return StageChunk(next(self.numbers), upload, chunks[-1], message.content)

    def _end_upload(self, writer: LinkWrites, number: int) -> None:
        upload, chunks = writer.uploads.pop(number)
        writer.load.uploads -= 1
        writer.load.chunks -= len(chunks)
        self._emit(EndUpload(upload))

    def on_reply(self, reply: Reply, now_ns: int) -> None:
        for writer, request in self._submitted.pop(reply.request, ()):
            writer.load.requests -= 1
            writer.open_writes.pop(reply.request, None)
            is_write_only = reply.request in self._write_only
            self._respond(writer, request, reply.outcome, is_write_only=is_write_only)
        self._write_only.discard(reply.request)
        self._submit_read(now_ns)

    def on_link_ended(self, writer: LinkWrites) -> None:
        writer.is_linked = writer.is_draining = False
        for number in list(writer.uploads):
            self._end_upload(writer, number)

    def _respond(
        self, writer: LinkWrites, request: int, outcome: Outcome, *, is_write_only: bool = False
    ) -> None:
        if writer.is_linked or writer.is_draining:
            response = WriteResponse(request, cbor.encode(encode_outcome(outcome)), is_write_only)
            self._emit(Transmit((writer.link,), response))


def _operations_in(request: WriteRequest) -> tuple[Operation, ...]:
    """Decode a write. An unknown operation or option may restrict it, so refuse the write [E12]."""
    try:
        if request.critical or request.acknowledge not in tuple(Acknowledge):
            raise RemoteProtocolError("it has an unknown option")
        return decode_operations(cbor.decode(request.operations, EDGE_MESSAGE_BYTES_MAX))
    except RemoteProtocolError as error:
        raise RequestError(
            "upgrade_required",
            f"the member has kvp2p {__version__}, and cannot read this write ({error}); if the "
            "edge has a later release, upgrade the members",
        ) from error


def _split_key(
    txn: ReadTransaction, operations: tuple[Operation, ...], site: str, rights: Rights
) -> tuple[tuple[Operation, ...], tuple[IdempotencyKey, ...]]:
    """Return a write without its idempotency key, and that key if it has one, for this site."""
    last = operations[-1]
    if not isinstance(last, IdempotencyKey):
        return operations, ()
    namespace = _writable_namespace(txn, operations[0].namespace, rights)
    may_be_queued = rights.may_queue(namespace, txn.identity.account)
    return operations[:-1], (IdempotencyKey(last.text, site=site, may_be_queued=may_be_queued),)


def _token_of(txn: ReadTransaction, text: bytes, clock_ms: int) -> Token:
    key = token_key(hash_token(text.decode("utf-8", "surrogateescape")))
    try:
        token = decode_token(key, row_body(txn.row(SYSTEM_NAMESPACE, key) or b""))
    except RemoteProtocolError as error:
        raise RequestError("unauthorized", "unknown or revoked token") from error
    if 0 < token.expires_at * 1_000 <= clock_ms:
        raise RequestError("unauthorized", "the token has expired")
    require_supported(token, "this token")
    return token


def _check(
    txn: ReadTransaction,
    operations: tuple[Operation, ...],
    token: Token,
    rights: Rights,
    writer: LinkWrites,
) -> bool:
    """Return whether the edge holds no namespace of a write. Raises RequestError to refuse it."""
    writes = [operation for operation in operations if isinstance(operation, Put | Delete)]
    if len(writes) < len(operations):
        raise RequestError("forbidden", "through an edge, clients can only put and delete keys")
    if any(isinstance(operation, Put) and operation.is_object for operation in operations):
        raise RequestError("forbidden", "only a member can store an object")
    keys_by_namespace: dict[NamespaceId, list[bytes]] = {}
    for write in writes:
        keys_by_namespace.setdefault(write.namespace, []).append(write.key)
    held = set()
    for namespace, keys in keys_by_namespace.items():
        stored = _writable_namespace(txn, namespace, rights)
        if not token.allows(Permission.WRITE, namespace, stored.account, keys):
            raise RequestError("forbidden", f"the token {token.name!r} may not write here")
        if reason := outside_prefixes(keys, rights.prefixes_in(stored, txn.identity.account)):
            raise RequestError("forbidden", reason)
        require_supported(stored, "the namespace")
        if rights.holds(stored, txn.identity.account):
            held.add(namespace)
    if any(write.namespace not in held and reads_its_key(write) for write in writes):
        raise RequestError("member_required", WOULD_REVEAL)
    for put in writes:
        is_counter = isinstance(put, Put) and put.is_increment  # its outcome reveals the value
        if is_counter and not token.allows(Permission.READ, put.namespace, None, [put.key]):
            raise RequestError("forbidden", f"the token {token.name!r} may not read this counter")
    uploaded = {chunk for _, chunks in writer.uploads.values() for chunk in chunks}
    if not uploaded.issuperset(chunks_of(operations)):
        raise RequestError("unavailable", "the link to the member has changed during the upload")
    return not held


def _writable_namespace(
    txn: ReadTransaction, namespace: NamespaceId, rights: Rights
) -> StoredNamespace:
    """Return a namespace that a site may write. The refusal does not say whether it exists."""
    key = namespace_key(namespace)
    row = txn.row(SYSTEM_NAMESPACE, key)
    with suppress(RemoteProtocolError):
        stored = decode_namespace(key, row_body(row) if shows_namespace(row) else b"")
        if rights.may_write(stored, txn.identity.account):
            return stored
    raise RequestError("member_required", _NOT_GRANTED)
