"""Counts the Python instructions (bytecodes) that kvp2p executes for a request or a row.

The count does not depend on the speed or the load of the machine. So a test can compare it with a
committed baseline. Only code of kvp2p counts, not that of libraries. Each piece of work is done
twice, with different numbers of repetitions, and only the difference counts. So the start and the
end do not matter.
"""

import json
import re
import socket
from collections.abc import Callable
from functools import cache
from pathlib import Path
from sys import monitoring
from tempfile import TemporaryDirectory
from threading import get_ident
from types import CodeType
from typing import Final

import trio

import kvp2p
from kvp2p.core.data.messages import Pull, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import AccountId, ClusterId, NamespaceId, NodeId
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, SnapshotBatch
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.store_port import Identity
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.http.gateway.connection.repeated_get import _split_headers
from kvp2p.runtime.ipc.messages import LocalDecoder, SubmitWrite, encode_local
from kvp2p.store.reads.replica import Replica
from scripts.programs.bench.peers import templates
from scripts.programs.bench.peers.templates import Address, Template
from tests.fuzz.fake_node import FakeNode
from tests.fuzz.http_target import exchange, start_gateway
from tests.http.gateway import rig
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.network import unpack

_PACKAGE: Final = str(Path(kvp2p.__file__).parent)
_FEW, _MANY = 20, 60
_TURNS: Final = 12  # scheduler rounds between two requests, so that the gateway has answered
_EXPIRES_AT: Final = 4_000_000_000  # in the year 2096
_VALUE: Final = b"v" * 200
_SPACE = NamespaceId(b"n" * 16)
_ACCOUNT = AccountId(b"a" * 16)


def _instructions_of(work: Callable[[int], None], repetitions: int) -> int:
    """Return how many instructions of kvp2p's own code this thread executes for some work."""
    count, thread = 0, get_ident()

    def on_instruction(code: CodeType, _offset: int) -> object:
        nonlocal count
        if not code.co_filename.startswith(_PACKAGE):
            return monitoring.DISABLE
        count += get_ident() == thread
        return None

    tool, event = monitoring.PROFILER_ID, monitoring.events.INSTRUCTION
    monitoring.use_tool_id(tool, "guard")
    monitoring.register_callback(tool, event, on_instruction)
    monitoring.set_events(tool, event)
    try:
        work(repetitions)
    finally:
        monitoring.free_tool_id(tool)
    return count


def count_all() -> dict[str, float]:
    """Return the number of instructions for each kind of work."""
    return {name: _count(work) for name, work in WORK.items()}


def _count(work: Callable[[int], None]) -> float:
    work(_FEW)  # fill the caches
    return (_instructions_of(work, _MANY) - _instructions_of(work, _FEW)) / (_MANY - _FEW)


# --- the gateway: all requests come from one client


@cache
def _replica() -> tuple[Replica, TemporaryDirectory[str]]:
    """Return a store with the keys of the requests. Its directory is removed at the exit."""
    directory = TemporaryDirectory(prefix="kvp2p-bench-")
    metadata = json.dumps(templates.METADATA, separators=(",", ":")).encode()
    with rig.make_store(Path(directory.name)) as store:
        writer = rig.Writer(store)
        writer.populate()
        writer.add_token("prefix", Permission.READ, prefixes=(b"user",))
        writer.add_token(
            "rates", Permission.READ, requests_per_second=10**6, bytes_per_second=10**9
        )
        for number, value in enumerate(templates.VALUES[:_MANY]):
            for form in (templates.KEY, templates.PLAIN_KEY):
                key = (form % number).encode()
                writer.write(
                    Put(rig.NAMESPACE, key, value),
                    Put(rig.OTHER_NAMESPACE, key, value, metadata, _EXPIRES_AT),
                )
    return Replica(directory.name), directory


def _address(namespace: NamespaceId = rig.NAMESPACE, token: str = rig.ADMIN) -> Address:
    return Address("127.0.0.1:8787", rig.ACCOUNT.hex(), namespace.hex(), token)


def _with_version(request: bytes, number: int) -> bytes:
    """Replace VERSION with the version of a plain key."""
    with _replica()[0].view() as view:
        row = view.visible_row(rig.NAMESPACE, (templates.PLAIN_KEY % number).encode())
    assert row is not None, "the store has all keys"
    return request.replace(b"VERSION", row_version(row).hex().encode())


