"""The export of journals: which file gets each key, and which commands are printed."""

import json
from base64 import b64encode
from itertools import permutations
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvp2p.core.ids import VERSION_ZERO, EpochId, first_stamp_at, make_version
from kvp2p.schema.admin_documents import JournalRow, JournalValue
from kvp2p.tools.bulk.journal_export import JournalExport
from kvp2p.tools.bulk.spool import open_spool

ID = "ab" * 16


def lost(ms: int, text: str | None, term: int = 1, epoch: bytes = b"lost") -> JournalRow:
    """Return a put of the key `k`, or without a text its delete."""
    encoded = b64encode((text or "").encode()).decode()
    value = JournalValue(base64=encoded, metadata=None, headers={}, expires_at=None)
    return JournalRow(
        kind="key",
        key="k",
        version=make_version(term, first_stamp_at(ms), EpochId(epoch)).hex(),
        time_ms=ms,
        deleted=text is None,
        conflict=False,
        namespace_id=ID,
        namespace="s",
        namespace_exists=True,
        value=None if text is None else value,
    )


def export(directory: Path, *rows: JournalRow) -> JournalExport:
    with open_spool() as spool:
        made = JournalExport(directory, spool, taken={"s"}, has_all_journals=True)
        made.add_journal(map(replace, rows), VERSION_ZERO)
        made.write()
    return made


CASES = {
    "later write": ([lost(1, "a"), lost(2, None)], "json", [None]),
    "later term with a slow clock": ([lost(2, "a"), lost(1, "b", term=2)], "json", ["b"]),
    "one complete copy": ([lost(1, "a"), replace(lost(1, "a"), value=None)], "json", ["a"]),
    "one node doubts": (
        [replace(lost(1, "a"), conflict=True), lost(2, "b")],
        "conflicts.json",
        ["b"],
    ),
    "two lost epochs": ([lost(1, "a", 5, b"else"), lost(2, "b")], "conflicts.json", ["a", "b"]),
    "purged delete": (
        [replace(lost(1, None), time_ms=None), lost(2, "a")],
        "conflicts.json",
        ["a", None],
    ),
    "right to queue": ([replace(lost(1, "a"), may_be_queued=True)], "conflicts.json", ["a"]),
    "right to queue in the lost epoch": (
        [
            lost(2, "a"),
            replace(lost(1, ""), namespace_id=None, key="site/oslo", queue_patterns=["s*"]),
        ],
        "conflicts.json",
        ["a"],
    ),
    "deleted namespace": (
        [lost(1, None), replace(lost(2, None), kind="namespace", key=None)],
        "conflicts.json",
        [None],
    ),
}


@pytest.mark.parametrize(("rows", "suffix", "values"), CASES.values(), ids=CASES)
def test_rows_give_the_same_file_in_any_order(
    tmp_path: Path, rows: list[JournalRow], suffix: str, values: list[str | None]
) -> None:
    for order in permutations(rows):
        export(tmp_path, *order)
        (file,) = tmp_path.glob("*.json")
        assert file.name == f"s-{ID}.{suffix}"
        assert [entry.get("value") for entry in json.loads(file.read_text())] == values


@pytest.mark.parametrize(
    ("left_at_ms", "epoch", "suffix"),
    [(3, b"lost", "conflicts.json"), (1, b"lost", "json"), (3, b"else", "json")],
    ids=["ahead", "behind", "in another epoch"],
)
def test_put_is_a_conflict_if_a_member_that_was_ahead_has_purged_its_key(
    tmp_path: Path, left_at_ms: int, epoch: bytes, suffix: str
) -> None:
    with open_spool() as spool:
        made = JournalExport(tmp_path, spool, taken={"s"}, has_all_journals=True)
        made.add_journal([lost(2, "a")], make_version(1, first_stamp_at(2), EpochId(b"lost")))
        made.add_journal([], make_version(1, first_stamp_at(left_at_ms), EpochId(epoch)))
        made.write()
    assert made.files == {f"s-{ID}.{suffix}": 1}


