"""Runs the API port in the process of a test."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import trio

from kvp2p.server.api import server
from kvp2p.server.config import load_config
from kvp2p.server.listeners import open_listener
from kvp2p.server.supervisor.data_directory import Created
from kvp2p.server.tokens.token_limits import SharedRates
from kvp2p.store.reads.replica import Replica


@asynccontextmanager
async def running_api(
    created: Created, replica: Replica, token: str
) -> AsyncIterator[httpx.AsyncClient]:
    """Run the API port of a node, and yield a client that uses `token`."""
    config = load_config(created.directory / "kvp2p.toml")
    listener = open_listener(config.host, config.api_port, backlog=64)
    ready, stop = trio.Event(), trio.Event()
    async with trio.open_nursery() as nursery:
        socket = str(created.directory / "node.sock")
        nursery.start_soon(
            server.serve, config, replica, socket, listener, ready.set, stop, SharedRates()
        )
        await ready.wait()
        try:
            # The deadline of the test ends a request that takes too long.
            async with httpx.AsyncClient(
                base_url=config.api_url,
                headers={"Authorization": f"Bearer {token}"},
                trust_env=False,
                timeout=None,  # noqa: S113  see above
            ) as client:
                yield client
        finally:
            stop.set()