def _ask_gateway(
    template: Template, *addresses: Address, status: bytes = b"200"
) -> Callable[[int], None]:
    """Return work that sends each request for another key, to the `addresses` in turn."""

    @cache  # so the lookups of the versions are not counted
    def all_requests() -> list[bytes]:
        each = [[*template.requests(to, iter(range(_MANY)))] for to in addresses or [_address()]]
        return [_with_version(each[number % len(each)][number], number) for number in range(_MANY)]

    async def ask(repetitions: int) -> None:
        async with trio.open_nursery() as nursery:
            gateway = start_gateway(nursery, FakeNode(nursery), _replica()[0])
            _split_headers.cache_clear()  # it has the changing headers of the last run
            ours, theirs = socket.socketpair()
            ours.setblocking(False)
            gateway.serve(ours)
            requests = all_requests()[:repetitions]
            answers = await exchange(theirs, requests, _TURNS)
            nursery.cancel_scope.cancel()
        statuses = re.findall(rb"HTTP/1\.1 (\d+)", answers)
        assert statuses == [status] * repetitions, f"{requests[0]!r} got {answers[:500]!r}"

    return lambda repetitions: trio.run(ask, repetitions)


def _with_line(line: str) -> Template:
    return _PLAIN._replace(head=f"{_PLAIN.head}{line}\n")


_PLAIN: Final = templates.PLAIN_GET
_GETS: Final = {
    "GET with repeated headers": _PLAIN,
    "GET with a traceparent and escapes": templates.NATIVE_GET,
    "GET of a Worker": templates.WORKER_GET,
    "GET with a condition": templates.CONDITIONAL_GET,
    "GET by REST": templates.PYTHON_GET,
}


# --- the node: each repetition is one row


def _store() -> MemoryStore:
    store = MemoryStore(
        Identity(ClusterId(b"c" * 16), _ACCOUNT, NodeId(b"n" * 16), "n1"), bootstrapped=True
    )
    with store.write() as txn:
        write_alone(txn, [CreateNamespace(_SPACE, _ACCOUNT, "words")], 1)
    return store


def _puts(count: int) -> tuple[Put, ...]:
    return tuple(Put(_SPACE, b"key/%d" % number, _VALUE) for number in range(count))


def _write(store: MemoryStore, *writes: tuple[Put, ...]) -> None:
    """Judge, append and apply each write in a group of its own, as a leader with voters does."""
    for puts in writes:
        with store.read() as reader:
            entries = judge(reader, WriteGroup(1, reader.tail, (puts,), 1)).entries
        for batch in (AppendBatch, ApplyBatch):
            with store.write() as txn:
                apply_batch(txn, batch(entries, may_use_reserve=False))


def _pull(count: int) -> None:
    store = _store()
    with store.read() as reader:
        before = reader.position
    _write(store, _puts(count))
    with store.read() as reader:
        list(serve(reader, Pull(before, 1 << 20)))


def _pass_to_node(count: int) -> None:
    LocalDecoder().feed(encode_local([SubmitWrite(1, 1, _puts(count))]))


def _join(count: int) -> None:
    sender, receiver = _store(), _store()
    _write(sender, _puts(count))
    with sender.read() as reader:
        (part,) = serve(reader, SnapshotRequest(1, None))
    (received,) = unpack(pack([encode_message(part)]))
    assert isinstance(received, SnapshotPart), "it was encoded"
    with receiver.write() as writer:
        apply_batch(writer, SnapshotBatch(received, received.position))


WORK: Final[dict[str, Callable[[int], None]]] = {
    **{name: _ask_gateway(template) for name, template in _GETS.items()},
    **{
        f"{name}, metadata and expiry": _ask_gateway(template, _address(rig.OTHER_NAMESPACE))
        for name, template in _GETS.items()
    },
    "GET with a prefix": _ask_gateway(_PLAIN, _address(token="prefix")),
    "GET with rates": _ask_gateway(_PLAIN, _address(token="rates")),
    "GET with the ETag of its key": _ask_gateway(
        _with_line('If-None-Match: "VERSION"'), status=b"304"
    ),
    "GET with KV-Min-Version": _ask_gateway(_with_line("KV-Min-Version: VERSION")),
    "GET with two tokens in turn": _ask_gateway(_PLAIN, _address(), _address(token=rig.READER)),
    "GET with two namespaces in turn": _ask_gateway(
        _PLAIN, _address(), _address(rig.OTHER_NAMESPACE)
    ),
    "GET through a proxy": _ask_gateway(templates.PROXIED_GET),
    "GET on the general path": _ask_gateway(_with_line("Range: bytes=1-"), status=b"206"),
    "PUT with a traceparent and escapes": _ask_gateway(templates.NATIVE_PUT),
    "PUT of a Worker": _ask_gateway(templates.WORKER_PUT),
    "PUT by REST": _ask_gateway(templates.PYTHON_PUT),
    "a put on its way to the node": _pass_to_node,
    "a put in the store": lambda count: _write(_store(), _puts(count)),
    "a put and its overwrite": lambda count: _write(_store(), _puts(count), _puts(count)),
    "an overwrite within one group": lambda count: _write(_store(), _puts(1) * count),
    "a put that a peer pulls": _pull,
    "a row for a new node": _join,
}
