"""Simulated clients that swap the titles of namespaces, and clients that write by title.

Decides: what these clients do next. They use their own namespaces, apart from the sessions.
Keeps true: a title is looked up as a gateway does it, in the store of a node that may be behind.
In and out: a cluster in. The history has the title and the namespace of each write, so that
`checkers/serializability.py` can tell whether they belonged together [C9].
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
)
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import ID_BYTES, NamespaceId
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.known_namespaces import KnownNamespaces
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host

TITLES: Final = ("blue", "green")
SPARE_TITLE: Final = "spare"  # a namespace has it during a swap


def titles_in(txn: ReadTransaction) -> dict[str, NamespaceId]:
    """Return the namespaces that the gateways of a store find by their titles."""
    with suppress(StoreCorrupt):
        known = KnownNamespaces().following(txn, txn.identity.account)
        return {stored.title: stored.namespace for stored in known.table.ordered}
    return {}


class TitleClients:
    """The clients. `write` is that of `ContendingClients`, and `unique` returns a new value."""

    def __init__(
        self, cluster: Cluster, write: Callable[..., None], unique: Callable[[], bytes]
    ) -> None:
        self._cluster = cluster
        self._write = write
        self._unique = unique

    def act(self, host: Host, random: Random) -> None:
        """Give each title a namespace. If both have one, swap them, or write to one."""
        with host.disk.store.read() as txn:
            known = titles_in(txn)
        title, other = random.sample(TITLES, 2)
        if title not in known and SPARE_TITLE in known:  # a swap has failed halfway
            self._rename(random, [RenameNamespace(known[SPARE_TITLE], title)])
        elif title not in known:
            namespace = NamespaceId(random.randbytes(ID_BYTES))
            self._write(host, CreateNamespace(namespace, self._cluster.account, title))
        elif other in known and random.random() < 0.3:
            swap = [
                RenameNamespace(known[title], SPARE_TITLE),
                RenameNamespace(known[other], title),
                RenameNamespace(known[title], other),
            ]
            self._rename(random, swap)
        else:
            self._write_by_title(host, random)

    def _rename(self, random: Random, renames: Sequence[RenameNamespace]) -> None:
        """Send one rename after the other. After each, write at a node that may still lack it."""

        def then(outcome: Outcome) -> None:
            if outcome.ending is Ending.ACKED:
                self._write_by_title(random.choice(self._cluster.alive()), random)
                self._rename(random, renames[1:])

        if renames:
            self._write(random.choice(self._cluster.alive()), renames[0], then=then)

    def _write_by_title(self, host: Host, random: Random) -> None:
        title = random.choice((*TITLES, SPARE_TITLE))
        with host.disk.store.read() as txn:
            namespace = titles_in(txn).get(title)
        if namespace is None:
            return
        put = Put(namespace, b"key %d" % random.randrange(3), self._unique(), by_title=title)
        writes: list[tuple[Operation, ...]] = [
            (put,),
            (
                structs.replace(put, is_atomic=True),
                Put(namespace, b"pair", self._unique(), is_atomic=True),
            ),
            (Delete(namespace, put.key, by_title=title),),
            (DeleteNamespace(namespace, by_title=title),),
        ]
        (operations,) = random.choices(writes, (5, 2, 2, 1))
        self._write(host, *operations)
