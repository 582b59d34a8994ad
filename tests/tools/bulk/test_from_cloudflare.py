"""`kvp2p import --from-cloudflare`, from a stand-in with Cloudflare's limit into a real node."""

import codecs
import itertools
import json
import re
import shlex
import time
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvp2p import Client
from kvp2p.client import KeyInfo
from kvp2p.core.limits import HISTORY_BYTES_DEFAULT
from kvp2p.tools.bulk import old_values
from kvp2p.tools.bulk.from_cloudflare import move
from kvp2p.tools.bulk.writes import Tally, write_all
from kvp2p.tools.reserved_keys import CLOUDFLARE_PREFIX, IMPORT_PREFIX, is_reserved
from scripts.programs.cluster.cluster import Cluster
from tests.cli.conftest import Result
from tests.documents.pages import DOCS, code_blocks
from tests.system.cluster.rig import running_cluster
from tests.tools.bulk.cloudflare_stand_in import (
    CALLS_MAX,
    SOURCE_ID,
    TOKEN,
    Answer,
    StandIn,
    Stored,
    error,
    running_stand_in,
    success,
)

pytestmark = pytest.mark.slow

LATER = 4_000_000_000
RECORD = f"{CLOUDFLARE_PREFIX}{SOURCE_ID}/"
_numbers = itertools.count()


@dataclass
class Move:
    """Both sides of a move. A call runs the import with more options."""

    cloudflare: StandIn
    kv: Client
    space: str
    run_command: Callable[..., Result]

    def __call__(self, *options: str, status: int = 0) -> Result:
        self.cloudflare.names_read.clear()
        arguments = ("import", self.space, "--from-cloudflare", SOURCE_ID, "--json", *options)
        result = self.run_command(*arguments)
        assert result.status == status, result.err
        return result

    def stored(self) -> dict[str, Stored]:
        def value_of(key: KeyInfo) -> bytes:
            return (self.kv.get(self.space, key.name) if key.value is None else key.value) or b""

        return {
            key.name: Stored(value_of(key), key.metadata, key.expires_at)
            for key in self.kv.list(self.space, values=True)
            if not is_reserved(key.name)
        }

    def reserved(self, prefix: str = ".kvp2p/") -> list[str]:
        return [key.name for key in self.kv.list(self.space, prefix)]

    def interrupt_at(self, name: str, *options: str) -> Result:
        """Run an import that fails when it reads a key."""
        refusal = error(429, 10048, "your account has reached the free usage limit")
        self.cloudflare.before_read = lambda names: refusal if name in names else None
        result = self(*options, status=3)
        self.cloudflare.before_read = lambda _names: None
        return result


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(1) as running:
        yield running


@pytest.fixture
def cloudflare(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandIn]:
    with running_stand_in() as stand_in:
        for name, value in stand_in.variables.items():
            monkeypatch.setenv(name, value)
        yield stand_in


@pytest.fixture
def run(
    cluster: Cluster,
    cloudflare: StandIn,
    monkeypatch: pytest.MonkeyPatch,
    run_command: Callable[..., Result],
) -> Iterator[Move]:
    monkeypatch.setenv("KVP2P_URL", cluster.node("n1").url)
    monkeypatch.setenv("KVP2P_TOKEN", cluster.token)
    with Client() as kv:
        kv.create_namespace(space := f"space{next(_numbers)}")
        yield Move(cloudflare, kv, space, run_command)


def texts(count: int, value: bytes = b"old") -> dict[str, Stored]:
    return {f"k{number:05}": Stored(value) for number in range(count)}


# --- the limit


