"""The end of a chaos run reads the stores only when they have come to rest."""

import random
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack
from io import StringIO
from unittest.mock import AsyncMock

import pytest

from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.testing.state_file import HOST
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster_clients import create_namespace, open_clients
from tests.chaos.clients.client_sessions import CLIENT
from tests.chaos.final_state import has_staged_chunks, wait_for_final_state
from tests.chaos.journal import Journal
from tests.chaos.target_cluster import TargetCluster
from tests.simulator.history import StoreState
from tests.system.cluster.rig import in_thread, running_cluster
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.deadline_s(300)]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster(2, has_faults=True) as running:
        yield running


async def test_stores_are_read_after_the_leader_has_released_a_lost_upload(
    cluster: Cluster,
) -> None:
    target = TargetCluster(cluster, Journal(StringIO(), are_clocks_right=True))
    leader, _ = await target.leader()
    (follower,) = (node for node in cluster.members if node.name != leader)
    async with AsyncExitStack() as stack:
        clients = await open_clients(stack, cluster.members, CLIENT)
        await create_namespace("large", list(clients.values()))
    head = (
        f"PUT /v1/large/key HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {4 * CHUNK_BYTES}\r\n"
        f"Authorization: Bearer {cluster.token}\r\n\r\n"
    )
    with socket.create_connection((HOST, follower.data_port)) as upload:
        upload.sendall(head.encode() + random.randbytes(2 * CHUNK_BYTES))
        await until(lambda: has_staged_chunks(target, leader))
        await in_thread(cluster.kill, follower)
    await target.start(follower.name)
    await wait_for_final_state(target, AsyncMock(), equal_seconds_max=60)
    stores = [record for record in target.journal.records if isinstance(record, StoreState)]
    assert [store.staged for store in stores] == [0, 0]
