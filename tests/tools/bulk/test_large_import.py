"""`kvp2p import` of more keys than fit into its memory: their order, and its temporary files."""

import errno
import hashlib
import json
import os
import random
import tracemalloc
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p import Client
from kvp2p.tools.bulk import spool
from kvp2p.tools.bulk.formats import large_json
from kvp2p.tools.bulk.import_mark import mark_hash
from kvp2p.tools.bulk.spool import sorted_on_disk
from tests.tools.bulk.input_files import bulk_file

Run = Callable[..., Any]
Node = Any


@pytest.fixture(autouse=True, scope="module")
def _little_memory() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(spool, "_MEMORY_BYTES_MAX", 4_000)
        patches.setattr(spool, "_RUN_BYTES_MAX", 20_000)
        patches.setattr(spool, "_BLOCK_BYTES", 1_000)
        patches.setattr(large_json, "_READ_BYTES", 10_000)
        yield


def shuffled_keys(count: int) -> list[str]:
    return [f"k{number:06}" for number in random.Random(1).sample(range(count), count)]


def document_of(keys: list[str], *, is_flat: bool = False) -> object:
    return {key: key for key in keys} if is_flat else [{"key": key, "value": key} for key in keys]


@given(st.lists(st.tuples(st.text(max_size=1), st.sampled_from([0, 1, 9_000])), max_size=30))
def test_sort_on_disk_is_stable(items: list[tuple[str, int]]) -> None:
    numbered = [(key, "v" * size, index) for index, (key, size) in enumerate(items)]
    expected = sorted(numbered, key=lambda item: item[0])
    assert list(sorted_on_disk(numbered, lambda item: item[0])) == expected


@pytest.mark.long
@pytest.mark.parametrize("is_flat", [False, True], ids=["array", "flat"])
def test_keys_are_sent_in_their_order(
    kvp2p: Run, node: Node, tmp_path: Path, is_flat: bool
) -> None:
    keys = shuffled_keys(2_500)
    file = bulk_file(tmp_path, document_of(keys, is_flat=is_flat))
    assert kvp2p("import", "settings", file, "--parallel", "1").status == 0
    assert list(node.values.items()) == [(k.encode(), (k.encode(), None)) for k in sorted(keys)]


def test_last_entry_wins_even_if_the_first_is_in_another_run(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    keys = shuffled_keys(1_000)
    entries = [{"key": key, "value": value} for value in "bca" for key in keys]
    result = kvp2p("import", "settings", bulk_file(tmp_path, entries))
    assert "2000 entries are skipped" in result.err
    assert node.values == {key.encode(): (b"a", None) for key in keys}


def test_replacing_import_compares_each_key_with_its_entry(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    keys = [*shuffled_keys(1_200), "é", "\uffff", "\U00010000", "z"]
    named = keys[300:]
    node.values = {key.encode(): (key.encode(), None) for key in keys[:600] + keys[-3:]}
    node.values |= {key.encode(): (b"old", None) for key in keys[600:700]}
    node.page_keys_max = 70
    file = bulk_file(tmp_path, document_of(named))
    told = kvp2p("import", "settings", file, "--replace", "--yes", "--json").document
    counts = [told[name] for name in ("delete", "unchanged", "overwrite", "create")]
    assert counts == [300, 303, 100, 501]
    assert node.values == {key.encode(): (key.encode(), None) for key in named}


@pytest.mark.parametrize("repeated", ["k000003", "k000400"])
def test_large_flat_object_must_not_have_a_field_twice(kvp2p: Run, repeated: str) -> None:
    fields = [f'"{key}": 1.10' for key in [*sorted(shuffled_keys(500)), repeated]]
    result = kvp2p("import", "settings", "-", stdin=f"{{{','.join(fields)}}}".encode())
    assert result.status == 2
    assert f"has the field '{repeated}' more than once" in result.err


def test_deeply_nested_metadata_survives_the_spool(kvp2p: Run, node: Node) -> None:
    metadata = "[" * 100 + "]" * 100
    file = f'[{{"key": "k", "value": "v", "metadata": {metadata}}}]'
    assert kvp2p("import", "settings", "-", stdin=file.encode()).status == 0
    assert node.values == {b"k": (b"v", metadata)}


def test_full_temporary_disk_stops_the_import_before_its_first_write(
    kvp2p: Run, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = bulk_file(tmp_path, document_of(shuffled_keys(1_000)))
    open_full = partial(Path("/dev/full").open, "r+b")
    monkeypatch.setattr(spool, "tempfile", SimpleNamespace(TemporaryFile=open_full))
    result = kvp2p("import", "settings", file)
    assert (result.status, node.writes()) == (3, [])
    assert os.strerror(errno.ENOSPC) in result.err
    assert "Set TMPDIR" in result.err


@pytest.mark.long
@pytest.mark.parametrize("is_flat", [False, True], ids=["array", "flat"])
def test_memory_does_not_grow_with_the_keys(
    kvp2p: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_flat: bool
) -> None:
    monkeypatch.setattr(Client, "put_many", lambda *_: None)  # the node would keep them
    peaks = []
    for count in (3_000, 3_000, 15_000):  # the first one loads modules
        file = bulk_file(tmp_path, document_of(shuffled_keys(count), is_flat=is_flat))
        tracemalloc.start()
        try:
            assert kvp2p("import", "settings", file, "--parallel", "1").status == 0
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[2] - peaks[1] < 12_000 * 100, "a key in memory takes 500 bytes or more"


@given(st.text(), st.sets(st.text()))
def test_mark_has_the_name_that_earlier_releases_gave_it(prefix: str, keys: set[str]) -> None:
    digest = hashlib.sha256(json.dumps([prefix, sorted(keys)]).encode()).hexdigest()
    assert mark_hash(prefix, sorted(keys)) == digest[:16]
