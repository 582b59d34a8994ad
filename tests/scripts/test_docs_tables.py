"""`scripts/docs_tables` prints the tables that the documents show, and writes them."""

import sys

import pytest

from scripts.programs.docs_tables.main import TABLES, main


def test_named_table_is_printed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, table in TABLES.items():
        monkeypatch.setattr(sys, "argv", ["docs_tables", name])
        assert main() == 0
        assert capsys.readouterr().out == table.markdown()


def test_documents_show_the_tables_of_the_tests() -> None:
    for name, table in TABLES.items():
        text = table.document.read_text(encoding="utf-8")
        assert table.put_into(text) == text, f"run scripts/docs_tables {name} --write"


def test_unknown_table_is_wrong_usage(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["docs_tables", "prices"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    assert (
        "unknown table prices; there are bad-input, compatibility, error-codes, settings, metrics"
        in capsys.readouterr().err
    )