def test_put_replaces_the_purged_delete_of_a_member_that_was_behind(tmp_path: Path) -> None:
    with open_spool() as spool:
        made = JournalExport(tmp_path, spool, taken={"s"}, has_all_journals=True)
        for row, left_at_ms in ((replace(lost(1, None), time_ms=None), 2), (lost(3, "a"), 3)):
            made.add_journal([row], make_version(1, first_stamp_at(left_at_ms), EpochId(b"lost")))
        made.write()
    assert json.loads((tmp_path / f"s-{ID}.json").read_text()) == [{"key": "k", "value": "a"}]


def system_row(key: str, text: str | None = None) -> JournalRow:
    return replace(lost(1, text), kind="system", key=key, namespace_id=None, value=None)


def test_token_is_a_conflict_if_a_member_that_was_ahead_has_purged_it(tmp_path: Path) -> None:
    with open_spool() as spool:
        made = JournalExport(tmp_path, spool, taken=set(), has_all_journals=True)
        made.add_journal([system_row("token/ab", "put")], VERSION_ZERO)
        made.add_journal([], make_version(1, first_stamp_at(2), EpochId(b"lost")))
        made.write()
    assert "token/ab\tput\tconflict" in (tmp_path / "by-hand.tsv").read_text()


def test_revocations_are_repeated_after_the_imports(tmp_path: Path) -> None:
    keys = ("token/ab", "join/" + "cd" * 32, "edge/till-1", "edge/$(x)")
    made = export(tmp_path, *map(system_row, keys), lost(1, "a"))
    assert [command for command in made.commands if not command.startswith("#")] == [
        f"kvp2p import {ID} {tmp_path}/s-{ID}.json",
        "kvp2p edge remove till-1",
        "kvp2p join-token revoke " + "cd" * 8,
        "kvp2p token revoke ab",
    ]


def test_lost_changes_of_trust_rules_are_named_and_last_uses_are_not(tmp_path: Path) -> None:
    rows = system_row("trust/old"), system_row("trust/pods", "put"), system_row("used/ab", "put")
    made = export(tmp_path, *rows)
    assert "kvp2p trust remove old" in made.commands
    assert any("trust set-keys" in command for command in made.commands)
    assert made.files == {"by-hand.tsv": 2}


def test_deleted_namespace_is_undeleted_and_not_created(tmp_path: Path) -> None:
    made = export(tmp_path, replace(lost(1, "a"), namespace_exists=False, can_undelete=True))
    assert made.commands[1:] == [
        f"# kvp2p namespace undelete {ID}",
        f"# kvp2p import {ID} {tmp_path}/s-{ID}.json",
    ]


def test_missing_value_is_neither_a_delete_nor_replaced_by_an_older_one(tmp_path: Path) -> None:
    made = export(tmp_path, lost(1, "a"), replace(lost(2, "b"), value=None))
    assert made.files == {"by-hand.tsv": 1}


@pytest.mark.parametrize(
    ("title", "name"), [("../x\n$(y)", "x-y"), ("--", "namespace"), ("a" * 512, "a" * 40)], ids=len
)
def test_title_reaches_neither_a_path_nor_a_shell(tmp_path: Path, title: str, name: str) -> None:
    made = export(tmp_path, replace(lost(1, "a"), namespace=title, namespace_exists=False))
    file = tmp_path / f"{name}-{ID}.json"
    assert made.commands[1:] == [
        f"kvp2p namespace create {name}",
        f"kvp2p import {name} {file}",
    ]
    assert made.commands[0].isprintable()
    assert file.stat().st_mode & 0o777 == 0o600


def test_commands_for_another_account_are_comments(tmp_path: Path) -> None:
    made = export(tmp_path, replace(lost(1, "a"), other_account="cd", namespace_exists=False))
    assert made.commands[0] == "# With a token of the account cd:"
    assert all(command.startswith("# ") for command in made.commands)


def test_missing_namespace_does_not_take_the_title_of_another(tmp_path: Path) -> None:
    made = export(tmp_path, replace(lost(1, "a"), namespace_exists=False))
    assert made.commands[1] == "kvp2p namespace create s-abababab"
