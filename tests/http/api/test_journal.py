"""Lists and exports the journal of a real store."""

import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Put, refused
from kvp2p.core.data.row import ChunkList, Kind, chunk_id, encode_chunk_list, encode_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId, NamespaceId, Stamp, make_version
from kvp2p.runtime.ipc.messages import LocalOutcome
from tests.http.api.served_api import NAMESPACE, Served, serving_api

PATH = "/admin/v1/leader/journal"
OTHER = NamespaceId(b"\x08" * 16)


class Journal:
    """The journal of a served node. Its rows have a higher term than those of the store."""

    def __init__(self, served: Served) -> None:
        self.served = served
        self.apply = served.node.apply
        self._stamps = count(1)

    def fork(self) -> None:
        with self.served.node.store.write() as txn:
            txn.set_journal_fork(txn.position)

    def add(self, namespace: NamespaceId, key: bytes, value: bytes | None, **more: Any) -> None:
        """Add a row. Without a value, it is a tombstone."""
        version = more.get("version") or make_version(
            9, Stamp(next(self._stamps)), EpochId(b"lost")
        )
        kind = Kind.TOMBSTONE if value is None else more.get("kind", Kind.VALUE)
        row = encode_row(kind, value or b"", None, more.get("at", 0), version)
        with self.served.node.store.write() as txn:
            txn.put_journal_row((namespace, key, row))

    async def export(self, field: str) -> dict[str | None, Any]:
        """Return one field of each exported row, by its key."""
        rows, query = [], ""
        while True:
            step = (await self.served.client.get(f"{PATH}/export{query}")).json()
            rows += step["rows"]
            query = f"?after={step['upto']}"
            if not step["more"]:
                return {row["key"]: row[field] for row in rows}


Opening = AbstractAsyncContextManager[Journal]


@pytest.fixture
def opening(short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Opening:
    monkeypatch.setattr("kvp2p.http.api.admin.journal.JOURNAL_STEP_ROWS_MAX", 8)
    return open_journal(short_tmp_path)


@asynccontextmanager
async def open_journal(directory: Path) -> AsyncIterator[Journal]:
    async with serving_api(directory) as served:
        served.node.apply((CreateNamespace(NAMESPACE, served.identity.account, "settings"),))
        yield Journal(served)


async def test_key_is_a_conflict_if_this_epoch_may_have_written_it(opening: Opening) -> None:
    async with opening as journal:
        journal.apply((Put(NAMESPACE, b"old", b"1"),))
        journal.fork()
        journal.apply((Put(NAMESPACE, b"replaced", b"3"), Delete(NAMESPACE, b"deleted")))
        wanted = {"old": False, "absent": False, "replaced": True, "deleted": True}
        for key in wanted:
            journal.add(NAMESPACE, key.encode(), b"2")
        assert await journal.export("conflict") == wanted
        with journal.served.node.store.write() as txn:
            txn.set_gc_horizon(txn.position)
        assert await journal.export("conflict") == wanted | {"absent": True}


async def test_atomic_write_that_is_longer_than_a_step_is_exported_whole(opening: Opening) -> None:
    async with opening as journal:
        version = make_version(8, Stamp(1), EpochId(b"lost"))
        for number in range(30):
            journal.add(NAMESPACE, b"%d" % number, b"v", version=version if number < 20 else None)
        assert len(await journal.export("value")) == 30


async def test_expired_value_is_a_delete_and_an_incomplete_one_is_not(opening: Opening) -> None:
    async with opening as journal:
        journal.add(NAMESPACE, b"over", b"v", at=int(time.time()) - 5)
        chunks = encode_chunk_list(ChunkList(1, 1, (chunk_id(b"x"),)))
        journal.add(NAMESPACE, b"large", chunks, kind=Kind.CHUNKED)
        assert await journal.export("deleted") == {"over": True, "large": False}
        assert await journal.export("value") == {"over": None, "large": None}


async def test_purged_delete_has_no_time(opening: Opening) -> None:
    async with opening as journal:
        version = journal.apply((Put(NAMESPACE, b"k", b"v"),)).version
        journal.add(NAMESPACE, b"k", None, version=version)
        assert await journal.export("time_ms") == {"k": None}


async def test_values_of_system_rows_are_never_exported(opening: Opening) -> None:
    async with opening as journal:
        for key in (b"token/" + b"ab" * 32, b"tls/signing"):
            journal.add(SYSTEM_NAMESPACE, key, b"secret")
        assert await journal.export("value") == {"token/" + "ab" * 8: None, "tls/signing": None}


@pytest.mark.parametrize("is_undoable", [False, True])
async def test_keys_of_a_deleted_namespace_are_conflicts(
    opening: Opening, is_undoable: bool
) -> None:
    async with opening as journal:
        journal.fork()
        journal.apply((DeleteNamespace(NAMESPACE, is_undoable),))
        journal.add(NAMESPACE, b"deleted", b"v")
        journal.add(OTHER, b"never seen", b"v")
        assert await journal.export("conflict") == {"deleted": True, "never seen": False}
        assert (await journal.export("can_undelete"))["deleted"] == is_undoable
        assert (await journal.export("namespace"))["deleted"] == (
            "settings" if is_undoable else None
        )


async def test_journal_stays_if_the_export_fails_or_the_epoch_has_changed(opening: Opening) -> None:
    async with opening as journal:
        journal.add(NAMESPACE, b"k", b"v")
        client = journal.served.client
        journal.served.node.script = lambda write: LocalOutcome(
            write.request, refused("no_leader", "")
        )
        assert (await client.get(f"{PATH}/export")).status_code == 503
        forget = {"upto": "f" * 40, "epoch": "f" * 8}
        assert (await client.post(f"{PATH}/discard", json=forget)).status_code == 400
        assert (await client.get(f"{PATH}?after=1")).status_code == 400
        assert (await client.get(PATH)).json()["journal_rows"] == 1
