"""The final reads of a run: a client lists all namespaces, keys and tokens over HTTP.

Keeps true: the reads are recorded as linearizable. So all nodes must be equal, and no client may
write any more.
"""

import json
from collections.abc import Mapping

from kvp2p.client import RequestFailed
from kvp2p.client.errors import failure_of
from kvp2p.schema.response import Response
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.outcome_client import OutcomeClient
from tests.chaos.clients.contending_sessions import (
    ACCOUNTS,
    OPENING_BALANCE,
    TOKENS_PATH,
    ask_api,
    balance_of,
)
from tests.chaos.journal import Journal
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import NAMESPACES, FoundKey, Invoked, LinearizableRead


async def read_everything(
    journal: Journal, cluster: Cluster, clients: Mapping[str, OutcomeClient], bank: str
) -> None:
    """Read everything at one node, and check the total of the accounts in the namespace `bank`."""
    node, client = next(iter(clients.items()))
    began_ns = journal.now_ns()
    try:
        await client.reconnect()
        namespaces = await client.list_namespaces()
        found = {namespace.id: await _list_keys(client, namespace.id) for namespace in namespaces}
        found[NAMESPACES] = [
            FoundKey(namespace.id, content=namespace.title) for namespace in namespaces
        ]
        found[SYSTEM] = await _list_tokens(journal, cluster.node(node))
        accounts = [
            account for account in await client.get_many(bank, ACCOUNTS) if account is not None
        ]
    except RequestFailed as error:
        journal.add_stuck(node, f"a read failed after the last repair: {error}")
        return
    for namespace, keys in found.items():
        journal.add(LinearizableRead(journal.now_ns(), began_ns, node, namespace, tuple(keys)))
    total = sum(balance_of(account.value) for account in accounts)
    opened = OPENING_BALANCE * len(ACCOUNTS)
    if accounts and total != opened:
        journal.add_alarm(node, "C9", f"the accounts have a total of {total}, not {opened}")


async def _list_keys(client: OutcomeClient, namespace: str) -> list[FoundKey]:
    found: list[FoundKey] = []
    cursor = None
    while True:
        page = await client.list_keys(namespace, cursor=cursor)
        found += [FoundKey(key.name.encode().hex(), key.version) for key in page.keys]
        if (cursor := page.cursor) is None:
            return found


async def _list_tokens(journal: Journal, node: Node) -> list[FoundKey]:
    """Return those tokens of a node whose creation is in the journal. Raises RequestFailed."""
    answer = await ask_api(node, b"GET", TOKENS_PATH)
    if not isinstance(answer, Response) or answer.status != 200:
        raise failure_of(answer, node.name, is_write=False)
    listed = {token["id"] for token in json.loads(answer.body)["tokens"]}
    return [
        FoundKey(operation.key, content=operation.content)
        for record in journal.records
        if isinstance(record, Invoked)
        for operation in record.operations
        if operation.namespace == SYSTEM and operation.content in listed
    ]
