"""Clients of all nodes of a cluster, and a namespace that every node knows."""

from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace

import trio

from kvp2p.client import Namespace
from scripts.programs.cluster.node import Node
from scripts.programs.failures import CannotError
from scripts.programs.outcome_client import ClientConfig, OutcomeClient, open_client

KNOWN_SECONDS_MAX = 30.0


async def open_clients(
    stack: AsyncExitStack, nodes: Iterable[Node], config: ClientConfig
) -> dict[str, OutcomeClient]:
    """Open a client for each node, and return the clients by node name. They are closed together
    with `stack`.
    """
    return {
        node.name: await stack.enter_async_context(
            open_client(node.url, node.token, config=config_for(node, config))
        )
        for node in nodes
    }


def config_for(node: Node, config: ClientConfig) -> ClientConfig:
    """Return a configuration that trusts the certificate of a node."""
    if not node.is_https:
        return config
    return replace(config, connection=replace(config.connection, ca_file=node.ca_file))


async def create_namespace(title: str, clients: Sequence[OutcomeClient]) -> str:
    """Create a namespace at the first node, wait until all nodes know it, and return its id. Raises
    CannotError.
    """
    made = await clients[0].create_namespace(title)
    if not isinstance(made, Namespace):
        raise CannotError(f"the namespace {title} could not be created: {made}")
    with trio.move_on_after(KNOWN_SECONDS_MAX):
        for client in clients:
            # Poll, because the response to `create_namespace` has no version that a read could wait
            # for.
            while made.id not in {namespace.id for namespace in await client.list_namespaces()}:  # noqa: ASYNC110
                await trio.sleep(0.02)
        return made.id
    raise CannotError(f"not all nodes know a new namespace after {KNOWN_SECONDS_MAX:g} s")
