"""The tables of bad input, and the rows about settings."""

import gc
import sys
from pathlib import Path

import pytest

from kvp2p.server.supervisor.__main__ import main
from tests.system.bad_input import abuse_plays, certificate_plays, join_plays, mesh_plays
from tests.system.bad_input.abuse_table import ABUSE
from tests.system.bad_input.config_table import CONFIG, ConfigRow
from tests.system.bad_input.mesh_table import MESH_GROUPS
from tests.system.bad_input.table import BEGIN, END, markdown, put_into


def test_new_tables_replace_only_the_old_ones() -> None:
    new = put_into(f"before\n{BEGIN}\nold\n{END}\nafter\n")
    assert new == f"before\n{BEGIN}\n{markdown()}{END}\nafter\n"
    assert put_into(new) == new
    with pytest.raises(ValueError, match="the document needs"):
        put_into("a document without markers\n")


def test_each_function_that_sends_input_belongs_to_one_row() -> None:
    assert sorted(row.play for rows in MESH_GROUPS.values() for row in rows) == sorted(
        mesh_plays.PLAYS | certificate_plays.PLAYS | join_plays.PLAYS
    )
    assert sorted(row.play for row in ABUSE) == sorted(abuse_plays.PLAYS)


@pytest.mark.parametrize("row", CONFIG, ids=lambda row: row.what)
def test_node_does_not_start_with_a_wrong_setting(
    row: ConfigRow,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "kvp2p.toml").write_text(row.text + "\n", encoding="utf-8")
    monkeypatch.setattr(sys, "argv", ["kvp2p.supervisor", str(tmp_path)])
    # main() disables garbage collection, which would stay disabled in later tests.
    monkeypatch.setattr(gc, "disable", lambda: None)
    assert main() == 3
    assert capsys.readouterr().err == f"kvp2p: {tmp_path / 'kvp2p.toml'}: {row.says}\n"
    assert [path.name for path in tmp_path.iterdir()] == ["kvp2p.toml"], "it created files"
