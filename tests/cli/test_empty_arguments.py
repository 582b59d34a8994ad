"""An empty argument, as from an unset shell variable, is never read as "everything"."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from tests.cli.command_tree import all_commands
from tests.cli.conftest import FakeNode, Result

Run = Callable[..., Result]


def lines_with_an_empty_argument() -> Iterator[tuple[str, ...]]:
    """Yield a command line for each argument and each option of each command."""
    for words, command in all_commands():
        before = words
        for parameter in command.params:
            if not isinstance(parameter, click.Option):
                yield (*before, "")
                before += ("x",)
            elif not parameter.is_flag:
                yield (*words, parameter.opts[0], "")


@pytest.mark.parametrize("prefix", [["--prefix", ""], ["--prefix="]], ids=repr)
def test_import_with_an_empty_prefix_deletes_nothing(
    prefix: Any, kvp2p: Run, node: FakeNode, tmp_path: Path
) -> None:
    node.values[b"theme"] = (b"dark", None)
    file = tmp_path / "keys.json"
    file.write_text("[]")
    result = kvp2p("import", "settings", str(file), "--replace", *prefix, "--yes")
    assert (result.status, node.writes()) == (2, [])
    assert "'--prefix' must not be empty" in result.err


@pytest.mark.long
def test_only_a_value_and_the_site_of_a_list_may_be_empty(kvp2p: Run) -> None:
    lines = [*lines_with_an_empty_argument()]
    lines.append(("token", "create", "web", "--read", "settings", "--read", ""))
    assert {("--url", ""), ("undo", "--prefix", ""), ("leader", "journal", "")} < set(lines)
    # With --help, a command that accepts its line does not run.
    accepted = [line for line in lines if "must not be empty" not in kvp2p(*line, "--help").err]
    assert accepted == [("put", "x", "x", "")]


def test_empty_join_token_founds_no_cluster(
    kvp2p: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVP2P_JOIN_TOKEN", "")
    assert "KVP2P_JOIN_TOKEN is empty" in kvp2p("init", "--dir", str(tmp_path / "n2")).err
    assert not (tmp_path / "n2").exists()
