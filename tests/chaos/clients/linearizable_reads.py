"""Linearizable GETs and lists, recorded for the checker of strict serializability.

Keeps true: each page of a list is a read of its own, because writes may come between two pages.
"""

import json

from kvp2p.client import RequestFailed
from scripts.programs.outcome_client import OutcomeClient
from tests.chaos.journal import Journal
from tests.simulator.history import FoundKey, LinearizableRead, content_of

PAGE_KEYS = 20


def stored_metadata(metadata: object) -> bytes | None:
    """Return metadata as a node stores it."""
    return None if metadata is None else json.dumps(metadata, separators=(",", ":")).encode()


async def read_key(
    journal: Journal, node: str, client: OutcomeClient, namespace: str, key: bytes
) -> None:
    """Read a key, and record the answer. Raises RequestFailed."""
    began_ns = journal.now_ns()
    has_namespace = True
    try:
        value = await client.get(namespace, key, linearizable=True)
    except RequestFailed as refusal:
        if refusal.code != "namespace_not_found":
            raise
        value, has_namespace = None, False
    found: tuple[FoundKey, ...] = ()
    if value is not None:
        content = content_of(value.value, stored_metadata(value.metadata))
        found = (FoundKey(key.hex(), value.version, content),)
    journal.add(
        LinearizableRead(
            at_ns=journal.now_ns(),
            began_ns=began_ns,
            node=node,
            namespace=namespace,
            found=found,
            prefix="",
            first=key.hex(),
            last=key.hex(),
            has_namespace=has_namespace,
        )
    )


async def list_prefix(
    journal: Journal, node: str, client: OutcomeClient, namespace: str, prefix: bytes
) -> None:
    """List the keys with a prefix page by page, and record each page. Raises RequestFailed."""
    cursor, first = None, ""
    while True:
        began_ns = journal.now_ns()
        page = await client.list_keys(namespace, prefix, PAGE_KEYS, cursor, linearizable=True)
        found = tuple(FoundKey(key.name.encode().hex(), key.version) for key in page.keys)
        cursor = page.cursor
        if cursor is not None and not found:
            continue
        last = None if cursor is None else found[-1].key
        journal.add(
            LinearizableRead(
                at_ns=journal.now_ns(),
                began_ns=began_ns,
                node=node,
                namespace=namespace,
                found=found,
                prefix=prefix.hex(),
                first=first,
                last=last,
            )
        )
        if last is None:
            return
        first = last + "00"
