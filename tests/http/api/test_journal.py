"""Lists and merges journals in a real store. A fake node applies the writes."""

import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Put, refused
from kvp2p.core.data.row import (
    ChunkList,
    Kind,
    chunk_id,
    decode_row,
    encode_chunk_list,
    encode_row,
)
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    EpochId,
    NamespaceId,
    Stamp,
    first_stamp_at,
    make_version,
)
from kvp2p.runtime.ipc.messages import LocalOutcome, SubmitWrite
from tests.http.api.test_admin_routes import NAMESPACE, Served, serving_api

PATH = "/admin/v1/leader/journal"
OTHER = NamespaceId(b"\x08" * 16)


class Journal:
    """The journal of a served node. Its rows have a higher term than those of the store."""

    def __init__(self, served: Served) -> None:
        self.served = served
        self.apply = served.node.apply

    def stamp(self) -> Stamp:
        """Return a stamp between those of all earlier and all later writes."""
        time.sleep(0.003)
        stamp = first_stamp_at(time.time_ns() // 1_000_000)
        time.sleep(0.003)
        return stamp

    def add(self, namespace: NamespaceId, key: bytes, value: bytes | None, **more: Any) -> None:
        """Add a row that is written now. Without a value, it is a tombstone."""
        version = make_version(9, more.get("stamp") or self.stamp(), EpochId(b"lost"))
        kind = Kind.TOMBSTONE if value is None else more.get("kind", Kind.VALUE)
        row = encode_row(kind, value or b"", more.get("metadata"), more.get("at", 0), version)
        keyed_row: KeyedRow = (namespace, key, row)
        with self.served.node.store.write() as txn:
            txn.put_journal_row(keyed_row)

    def add_namespace(self, namespace: NamespaceId, title: str, threshold: int = 0) -> None:
        account = self.served.identity.account
        described = system_rows.StoredNamespace(namespace, account, title, 1, "", "", threshold)
        self.add(SYSTEM_NAMESPACE, *system_rows.encode_namespace(described))

    def value(self, key: str, namespace: NamespaceId = NAMESPACE) -> bytes | None:
        return self.served.replica.get(namespace.hex(), key)

    def titles(self) -> set[str]:
        return {one.title for one in self.served.replica.namespaces()}

    async def step(self, **fields: object) -> dict[str, Any]:
        answer = await self.served.client.post(f"{PATH}/merge", json=fields)
        assert answer.status_code == 200, answer.text
        return dict(answer.json())

    async def merge(self) -> list[tuple[str | None, str]]:
        """Merge as the command does. Return the key and the result of each row."""
        results: list[tuple[str | None, str]] = []
        while True:
            step = await self.step()
            results += results_of(step)
            forget = {"upto": step["upto"], "epoch": step["epoch"]}
            assert (await self.served.client.post(f"{PATH}/forget", json=forget)).is_success
            if not step["more"]:
                return results


def results_of(step: dict[str, Any]) -> list[tuple[str | None, str]]:
    return [(one["key"], one["result"]) for one in step["rows"]]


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


async def test_later_stamp_wins_whatever_the_terms_are(opening: Opening) -> None:
    async with opening as journal:
        journal.apply((Put(NAMESPACE, b"old", b"1"), Put(NAMESPACE, b"gone", b"1")))
        journal.apply((Delete(NAMESPACE, b"back"),))
        for key in (b"old", b"new", b"back", b"replaced", b"deleted"):
            journal.add(NAMESPACE, key, b"2")
        journal.add(NAMESPACE, b"gone", None)
        journal.apply((Put(NAMESPACE, b"replaced", b"3"), Delete(NAMESPACE, b"deleted")))
        keys = ("old", "new", "back", "replaced", "deleted", "gone")

        def results(word: str) -> list[tuple[str, str]]:
            return [(key, "lost" if key in ("replaced", "deleted") else word) for key in keys]

        assert results_of((await journal.served.client.get(PATH)).json()) == results("wins")
        assert journal.served.node.writes == []
        assert results_of(await journal.step()) == results("merged")
        assert journal.served.node.writes[0].operations == (), "a linearizable read comes first"
        assert await journal.merge() == results("present")
        assert list(map(journal.value, keys)) == [b"2", b"2", b"2", b"3", None, None]
        assert await journal.merge() == []


async def test_only_the_newest_row_of_a_key_is_merged_across_steps(
    opening: Opening, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opening as journal:
        monkeypatch.setattr("kvp2p.http.api.admin.journal._INDEX_SECONDS_MAX", 0)
        journal.add(NAMESPACE, b"k", b"first")
        stamp = journal.stamp()
        for number in range(20):  # an atomic write, which is longer than a step
            journal.add(NAMESPACE, b"%d" % number, b"v", stamp=stamp)
        journal.add(NAMESPACE, b"k", b"last")
        first, *between, last = await journal.merge()
        assert (first, last, journal.value("k")) == (("k", "superseded"), ("k", "merged"), b"last")
        assert [result for _, result in between] == ["merged"] * 20


async def test_write_of_a_client_during_the_merge_wins(opening: Opening) -> None:
    async with opening as journal:
        journal.apply((Put(NAMESPACE, b"old", b"1"),))
        journal.add(NAMESPACE, b"old", None)
        journal.add(NAMESPACE, b"new", b"2")

        def race(write: SubmitWrite) -> LocalOutcome:
            for operation in write.operations:
                assert isinstance(operation, Put | Delete)
                journal.apply((Put(NAMESPACE, operation.key, b"client"),))
            return LocalOutcome(write.request, journal.apply(write.operations))

        journal.served.node.script = race
        assert await journal.merge() == [("old", "lost"), ("new", "lost")]
        assert (journal.value("old"), journal.value("new")) == (b"client", b"client")


async def test_metadata_and_expiry_stay_and_unusable_values_are_skipped(opening: Opening) -> None:
    async with opening as journal:
        later = int(time.time()) + 3_600
        journal.add(NAMESPACE, b"kept", b"v", metadata=b'{"a":1}', at=later)
        journal.add(NAMESPACE, b"over", b"v", at=int(time.time()) + 2)
        chunks = encode_chunk_list(ChunkList(1, 1, (chunk_id(b"x"),)))
        journal.add(NAMESPACE, b"large", chunks, kind=Kind.CHUNKED)
        assert results_of(await journal.step()) == [
            ("kept", "merged"),
            ("over", "expired"),
            ("large", "incomplete"),
        ]
        with journal.served.replica.view() as view:
            entry = decode_row(NAMESPACE, b"kept", view.stored_row(NAMESPACE, b"kept") or b"")
        assert (entry.metadata, entry.expires_at) == (b'{"a":1}', later)


async def test_row_below_the_gc_horizon_is_merged_only_on_request(opening: Opening) -> None:
    async with opening as journal:
        journal.add(NAMESPACE, b"old", b"v")
        with journal.served.node.store.write() as txn:
            txn.set_gc_horizon(make_version(1, journal.stamp(), txn.epoch.id))
        journal.add(NAMESPACE, b"new", b"v")
        assert results_of(await journal.step()) == [("old", "too_old"), ("new", "merged")]
        assert journal.value("old") is None
        assert results_of(await journal.step(include_old=True))[0] == ("old", "merged")


@pytest.mark.parametrize("is_namespace_deleted", [False, True])
async def test_purged_delete_is_merged_only_on_request(
    opening: Opening, is_namespace_deleted: bool
) -> None:
    async with opening as journal:
        version = journal.apply((Put(NAMESPACE, b"k", b"v"),)).version
        assert version is not None
        with journal.served.node.store.write() as txn:
            tombstone = encode_row(Kind.TOMBSTONE, b"", None, 0, version)
            txn.put_journal_row((NAMESPACE, b"k", tombstone))
            if is_namespace_deleted:
                txn.put_journal_row(
                    (SYSTEM_NAMESPACE, system_rows.namespace_key(NAMESPACE), tombstone)
                )
        for include_old, result, value in ((False, "too_old", b"v"), (True, "merged", None)):
            found = dict(results_of(await journal.step(include_old=include_old)))["k"]
            expected = ("superseded", b"v") if is_namespace_deleted else (result, value)
            assert (found, journal.value("k")) == expected


async def test_rows_about_access_and_settings_are_never_merged(opening: Opening) -> None:
    async with opening as journal:
        keys = [b"token/" + b"ab" * 32, b"tls/authority", b"admitted/a", b"join/a", b"removed/a"]
        for key in (*keys, b"settings", b"tls/signing", b"edge/a", b"revoked/a", b"rewind"):
            journal.add(SYSTEM_NAMESPACE, key, b"{}")
        results = await journal.merge()
        assert [result for _, result in results] == ["not_merged"] * 10
        assert results[0][0] == "token/" + "ab" * 8
        assert not any(write.operations for write in journal.served.node.writes)


@pytest.mark.parametrize(("title", "made"), [("new", "new"), ("settings", "settings-08080808")])
async def test_namespace_is_created_before_its_rows(
    opening: Opening, title: str, made: str
) -> None:
    async with opening as journal:
        for number in range(10):
            journal.add(OTHER, b"%d" % number, b"v")
        journal.add_namespace(OTHER, title)  # it was renamed after these writes
        assert [result for _, result in await journal.merge()] == [*["merged"] * 10, "present"]
        assert (journal.titles(), journal.value("0", OTHER)) == ({"settings", made}, b"v")


async def test_other_storage_is_reported_and_not_merged(opening: Opening) -> None:
    async with opening as journal:
        journal.add_namespace(NAMESPACE, "settings", 2_048)
        journal.add_namespace(OTHER, "new", 2_048)
        rows = (await journal.step())["rows"]
        assert [one["result"] for one in rows] == ["not_merged", "merged"]
        assert all("its storage was bucket above 2 KiB" in one["reason"] for one in rows)


async def test_invalid_flag_is_reported_and_does_not_stop_the_merge(opening: Opening) -> None:
    async with opening as journal:
        account = journal.served.identity.account
        marked = system_rows.StoredNamespace(NAMESPACE, account, "settings", 1, has_flags=True)
        journal.apply((Put(SYSTEM_NAMESPACE, *system_rows.encode_namespace(marked)),))
        journal.add_namespace(NAMESPACE, "settings")
        journal.add(NAMESPACE, b"bad", b"yes")
        journal.add(NAMESPACE, b"good", b"true")
        rows = (await journal.step())["rows"]
        assert [one["result"] for one in rows] == ["not_merged", "not_merged", "merged"]
        assert "its flags were off" in rows[0]["reason"]


async def test_rename_is_merged(opening: Opening) -> None:
    async with opening as journal:
        journal.add_namespace(NAMESPACE, "renamed")
        assert (await journal.merge(), journal.titles()) == ([(None, "merged")], {"renamed"})


@pytest.mark.parametrize("is_undoable", [False, True])
async def test_merge_neither_deletes_nor_revives_a_namespace(
    opening: Opening, is_undoable: bool
) -> None:
    async with opening as journal:
        journal.apply((CreateNamespace(OTHER, journal.served.identity.account, "other"),))
        journal.apply((DeleteNamespace(OTHER, is_undoable),))
        journal.add(OTHER, b"k", b"v")
        journal.add_namespace(OTHER, "renamed")
        journal.add(SYSTEM_NAMESPACE, system_rows.namespace_key(NAMESPACE), None)
        assert await journal.merge() == [("k", "lost"), (None, "lost"), (None, "not_merged")]
        assert journal.titles() == {"settings"}


async def test_journal_stays_if_the_merge_fails_or_the_epoch_has_changed(opening: Opening) -> None:
    async with opening as journal:
        journal.add(NAMESPACE, b"k", b"v")
        client = journal.served.client
        journal.served.node.script = lambda write: LocalOutcome(
            write.request, refused("no_leader", "")
        )
        assert (await client.post(f"{PATH}/merge", json={})).status_code == 503
        forget = {"upto": "f" * 40, "epoch": "f" * 8}
        assert (await client.post(f"{PATH}/forget", json=forget)).status_code == 400
        assert (await client.get(f"{PATH}?after=1")).status_code == 400
        assert (await client.get(PATH)).json()["journal_rows"] == 1
