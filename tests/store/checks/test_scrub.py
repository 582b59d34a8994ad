"""Scrubbing a store: speed, short transactions and reports."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.outbox import NO_WRITE_ID, OutboxTable
from kvp2p.core.errors import StoreError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import SCRUB_DAMAGE_MAX
from kvp2p.store.checks.scrub import Finding, ScrubProgress, Summary, scrub
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import HASHES, ROWS, encode_totals
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.store.batches import IDENTITY, NAMESPACES, apply, draw_batches, write

SPACE = NAMESPACES[0]
KEYS = 500


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """A store with 500 rows of 1 kB in the namespace "things"."""
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        write(store, CreateNamespace(SPACE, IDENTITY.account, "things"))
        write(store, *(Put(SPACE, b"%04d" % number, bytes(1_000)) for number in range(KEYS)))
        yield store


def run_scrub(
    store: LmdbStore, **options: object
) -> tuple[Summary, list[Finding], list[ScrubProgress], list[float]]:
    found: list[Finding] = []
    progress: list[ScrubProgress] = []
    pauses: list[float] = []
    done = scrub(
        store.directory,
        on_found=found.append,
        on_progress=progress.append,
        sleep=pauses.append,
        **options,
    )
    return done, found, progress, pauses


def damage(store: LmdbStore, *numbers: int) -> None:
    with store.write() as writer:
        for number in numbers:
            full_key = SPACE + b"%04d" % number
            row = writer.tables.get(ROWS, full_key)
            assert row is not None
            writer.tables.put(ROWS, full_key, row[:-1] + b"!")


def test_scrub_without_a_speed_limit_reads_the_store_without_pauses(store: LmdbStore) -> None:
    done, found, progress, pauses = run_scrub(store)
    assert done == Summary(0, KEYS + 1, KEYS + 1, [])
    assert (found, pauses) == ([], [])
    assert progress[-1].stage == ""
    assert progress[-1].bytes_seen > KEYS * 1_000


@pytest.mark.parametrize("table", OutboxTable)
def test_scrub_finds_damage_in_an_outbox(store: LmdbStore, table: OutboxTable) -> None:
    with store.write() as writer:
        writer.put_in_outbox(table, [(NO_WRITE_ID, b"\0a sale")])
    flip_bit(store.directory, Flip(table.value, NO_WRITE_ID, 8 * len(NO_WRITE_ID) + 9))
    _, (finding,), _, _ = run_scrub(store)
    assert f"the table {table} " in finding.damage.message


def test_scrub_pauses_after_each_slice_to_keep_the_speed_limit(store: LmdbStore) -> None:
    rate = 200_000
    done, _, progress, pauses = run_scrub(store, bytes_per_second=rate)
    assert done.rows == KEYS + 1
    seconds = progress[-1].bytes_seen / rate
    assert seconds * 0.7 < sum(pauses) < seconds, "reading the slices takes the rest of the time"
    assert max(pauses) < 0.2
    assert len(progress) > 10
    seen = [report.bytes_seen for report in progress]
    assert seen == sorted(seen)
    assert all(report.bytes_total >= report.bytes_seen for report in progress)


@pytest.mark.parametrize("is_consistent", [False, True])
def test_scrub_uses_a_transaction_for_each_slice_unless_it_is_consistent(
    store: LmdbStore, *, is_consistent: bool
) -> None:
    """The test writes damage during each pause. A consistent scrub must not see it."""
    writes = iter(range(KEYS))

    def meanwhile(_seconds: float) -> None:
        with store.write() as writer:
            writer.put_row(NamespaceId(b"Z" * 16), b"%d" % next(writes), b"invalid row")

    found: list[Finding] = []
    scrub(
        store.directory,
        on_found=found.append,
        bytes_per_second=200_000,
        is_consistent=is_consistent,
        sleep=meanwhile,
    )
    assert next(writes) > 10
    assert bool(found) is not is_consistent


def test_damage_is_reported_with_the_title_of_its_namespace(store: LmdbStore) -> None:
    damage(store, 3, 77)
    with store.write() as writer:
        totals = writer.totals(SPACE)
        assert totals is not None
        writer.tables.put(HASHES, b"Q" * 16, encode_totals(totals))
    done, found, _, _ = run_scrub(store)
    assert done.damaged == 3
    assert [(finding.damage.what, finding.title, finding.damage.key) for finding in found] == [
        ("row", "things", b"0003"),
        ("row", "things", b"0077"),
        ("totals", "", None),
    ]


def test_scrub_reports_a_limited_number_of_damaged_places_and_counts_the_rest(
    store: LmdbStore,
) -> None:
    with store.write() as writer:
        for number in range(SCRUB_DAMAGE_MAX + 7):
            writer.tables.put(HASHES, number.to_bytes(16, "big"), bytes(31) + b"\x01")
    done, found, _, _ = run_scrub(store)
    assert (len(found), done.damaged >= SCRUB_DAMAGE_MAX + 6) == (SCRUB_DAMAGE_MAX, True)


@pytest.mark.long
def test_only_a_consistent_scrub_compares_totals_that_change(
    tmp_path: Path,
) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        batches = draw_batches(4)
        for batch in islice(batches, 60):
            apply(store, batch)

        def meanwhile(_seconds: float) -> None:
            apply(store, next(batches))

        for is_consistent in (False, True):
            found: list[Finding] = []
            done = scrub(
                store.directory,
                on_found=found.append,
                bytes_per_second=100_000,
                is_consistent=is_consistent,
                sleep=meanwhile,
            )
            assert (done.damaged, found, bool(done.not_compared)) == (0, [], not is_consistent)


def test_scrub_fails_when_the_store_is_replaced(store: LmdbStore, tmp_path: Path) -> None:
    def replace(_seconds: float) -> None:
        store.directory.rename(tmp_path / "away")

    with pytest.raises(StoreError, match="removed or replaced"):
        scrub(store.directory, on_found=print, bytes_per_second=100_000, sleep=replace)
