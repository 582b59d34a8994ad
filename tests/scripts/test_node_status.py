"""`scripts/cluster` describes a new node also if its api process starts slowly."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from kvp2p.server.supervisor.process_group import read_process
from scripts.programs.cluster import node_status
from scripts.programs.cluster.state_file import HOST, Node, State
from tests.waiting import WAIT_S


def answer_late(listener: socket.socket) -> None:
    listener.settimeout(WAIT_S)
    with listener.accept()[0] as connection:
        connection.recv(4_096)
        time.sleep(node_status.HTTP_SECONDS + 1)
        connection.sendall(b'HTTP/1.1 200 OK\r\n\r\n{"site": "berlin"}')


@pytest.mark.slow
def test_new_node_gets_more_time_for_its_first_status(tmp_path: Path) -> None:
    state = cast("State", SimpleNamespace(admin_token=""))
    process = read_process(os.getpid())
    assert process is not None
    with socket.create_server((HOST, 0)) as listener, ThreadPoolExecutor() as threads:
        port = listener.getsockname()[1]
        edge = Node(
            "e1", str(tmp_path), port, mesh_port=0, pid=os.getpid(), started=process.started
        )
        threads.submit(answer_late, listener)
        assert node_status.describe(state, edge, fully=False)["site"] == "berlin"
