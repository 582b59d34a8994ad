"""The end of a chaos run reads the stores only when they have come to rest."""

import random
import signal
import socket
from contextlib import AsyncExitStack
from functools import partial
from io import StringIO
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvp2p.core.limits import CHUNK_BYTES
from scripts.programs.cluster.signals import signal_node, stop_cluster
from scripts.programs.cluster.start_nodes import start_cluster
from scripts.programs.cluster.state_file import HOST
from scripts.programs.cluster_clients import create_namespace, open_clients
from tests.chaos.clients.client_sessions import CLIENT
from tests.chaos.final_state import has_staged_chunks, wait_for_final_state
from tests.chaos.journal import Journal
from tests.chaos.target_cluster import TargetCluster, in_thread
from tests.simulator.history import StoreState
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.deadline_s(300)]


async def test_stores_are_read_after_the_leader_has_released_a_lost_upload(
    short_tmp_path: Path,
) -> None:
    try:
        state = await in_thread(partial(start_cluster, short_tmp_path, 2, has_faults=True))
        target = TargetCluster(short_tmp_path, Journal(StringIO(), are_clocks_right=True))
        leader, _ = await target.leader()
        (follower,) = (node for node in state.nodes if node.name != leader)
        async with AsyncExitStack() as stack:
            clients = await open_clients(stack, state, state.nodes, CLIENT)
            await create_namespace("large", list(clients.values()))
        head = (
            f"PUT /v1/large/key HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {4 * CHUNK_BYTES}\r\n"
            f"Authorization: Bearer {state.admin_token}\r\n\r\n"
        )
        with socket.create_connection((HOST, follower.data_port)) as upload:
            upload.sendall(head.encode() + random.randbytes(2 * CHUNK_BYTES))
            await until(lambda: has_staged_chunks(target, leader))
            await in_thread(signal_node, follower, signal.SIGKILL)
        await target.start(follower.name)
        await wait_for_final_state(target, AsyncMock(), equal_seconds_max=60)
    finally:
        stop_cluster(short_tmp_path)
    stores = [record for record in target.journal.records if isinstance(record, StoreState)]
    assert [store.staged for store in stores] == [0, 0]
