"""The help pages that list commands, on a terminal of 80 columns, and the reference beside them."""

import re

import click
import pytest

from kvp2p.cli.command_table import COMMANDS, COMMANDS_BY_TASK
from kvp2p.tools import failures
from tests.cli.command_tree import all_commands
from tests.documents.pages import DOCS

COLUMNS = 80
REFERENCE = DOCS / "reference/command-line.md"


@pytest.fixture(autouse=True)
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(COLUMNS))


def help_of(*words: str) -> str:
    command = dict(all_commands())[words]
    return command.get_help(click.Context(command, info_name="kvp2p"))


def lists_in(page: str) -> dict[str, dict[str, str]]:
    """Return the terms of each list by its heading, with their texts. These keep their lines."""
    return {
        heading: dict(re.findall(r"^  (\S+) +(.+(?:\n   .+)*)", rows, re.MULTILINE))
        for heading, rows in re.findall(r"^(\w.*):\n((?:  .*\n?)+)", page, re.MULTILINE)
    }


def test_first_page_lists_each_command_once_under_its_task() -> None:
    lists = lists_in(help_of())
    assert list(lists) == ["Options", *COMMANDS_BY_TASK, "Exit codes"]
    assert [name for task in COMMANDS_BY_TASK for name in lists[task]] == list(COMMANDS)
    assert list(lists["Get started"])[:2] == ["init", "serve"]


def test_each_summary_of_the_first_page_has_one_line() -> None:
    lists = lists_in(help_of())
    summaries = [summary for task in COMMANDS_BY_TASK for summary in lists[task].values()]
    assert [summary for summary in summaries if "\n" in summary] == []


@pytest.mark.long
def test_no_summary_is_cut_off() -> None:
    commands = dict(all_commands())
    pages = {words: help_of(*words) for words in {words[:-1] for words in commands}}
    assert {(), ("namespace",), ("local",)} <= set(pages)
    for words, command in commands.items():
        if words:
            page = pages[words[:-1]]
            (summary,) = (rows[words[-1]] for rows in lists_in(page).values() if words[-1] in rows)
            sentence = re.split(r"(?<=\.)\s", command.help or "")[0]
            assert "".join(summary.split()) == "".join(sentence.split())
            assert max(map(len, page.splitlines())) <= COLUMNS


def test_help_and_reference_list_each_exit_code() -> None:
    codes = {0, *(code for code in vars(failures).values() if isinstance(code, int))}
    expected = [str(code) for code in sorted(codes)]
    assert list(lists_in(help_of())["Exit codes"]) == expected
    table = REFERENCE.read_text().partition("\n## Exit codes\n")[2]
    assert re.findall(r"^\| (\d+) \|", table, re.MULTILINE) == expected


def test_reference_has_the_commands_under_the_same_tasks() -> None:
    _, *parts = re.split(r"^## (.*)\n", REFERENCE.read_text(), flags=re.MULTILINE)
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    assert list(sections) == [*COMMANDS_BY_TASK, "Exit codes"]
    assert [
        name
        for task, names in COMMANDS_BY_TASK.items()
        for name in names
        if not re.search(rf"(kvp2p |`){name}[ `\n]", sections[task])
    ] == []
