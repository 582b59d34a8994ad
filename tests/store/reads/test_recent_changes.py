"""The latest writes to a namespace, compared with a list of all writes that were made."""

from collections import Counter
from random import Random

import pytest

from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.data.row import is_tombstone, row_body
from kvp2p.core.ids import LAST_POSITION, NamespaceId, Stamp, Version, version_stamp
from kvp2p.store.reads import recent_changes
from kvp2p.store.reads.recent_changes import PastWrite, changes_upto
from tests.core.harness import ACCOUNT, SPACE
from tests.core.logs import Log, atomic

OTHER = NamespaceId(b"o" * 16)
Written = dict[bytes, tuple[bytes | None, bytes | None]]  # by key, the value before and after


@pytest.fixture(params=[5_000, 0], ids=["from the keys", "from the log"])
def each_source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_changes, "CHANGES_MERGED_KEYS_MAX", request.param)


def pages_of(log: Log) -> list[list[PastWrite]]:
    pages = []
    newest: Version | None = LAST_POSITION
    while newest is not None:
        with log.store.read() as txn:
            items = list(changes_upto(txn, SPACE, newest).items)
        pages.append([item for item in items if isinstance(item, PastWrite)])
        newest = next((item for item in items if not isinstance(item, PastWrite)), None)
    return pages


def written_by(change: PastWrite) -> Written:
    def value_of(row: bytes | None) -> bytes | None:
        return None if row is None or is_tombstone(row) else bytes(row_body(row))

    return {each.key: (value_of(each.before), value_of(each.after)) for each in change.keys}


def write_at_random(log: Log, random: Random) -> dict[Version, Written]:
    """Write single keys and atomic writes, amid another namespace and Purges."""
    log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    values: dict[str, bytes | None] = {}
    writes = {}
    for number in range(60):
        keys = random.sample("abcde", random.choice((1, 1, 2, 4)))
        wanted = {key: random.choice((None, b"%d" % number, b"%d" % number)) for key in keys}
        log.clock_ms += 1
        version = log.write(*atomic(**wanted))
        writes[version] = {key.encode(): (values.get(key), wanted[key]) for key in keys}
        values |= wanted
        if random.random() < 0.2:
            log.write(Put(OTHER, b"a", b""))
        if None in wanted.values() and number < 20 and random.random() < 0.3:
            log.purge()
    return writes


@pytest.mark.long
@pytest.mark.usefixtures("each_source")
@pytest.mark.parametrize("rows_max", [1, 100, 5_000])
def test_each_write_is_listed_once_and_whole_or_is_marked_as_beyond_the_history(
    monkeypatch: pytest.MonkeyPatch, rows_max: int
) -> None:
    monkeypatch.setattr(recent_changes, "LIST_ROWS_SCANNED_MAX", rows_max)
    counts = Counter[bool]()
    for seed in range(10):
        log, random = Log(), Random(seed)
        writes = write_at_random(log, random)
        with log.store.write() as txn:
            txn.trim_history(Stamp(version_stamp(random.choice([*writes])) * (seed % 2)))
        with log.store.read() as txn:
            since = changes_upto(txn, SPACE, LAST_POSITION).complete_since
            start = txn.history_totals.start
        changes = [change for page in pages_of(log) for change in page]
        versions = [change.version for change in changes]
        assert versions == sorted(set(versions), reverse=True)
        assert {version for version in writes if version_stamp(version) > since} <= {*versions}
        for change in changes:
            counts[change.is_before_unknown] += 1
            assert change.is_before_unknown == (version_stamp(change.version) <= start)
            made = writes[change.version]
            if change.is_before_unknown:
                made = {key: (None, made[key][1]) for key in written_by(change)}
            assert written_by(change) == made
    assert min(counts[True], counts[False]) > 5


@pytest.mark.parametrize("expiring", [b"a", b"b", b"c"])
def test_atomic_write_stays_one_change_after_one_of_its_values_was_purged(expiring: bytes) -> None:
    log = Log()
    expires_at = log.clock_ms // 1_000 + 60
    keys = (b"a", b"b", b"c")
    version = log.write(
        *(
            Put(SPACE, key, b"1", expires_at=expires_at * (key == expiring), is_atomic=True)
            for key in keys
        )
    )
    log.purge(before_s=expires_at)
    later = log.write(Put(SPACE, expiring, b"2"))
    assert [(change.version, written_by(change)) for change in pages_of(log)[0]] == [
        (later, {expiring: (None, b"2")}),
        (version, {key: (None, b"1") for key in keys if key != expiring}),
    ]


def test_small_namespace_has_its_changes_after_a_purge_has_cut_the_log() -> None:
    log = Log()
    put, delete = log.put(b"k", b"1"), log.delete(b"k")
    log.purge()
    assert [(change.version, written_by(change)) for change in pages_of(log)[0]] == [
        (delete, {b"k": (b"1", None)}),
        (put, {b"k": (None, b"1")}),
    ]


def test_other_namespaces_cause_empty_pages_only_for_a_large_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(recent_changes, "LIST_ROWS_SCANNED_MAX", 10)
    log = Log()
    log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    log.put(b"k")
    for _ in range(25):
        log.write(Delete(OTHER, b"k"))
    assert list(map(len, pages_of(log))) == [1]
    monkeypatch.setattr(recent_changes, "CHANGES_MERGED_KEYS_MAX", 0)
    assert list(map(len, pages_of(log)))[:3] == [0, 0, 1]
