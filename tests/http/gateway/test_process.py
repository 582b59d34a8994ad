"""The gateway process, started in the same way as the supervisor starts it."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

from kvp2p.core.limits import HTTP_LARGE_WRITE_BYTES_MAX, HTTP_STREAMS_MAX
from kvp2p.http.gateway import main
from kvp2p.http.gateway.server import Gateway
from kvp2p.http.uploads import active_bytes_max
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.cache.value_stream import streams_max
from kvp2p.runtime.child_process import EXIT_ORPHANED, ChildProcess
from kvp2p.runtime.config import NodeConfig
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from tests.http.gateway.rig import ADMIN, Writer, make_store
from tests.waiting import WAIT_S, until

CODE = """
import sys
from pathlib import Path
from kvp2p.runtime.config import NodeConfig
from kvp2p.http.gateway.main import run
from kvp2p.runtime.child_process import ChildProcess
from kvp2p.runtime.tokens.token_limits import SharedRates
parent_fd, ready_fd, port = map(int, sys.argv[1:])
process = ChildProcess("gateway-1", parent_fd, ready_fd)
process.watch_parent()
run(NodeConfig(directory=Path.cwd(), data_port=port), process, SharedRates(), 1)
"""


@contextmanager
def gateway_process(directory: Path, port: int) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run a gateway. Yield its process, and the end of a pipe that its supervisor would hold.

    When a test closes this end, the gateway believes that its supervisor has ended.
    """
    parent_read, parent_write = os.pipe()
    ready_read, ready_write = os.pipe()
    process = subprocess.Popen(
        [sys.executable, "-c", CODE, str(parent_read), str(ready_write), str(port)],
        cwd=directory,
        pass_fds=(parent_read, ready_write),
        env={**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[3])},
        stderr=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
    )
    os.close(parent_read)
    os.close(ready_write)
    try:
        assert os.read(ready_read, 1) == b"\x01", "the gateway ended before it was ready"
        yield process, parent_write
    finally:
        os.close(ready_read)
        process.kill()
        process.wait()


@pytest.fixture
def directory(short_tmp_path: Path) -> Path:
    with make_store(short_tmp_path) as store:
        writer = Writer(store)
        writer.populate()
        writer.put(b"k", b"v")
    return short_tmp_path


def read(port: int) -> bytes:
    """Return the value of the key k, read on a new connection."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", "/v1/words/k", headers={"Authorization": f"Bearer {ADMIN}"})
        return connection.getresponse().read()


@pytest.mark.long
def test_gateway_reads_without_a_node_and_ends_on_sigterm(directory: Path) -> None:
    (port,) = choose_ports(1)
    with gateway_process(directory, port) as (process, parent):
        assert read(port) == b"v"
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0
        os.close(parent)


@pytest.mark.long
def test_gateway_keeps_serving_a_shared_port_after_another_ends(directory: Path) -> None:
    (port,) = choose_ports(1)
    with (
        gateway_process(directory, port) as (first, first_parent),
        gateway_process(directory, port) as (_, parent),
    ):
        assert {read(port) for _ in range(20)} == {b"v"}
        first.kill()
        first.wait()
        assert {read(port) for _ in range(20)} == {b"v"}
        os.close(first_parent)
        os.close(parent)


@pytest.mark.long
def test_gateway_ends_when_its_supervisor_is_gone(directory: Path) -> None:
    (port,) = choose_ports(1)
    with gateway_process(directory, port) as (process, parent):
        os.close(parent)
        assert process.wait(WAIT_S) == EXIT_ORPHANED


async def test_gateways_of_a_node_share_its_limits(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Gateway] = []

    class RecordedGateway(Gateway):
        def start(self) -> None:
            started.append(self)
            super().start()

    monkeypatch.setattr(main, "Gateway", RecordedGateway)
    monkeypatch.chdir(directory)
    config = NodeConfig(directory=directory, data_port=choose_ports(1)[0], gateways=20)
    with Replica(directory) as replica:
        async with trio.open_nursery() as nursery:
            process = ChildProcess("gateway-1", -1, -1)
            audit = AuditLog(config.audit, directory, "n1")
            nursery.start_soon(main._serve, config, process, 1, replica, audit, SharedRates())
            await until(lambda: bool(started))
            nursery.cancel_scope.cancel()
    (gateway,) = started
    assert (
        gateway.context.large_writes.bytes_max == active_bytes_max(20) < HTTP_LARGE_WRITE_BYTES_MAX
    )
    assert gateway.streams.streams_max == streams_max(20) < HTTP_STREAMS_MAX