def test_30_000_texts_need_under_500_calls(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(30_000)
    result = run()
    assert result.document["calls"] == len(cloudflare.call_times) < 500
    assert run.stored() == cloudflare.keys
    assert re.search(r"\b20\d00 of 30000 keys read, about (29|30) s left", result.err)


@pytest.mark.long
def test_single_reads_stay_below_the_limit(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(CALLS_MAX + 50)
    assert run("--exact").document["calls"] > CALLS_MAX
    assert (cloudflare.throttled, run.stored()) == (0, cloudflare.keys)


@pytest.mark.long
@pytest.mark.parametrize("has_headers", [False, True])
def test_import_waits_if_other_programs_use_up_the_limit(
    run: Move, cloudflare: StandIn, has_headers: bool
) -> None:
    cloudflare.keys = texts(500)
    cloudflare.has_limit_headers = has_headers
    cloudflare.call_times = [0] * (CALLS_MAX - 4)
    assert "Waiting for " in run().err
    assert (cloudflare.throttled, run.stored()) == (0 if has_headers else 1, cloudflare.keys)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "wait_s"),
    [
        (Answer(0), 7),
        (Answer(502, b"<html>"), 7),
        (error(429, 971), 900),
        (error(200, 971, retry_after=20), 60),
    ],
)
def test_passing_fault_is_retried_after_a_pause(
    run: Move, cloudflare: StandIn, fault: Answer, wait_s: int
) -> None:
    cloudflare.keys = texts(3)
    faults = [fault] * 3
    cloudflare.before_read = lambda _names: faults.pop() if faults else None
    run()
    assert (int(cloudflare.now_s), run.stored()) == (wait_s, cloudflare.keys)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "status", "message"),
    [
        (Answer(500), 3, "9 attempts have failed: Cloudflare has answered 500"),
        (error(403, 10000, "Authentication error"), 3, "Workers KV Storage Read"),
        (error(404, 10013, "namespace not found"), 1, "namespace not found (code 10013)"),
    ],
)
@pytest.mark.parametrize("mode", ["--yes", "--exact"])
def test_lasting_fault_deletes_nothing(
    run: Move, cloudflare: StandIn, fault: Answer, status: int, message: str, mode: str
) -> None:
    cloudflare.keys = texts(2)
    run()
    del cloudflare.keys["k00000"]
    cloudflare.before_read = lambda _names: fault
    result = run("--replace", "--yes", mode, status=status)
    assert message in result.err
    assert "again with --continue" in result.err
    assert run.stored() == texts(2)


