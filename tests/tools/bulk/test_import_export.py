"""`kvp2p import` and `export`: Cloudflare's bulk format, and imports with failing writes."""

import base64
import json
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvp2p import Client
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.tools.bulk import writes as bulk_writes
from tests.cli.conftest import CLOCK, version_of
from tests.tools.bulk.input_files import bulk_file

Run = Callable[..., Any]
Node = Any


@pytest.mark.slow
def test_import_of_an_export_restores_the_same_data(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    node.values = {
        f"key/{number}/é".encode(): (b"value %d" % number, None) for number in range(300)
    }
    node.values |= {
        b"a//b": (bytes(range(256)), None),
        b"..x": (b"", '{"m":[1,"x"]}'),
        b"%41": (b"percent", None),
    }
    node.page_keys_max = 70
    before = dict(node.values)
    exported = tmp_path / "dump.json"
    result = kvp2p("export", "settings", "--output", str(exported))
    assert (result.status, result.err) == (0, "303 keys\n")
    entries = json.loads(exported.read_bytes())
    assert [entry["key"].encode() for entry in entries] == sorted(before)
    assert kvp2p("export", "settings").out == exported.read_bytes()
    node.values = {}
    result = kvp2p("import", "settings", str(exported))
    assert result.status == 0
    assert result.err == "303 of 303 done, 0 refused, 0 unknown, 0 not sent\n"
    assert node.values == before


def test_export_is_an_array_even_without_keys(kvp2p: Run, node: Node) -> None:
    node.values = {b"a1": (b"1", None), b"b1": (b"2", None)}
    assert kvp2p("export", "settings", "--prefix", "b").document == [{"key": "b1", "value": "2"}]
    assert kvp2p("export", "settings", "--prefix", "c").document == []


def test_failed_export_keeps_the_existing_file_and_prints_nothing(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    backup = tmp_path / "backup.json"
    backup.write_text("[the old backup]")
    result = kvp2p("export", "nowhere", "--output", str(backup))
    assert (result.status, result.out) == (1, b"")
    assert kvp2p("export", "nowhere").out == b""
    assert kvp2p("export", "settings", "--output", str(backup), "--token", "wrong").status == 3
    assert kvp2p("export", "settings", "--output", str(tmp_path / "no" / "where")).status == 5
    assert backup.read_text() == "[the old backup]"
    assert list(tmp_path.iterdir()) == [backup]


def test_export_through_a_symbolic_link_replaces_its_target(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    node.values = {b"k": (b"v", None)}
    backup, link = tmp_path / "backup.json", tmp_path / "link"
    backup.write_text("old")
    backup.chmod(0o600)
    link.symlink_to(backup)
    assert kvp2p("export", "settings", "--output", str(link)).err == "1 key\n"
    assert json.loads(backup.read_bytes()) == [{"key": "k", "value": "v"}]
    assert backup.stat().st_mode & 0o777 == 0o600
    assert link.is_symlink()
    assert kvp2p("export", "settings", "--output", "/dev/null").status == 0
    assert not Path("/dev/null").is_file()


def test_last_entry_wins_when_a_key_occurs_twice(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    entries = [{"key": "k", "value": "first"}, {"key": "k", "value": "bGFzdA==", "base64": True}]
    result = kvp2p("import", "settings", bulk_file(tmp_path, entries), "--json")
    assert result.document == {
        "unchanged": 0,
        "total": 1,
        "acked": 1,
        "refused": 0,
        "unknown": 0,
        "not_begun": 0,
        "last_key": "k",
    }
    assert "1 entry is skipped: a later entry has the same key" in result.err
    assert node.values == {b"k": (b"last", None)}


def test_import_accepts_what_wrangler_and_other_programs_write(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    entries = [
        {"key": "broken lines", "value": "bGlu\r\nZXM=\n", "base64": True},
        {"key": "fraction", "value": "é", "base64": False, "expiration": CLOCK + 0.5},
    ]
    result = kvp2p("import", "settings", bulk_file(tmp_path, entries))
    assert result.status == 0
    assert node.values == {
        b"broken lines": (b"lines", None),
        b"fraction": ("é".encode(), None),
    }
    assert node.expiries == {b"fraction": CLOCK}


def test_import_reads_stdin_for_a_dash(kvp2p: Run, node: Node) -> None:
    assert (
        kvp2p("import", "settings", "-", stdin=b'[{"key":"k","value":"v","metadata":null}]').status
        == 0
    )
    assert node.values == {b"k": (b"v", None)}


@pytest.mark.long
@pytest.mark.parametrize(
    "entries",
    [
        {"key": "k", "value": "v"},
        {"k": None},
        {},
        ["k"],
        [{"key": "k"}],
        [{"key": "", "value": "v"}],
        [{"key": 1, "value": "v"}],
        [{"key": "half \ud800", "value": "v"}],
        [{"key": "k" * 513, "value": "v"}],
        [{"key": "..", "value": "v"}],
        [{"key": "k", "value": 1}],
        [{"key": "k", "value": "half \ud800"}],
        [{"key": "k", "value": "v", "ttl": 60}],
        [{"key": "k", "value": "v", "expirationTtl": 60}],
        [{"key": "k", "value": "dg==", "encoding": "base64"}],
        [{"key": "k", "value": "v", "metadata": "m" * 1023}],
        [{"key": "k", "value": "v", "metadata": [float("inf")]}],
        [{"key": "k", "value": "***", "base64": True}],
        [{"key": "k", "value": "djI", "base64": True}],
        [{"key": "k", "value": "djI=", "base64": "false"}],
        [{"key": "k", "value": "v", "expiration": "soon"}],
        [{"key": "k", "value": "v", "expiration": 0}],
        [{"key": "k", "value": "v", "expiration": True}],
        [{"key": "k", "value": "v", "expiration": 2**63}],
        [{"key": "k", "value": "v", "expiration_ttl": -1}],
        [{"key": "k", "value": "v", "expiration_ttl": 0.9}],
        [{"key": "k", "value": "v", "expiration": float("nan")}],
    ],
    ids=lambda entries: repr(entries)[:80],
)
def test_file_with_an_invalid_entry_is_refused_before_the_first_write(
    kvp2p: Run, node: Node, tmp_path: Path, entries: Any
) -> None:
    good = [{"key": "good", "value": base64.b64encode(b"v").decode()}]
    document = good + entries if isinstance(entries, list) else entries
    result = kvp2p("import", "settings", bulk_file(tmp_path, document))
    assert result.status == 2
    assert node.requests == []


def keys_file(directory: Path, count: int, value: str = "v", **fields: object) -> str:
    entries = [{"key": f"k{number:05}", "value": value, **fields} for number in range(count)]
    return bulk_file(directory, entries)


@pytest.mark.long
def test_import_sends_writes_once_more_that_have_overloaded_the_leader(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    node.refusal = (503, "overloaded", "the leader has too many flags to check")
    tally = kvp2p("import", "settings", keys_file(tmp_path, 3_000), "--json").document
    # The second tries go one at a time, so the import stops after exactly one of them.
    assert (len(node.writes()), tally["refused"], tally["unknown"]) == (3 + 1, 1_000, 0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("refusal", "status"),
    [
        ((404, "namespace_not_found", "gone"), 1),
        ((401, "unauthorized", "who"), 3),
        ((503, "no_leader", "nobody leads"), 3),
    ],
)
def test_import_stops_at_the_first_error_that_every_write_would_get(
    kvp2p: Run, node: Node, tmp_path: Path, refusal: Any, status: int
) -> None:
    node.refusal = refusal
    result = kvp2p("import", "settings", keys_file(tmp_path, 1_500), "--json")
    assert (result.status, len(node.writes())) == (status, 1)
    assert (result.document["refused"], result.document["not_begun"]) == (1_000, 500)
    assert result.document["error"]["code"] == refusal[1]


def test_import_with_an_unknown_outcome_exits_with_4(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    node.refusal = (504, "outcome_unknown", "the link has ended")
    result = kvp2p("import", "settings", bulk_file(tmp_path, [{"key": "k", "value": "v"}]))
    assert result.status == 4
    assert len(node.writes()) == 1


@pytest.mark.parametrize(
    ("refusal", "status", "count"),
    [((504, "outcome_unknown", "ended"), 4, "unknown"), ((403, "forbidden", "no"), 3, "refused")],
)
def test_import_stops_after_ten_requests_in_a_row_that_have_failed(
    kvp2p: Run, node: Node, tmp_path: Path, refusal: Any, status: int, count: str
) -> None:
    node.refusal = refusal
    file = keys_file(tmp_path, 15, "v" * 40_000)
    result = kvp2p("import", "settings", file, "--parallel", "1", "--json")
    told = result.document
    assert (result.status, told[count], told["not_begun"]) == (status, 10, 5)
    assert (len(node.writes()), told["error"]["code"]) == (10, refusal[1])


@pytest.mark.parametrize("count", [30, 300], ids=["atomic", "batch"])
def test_keys_that_are_about_to_expire_are_counted_and_do_not_stop_the_import(
    kvp2p: Run, node: Node, tmp_path: Path, count: int
) -> None:
    node.refusal = (400, "bad_expiry", "too soon")
    result = kvp2p("import", "settings", keys_file(tmp_path, count, expiration=CLOCK))
    assert (result.status, len(node.writes())) == (0, 1)
    assert result.err.startswith(f"Skipped, because they have expired meanwhile: {count}\n")


def test_small_file_does_not_list_a_large_namespace(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    node.values = {b"k%05d" % number: (b"v", None) for number in range(10_000)}
    entries = [{"key": f"k{number:05}", "value": "v"} for number in range(0, 10_000, 50)]
    result = kvp2p("import", "settings", bulk_file(tmp_path, entries), "--json")
    assert (result.document["unchanged"], node.writes()) == (200, [])
    assert sum("values" in target for target in node.targets) <= 2


def test_export_asks_for_the_listed_version_of_a_large_value(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a node that lags would report the key as deleted. If it is gone, that fails."""
    node.values = {b"k": (bytes(40_000), None)}
    monkeypatch.setattr(Client, "find", find := Mock(return_value=None))
    result = kvp2p("export", "settings")
    assert (result.status, "one moment" in result.err) == (3, True)
    assert find.call_args.kwargs == {"min_version": version_of(7), "version": version_of(7)}


def test_expiration_in_milliseconds_gets_a_warning(kvp2p: Run, tmp_path: Path) -> None:
    file = bulk_file(tmp_path, [{"key": "k", "value": "v", "expiration": 1_800_000_000_000}])
    assert "1 key will expire after the year 9999" in kvp2p("import", "settings", file).err


def test_import_of_an_empty_file_writes_nothing(kvp2p: Run, node: Node) -> None:
    assert kvp2p("import", "settings", "-", stdin=b"[]").status == 0
    assert not node.writes()


def test_expiry_is_kept_by_export_and_import(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    entries = [
        {"key": "at", "value": "1", "expiration": 4_000_000_000},
        {"key": "both", "value": "2", "expiration": 4_000_000_000, "expiration_ttl": 99},
        {"key": "in", "value": "3", "expiration_ttl": 60},
        {"key": "never", "value": "4", "expiration": None},
        {"key": "over", "value": "5", "expiration": 1_000_000_000},
        {
            "key": "over but for its ttl",
            "value": "6",
            "expiration": 1_000_000_000,
            "expiration_ttl": 70,
        },
    ]
    result = kvp2p("import", "settings", bulk_file(tmp_path, entries))
    assert result.status == 0
    assert result.err.startswith("1 expired entry was skipped\n5 of 5 done")
    assert node.expiries == {
        b"at": CLOCK,
        b"both": CLOCK + 99,
        b"in": CLOCK + 60,
        b"over but for its ttl": CLOCK + 70,
    }
    exported = kvp2p("export", "settings").document
    assert exported == [
        {"key": "at", "value": "1", "expiration": CLOCK},
        {"key": "both", "value": "2", "expiration": CLOCK + 99},
        {"key": "in", "value": "3", "expiration": CLOCK + 60},
        {"key": "never", "value": "4"},
        {"key": "over but for its ttl", "value": "6", "expiration": CLOCK + 70},
    ]
    before = dict(node.expiries)
    node.values, node.expiries = {}, {}
    assert kvp2p("import", "settings", bulk_file(tmp_path, exported)).status == 0
    assert node.expiries == before


@pytest.mark.long
def test_large_values_can_be_exported_and_imported_up_to_the_limit(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    large = {
        b"text": ("é" * 2_000_000).encode(),
        b"bytes": os.urandom(3_000_000),
        b"most": b"x" * VALUE_BYTES_MAX,
    }
    node.values = {key: (value, None) for key, value in large.items()} | {b"small": (b"v", None)}
    before = dict(node.values)
    exported = kvp2p("export", "settings", "--output", str(tmp_path / "dump.json"))
    assert exported.err == "4 keys\n"
    node.values = {}
    assert kvp2p("import", "settings", str(tmp_path / "dump.json")).status == 0
    assert node.values == before
    node.requests.clear()
    result = kvp2p(
        "import",
        "settings",
        bulk_file(tmp_path, [{"key": "k", "value": "v" * (VALUE_BYTES_MAX + 1)}]),
    )
    assert result.status == 2
    assert f"the value is {VALUE_BYTES_MAX + 1} bytes" in result.err
    assert node.requests == []


def test_bytes_of_all_writes_in_flight_are_limited(
    kvp2p: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_writes, "UNDERWAY_BYTES_MAX", 100_000)
    underway: dict[str, int] = {}
    seen = []
    lock = threading.Lock()
    pair = threading.Barrier(2, timeout=20)

    def put_many(_client: Client, _namespace: str, puts: list[Any]) -> None:
        (put,) = puts
        with lock:
            underway[put.key] = len(put.value)
            seen.append(sorted(underway.values()))
        if len(put.value) == 45_000:
            pair.wait()
        with lock:
            del underway[put.key]

    monkeypatch.setattr(Client, "put_many", put_many)
    sizes = [40_000, 45_000, 45_000, 250_000, 60_000, 70_000]
    entries = [{"key": f"k{index}", "value": "v" * size} for index, size in enumerate(sizes)]
    assert kvp2p("import", "settings", bulk_file(tmp_path, entries)).status == 0
    assert [sizes for sizes in seen if len(sizes) > 1] == [[45_000, 45_000]]
