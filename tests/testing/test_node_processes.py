"""A killed node is really gone when `signal_node` returns."""

import signal
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from kvp2p.testing.node_processes import signal_node
from kvp2p.testing.state_file import NodeRecord

# Its first thread ends at once. The other one frees the memory, and only then closes the socket.
LISTENER = """
import socket, threading, time
listener = socket.create_server(("127.0.0.1", 0))
memory = b"x" * 300_000_000
threading.Thread(target=time.sleep, args=(60,)).start()
print(listener.getsockname()[1], flush=True)
time.sleep(60)
"""


@pytest.mark.slow
def test_killed_node_accepts_no_connection(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", LISTENER],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        node = SimpleNamespace(supervisor=process, directory=tmp_path.resolve(), name="n1")
        signal_node(cast("NodeRecord", node), signal.SIGKILL)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port)).close()