@pytest.mark.long
def test_memory_does_not_grow_with_the_values(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(1)
    run()  # imports all modules
    cloudflare.keys = texts(2_000, b"v" * 10_000)
    tracemalloc.start()
    try:
        run()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 15_000_000, "the values have 20 MB"


# --- what is kept

ODD = {
    "a/../b": Stored(b"path", {"by": "é", "n": [1.5, None]}, LATER),
    "a%20b ?#é+": Stored(b"\xff\x00", "text", LATER + 1),
    "empty": Stored(b"", 0),
    "error": Stored(b'{"errors": [{"code": 971, "message": "only a value"}]}'),
    "large": Stored("é".encode() * 200_000),
    "replacement": Stored("\ufffd".encode(), False),
    "\U00010000": Stored(b"cut \xc3"),
}


@pytest.mark.long
@pytest.mark.parametrize("refuses_binary", [True, False])
@pytest.mark.parametrize("has_expiry_in_bulk", [True, False])
def test_values_metadata_and_expiry_are_kept(
    run: Move, cloudflare: StandIn, refuses_binary: bool, has_expiry_in_bulk: bool
) -> None:
    cloudflare.refuses_binary, cloudflare.has_expiry_in_bulk = refuses_binary, has_expiry_in_bulk
    cloudflare.keys = ODD | {".kvp2p/rollout": Stored(b"{}")}
    run()
    assert (run.stored(), run.reserved()) == (ODD, [RECORD])
    again = run().document
    assert (again["unchanged"], again["total"]) == (len(ODD), 0)


def test_only_the_exact_mode_keeps_a_byte_order_mark(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = {"csv": Stored(codecs.BOM_UTF8 + b"a,b")}
    run()
    assert run.stored() == {"csv": Stored(b"a,b")}
    run("--exact")
    assert run.stored() == cloudflare.keys


@pytest.mark.parametrize("value", [b"\xff", b"v" * 2_000], ids=["binary", "large"])
def test_refused_value_costs_20_more_calls(run: Move, cloudflare: StandIn, value: bytes) -> None:
    cloudflare.bulk_bytes_max = 1_000
    cloudflare.keys = texts(100) | {"k00042": Stored(value)}
    assert (run().document["calls"], run.stored()) == (2 + 1 + 20, cloudflare.keys)


def test_key_that_a_bulk_read_leaves_out_is_read_singly(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(2)
    partial = success({"values": {"k00000": {"value": "\ud800"}}})
    cloudflare.before_read = lambda names: partial if len(names) > 1 else None
    run()
    assert run.stored() == cloudflare.keys


@pytest.mark.long
@pytest.mark.parametrize("mode", ["--yes", "--exact"])
def test_keys_may_end_or_be_renewed_after_the_list(
    run: Move, cloudflare: StandIn, mode: str
) -> None:
    now = int(time.time())
    cloudflare.keys = {name: Stored(b"old") for name in ("deleted", "expired", "renewed", "soon")}
    run()
    kept = {"renewed": Stored(b"new", None, LATER), "soon": Stored(b"v", None, now + 55)}

    def change(_names: list[str]) -> None:
        cloudflare.keys = kept | {"expired": Stored(b"v", None, now - 1)}

    cloudflare.keys["renewed"] = Stored(b"old", None, now - 1)
    cloudflare.before_read = change
    assert run("--replace", mode).document["gone"] == 2
    assert run.stored() == kept


@pytest.mark.long
@pytest.mark.parametrize("mode", ["--yes", "--exact"])
def test_listed_key_that_no_read_finds_is_kept_and_fails_the_cut_over(
    run: Move, cloudflare: StandIn, mode: str
) -> None:
    cloudflare.keys = texts(151)
    run()
    cloudflare.keys, cloudflare.unreadable = texts(150, b"new"), {"k00007"}
    result = run("--replace", "--yes", mode, status=3)
    assert ("\n  k00007\n" in result.err, result.document["unreadable"]) == (True, ["k00007"])
    assert run.stored() == cloudflare.keys | {"k00007": Stored(b"old")}
    assert run("--dry-run", status=3).document["unreadable"] == ["k00007"]
    cloudflare.unreadable = set()
    run("--replace", "--continue", mode)
    assert (cloudflare.names_read, run.stored(), run.reserved()) == (
        ["k00007"],
        cloudflare.keys,
        [],
    )


@pytest.mark.long
def test_name_that_the_firewall_refuses_stops_no_other_key(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(150) | {"a..txt": Stored(b"text"), "b..png": Stored(b"\xff")}
    result = run(status=3)
    assert result.document["unreadable"] == ["b..png"]
    assert "CLOUDFLARE_API_TOKEN" not in result.err
    assert run.stored() == texts(150) | {"a..txt": Stored(b"text")}
    assert run("--exact", status=3).document["unreadable"] == ["a..txt", "b..png"]


@pytest.mark.parametrize("mode", ["--yes", "--dry-run"])
def test_reads_and_lists_get_a_minute_to_agree(
    run: Move, cloudflare: StandIn, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    cloudflare.keys, cloudflare.unreadable = texts(3), {"k00000", "k00001"}
    answer = cloudflare.answer

    def answer_after_the_caches(target: str, authorization: str, body: bytes) -> Answer:
        if cloudflare.now_s > 60 and cloudflare.unreadable:
            cloudflare.unreadable = set()
            del cloudflare.keys["k00001"]
        return answer(target, authorization, body)

    monkeypatch.setattr(cloudflare, "answer", answer_after_the_caches)
    assert run("--replace", mode).document["create"] == 2
    assert run.stored() == ({} if mode == "--dry-run" else cloudflare.keys)


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 150])
def test_continued_pass_reads_the_keys_that_an_interrupted_run_could_not(
    run: Move, cloudflare: StandIn, count: int
) -> None:
    cloudflare.keys = texts(250)
    run()
    cloudflare.keys, cloudflare.unreadable = texts(250, b"new"), set(texts(count))
    run.interrupt_at("k00200", "--replace")
    cloudflare.unreadable = set()
    run("--replace", "--continue")
    assert run.stored() == cloudflare.keys


@pytest.mark.parametrize("is_still_listed", [False, True])
def test_source_that_returns_no_value_deletes_nothing(
    run: Move, cloudflare: StandIn, is_still_listed: bool
) -> None:
    cloudflare.keys = texts(2)
    run()
    cloudflare.keys, cloudflare.unreadable = texts(1), set(texts(1))
    cloudflare.before_read = lambda _names: None if is_still_listed else cloudflare.keys.clear()
    run("--replace", "--yes", status=3)
    assert run.stored() == texts(2)


def test_prefix_limits_reads_and_deletes(run: Move, cloudflare: StandIn) -> None:
    run.kv.put(run.space, "own", "key")
    cloudflare.keys = {name: Stored(b"v") for name in ("a b/1", "a b/2", "b")}
    run("--prefix", "a b/")
    del cloudflare.keys["a b/2"]
    run("--prefix", "a b/", "--replace", "--yes")
    assert (list(run.stored()), cloudflare.names_read) == (["a b/1", "own"], ["a b/1"])


# --- continuing, and the cut-over


@pytest.mark.long
def test_second_run_reads_only_the_missing_keys(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(350)
    assert "Run the command again for" in run.interrupt_at("k00200").err
    assert (len(run.stored()), len(run.reserved(IMPORT_PREFIX))) == (200, 1)
    cloudflare.keys["a new one"] = Stored(b"v")
    result = run()
    assert cloudflare.names_read == ["a new one", *list(texts(350))[200:]]
    assert "Not read again: 200 keys. They lack the changes" in result.err
    assert (run.stored(), run.reserved()) == (cloudflare.keys, [RECORD])
    assert (run().document["read_before"], len(cloudflare.names_read)) == (0, 351)


def test_run_continues_after_ctrl_c_with_writes_in_flight(
    run: Move, cloudflare: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_and_stop(*arguments: Any, **named: Any) -> Tally:
        tally = write_all(*arguments, **named)
        if tally.last_key == "k00199":
            raise KeyboardInterrupt
        return tally

    cloudflare.keys = texts(250)
    with monkeypatch.context() as patches:
        patches.setattr(move, "write_all", write_and_stop)
        run(status=130)
    assert (run().document["read_before"], run.stored()) == (100, cloudflare.keys)


def test_key_that_the_node_refuses_is_read_again(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(250) | {"k00150": Stored(b"v", "m" * 2_000)}
    assert "k00150" in run(status=3).err
    cloudflare.keys = texts(250)
    assert (run().document["read_before"], run.stored()) == (100, cloudflare.keys)


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "second", "read_before"),
    [
        ("", "--replace", 0),
        ("", "--replace --continue", 0),
        ("", "--exact", 0),
        ("--replace", "--replace", 0),
        ("--replace", "--replace --continue", 100),
    ],
)
def test_fresh_pass_keeps_no_value_of_an_unfinished_one(
    run: Move, cloudflare: StandIn, first: str, second: str, read_before: int
) -> None:
    cloudflare.keys = texts(120)
    run.interrupt_at("k00100", *first.split())
    cloudflare.keys = texts(120, b"new")
    assert run(*second.split()).document["read_before"] == read_before
    assert run.stored() == cloudflare.keys | texts(read_before)


def test_commands_of_the_guide_move_the_data_and_cut_over(
    run: Move, cloudflare: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    def follow(heading: str) -> list[int]:
        (block,) = code_blocks(DOCS / "guides/use/move-from-cloudflare.md", heading)
        lines = re.findall(r"^kvp2p (.*)", block.replace("NAMESPACE_ID", SOURCE_ID), re.MULTILINE)
        return [run.run_command(*shlex.split(line)).status for line in lines]

    run.space = "sessions"
    cloudflare.keys = texts(3)
    assert follow("Copy the data") == [0, 0]
    cloudflare.keys = texts(2) | {"k00001": Stored(b"new"), "z": Stored(b"v")}
    assert follow("Cut over") == [2, 1], "without a terminal, nobody confirms the delete"
    assert run.stored() == texts(3)
    monkeypatch.setattr(move, "confirm", lambda *_: None)
    assert follow("Cut over") == [0, 0]
    assert (run.stored(), run.reserved()) == (cloudflare.keys, [])


def test_dry_run_counts_the_changes_and_writes_nothing(run: Move, cloudflare: StandIn) -> None:
    run.kv.put(run.space, "own", "key")
    cloudflare.keys = texts(2)
    told = run("--replace", "--dry-run").document
    assert (told["create"], told["delete"]) == (2, 1)
    assert (list(run.stored()), run.reserved()) == (["own"], [])


def test_empty_source_deletes_nothing(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(1)
    run()
    cloudflare.keys = {}
    assert "would delete all keys" in run("--replace", "--yes", status=3).err
    assert run.stored() == texts(1)


def test_values_that_the_history_cannot_hold_are_overwritten_only_with_a_file(
    run: Move, cloudflare: StandIn, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cloudflare.keys = texts(1)
    run.kv.put(run.space, "k00000", "mine")
    monkeypatch.setattr(old_values, "HISTORY_KEY_BYTES", HISTORY_BYTES_DEFAULT)
    assert "--save-old FILE" in run("--overwrite", status=3).err
    assert (run.kv.get(run.space, "k00000"), run.reserved()) == (b"mine", [])
    run("--overwrite", "--save-old", str(file := tmp_path / "old.json"))
    assert json.loads(file.read_text()) == [{"key": "k00000", "value": "mine"}]
    assert run.stored() == texts(1)


def test_import_after_the_cut_over_does_not_revive_a_key(run: Move, cloudflare: StandIn) -> None:
    cloudflare.keys = texts(2)
    run("--replace")
    run.kv.delete(run.space, "k00001")
    for options in ([], ["--replace", "--yes"]):
        assert run(*options, status=3).document["error"]["code"] == "namespace_in_use"
    assert (run.stored(), run.reserved()) == (texts(1), [])


@pytest.mark.long
@pytest.mark.parametrize("name", ["k00000", "k00110", "own"])
def test_key_of_another_writer_is_lost_only_with_overwrite(
    run: Move, cloudflare: StandIn, name: str
) -> None:
    cloudflare.keys = texts(120)
    run.interrupt_at("k00100", "--replace")
    run.kv.put(run.space, name, "mine")
    assert f"\n  {name}\n" in run("--replace", "--continue", "--yes", status=3).err
    assert run.kv.get(run.space, name) == b"mine"
    assert f"\n  {name}\n" in run("--replace", "--continue", "--yes", "--overwrite").err
    assert run.stored() == cloudflare.keys


@pytest.mark.long
@pytest.mark.parametrize("name", ["k00150", "z"], ids=["overwritten", "deleted"])
def test_write_during_a_run_stops_it_and_the_next(
    run: Move, cloudflare: StandIn, name: str
) -> None:
    def write(names: list[str]) -> None:
        if "k00000" in names:
            run.kv.put(run.space, name, "mine")

    cloudflare.keys = texts(200) | {"z": Stored(b"v")}
    run()
    cloudflare.keys = texts(200)
    cloudflare.before_read = write
    assert f"has just written the key {name}" in run("--replace", "--yes", status=3).err
    cloudflare.before_read = lambda _names: None
    run("--replace", "--yes", status=3)
    assert run.kv.get(run.space, name) == b"mine"


def test_run_stops_if_another_has_changed_the_record(run: Move, cloudflare: StandIn) -> None:
    def take_over(_names: list[str]) -> None:
        run.kv.put(run.space, RECORD, '{"format": 2}')

    cloudflare.keys = texts(1)
    cloudflare.before_read = take_over
    assert "another import may be running" in run(status=3).err
    assert "a newer kvp2p" in run(status=3).err
    assert (run.stored(), run.reserved()) == ({}, [RECORD])


# --- credentials and options


def test_no_token_goes_to_the_other_side(
    run: Move, cloudflare: StandIn, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cases = [
        ("CLOUDFLARE_API_TOKEN", cluster.token, "is also a token for kvp2p"),
        ("CLOUDFLARE_API_TOKEN", "kv_" + "a" * 43, "is also a token for kvp2p"),
        ("KVP2P_TOKEN", TOKEN, "is also a token for kvp2p"),
        ("CLOUDFLARE_API_BASE_URL", f"{cluster.node('n1').url}/client/v4", "of a kvp2p node"),
        ("CLOUDFLARE_API_BASE_URL", "http://0.0.0.0:1/client/v4", "with https"),
        ("CLOUDFLARE_API_BASE_URL", cloudflare.url, "must look like"),
        ("CLOUDFLARE_API_TOKEN", "", "CLOUDFLARE_API_TOKEN is not set"),
        ("CLOUDFLARE_ACCOUNT_ID", "a/b", "CLOUDFLARE_ACCOUNT_ID has invalid characters"),
    ]
    for name, value, message in cases:
        with monkeypatch.context() as patches:
            patches.setenv(name, value)
            assert message in run(status=2).err
    assert cloudflare.tokens == set()
    run()
    assert cloudflare.tokens == {f"Bearer {TOKEN}"}


def test_options_that_do_not_fit_are_refused(run: Move, cloudflare: StandIn) -> None:
    for options, message in {
        "-": "either a FILE or",
        "--format etcd": "only for a file",
        "--continue": "only for --replace",
        "--dry-run --overwrite": "a dry run",
        "--from-cloudflare sessions": "32 hex digits",
    }.items():
        assert message in run(*options.split(), status=2).err
    assert "either a FILE or" in run.run_command("import", run.space).err
    assert "only for --from-cloudflare" in run.run_command("import", run.space, "-", "--exact").err
    assert cloudflare.call_times == []
