"""`scripts/docs_tables` prints the tables that the documents show, and writes them."""

import ast
import inspect
import re
import sys

import pytest

from kvp2p.core import limits
from kvp2p.schema import admin_requests
from scripts.programs import ROOT
from tests.documents.tables.limits_table import SECTIONS
from tests.documents.tables.main import TABLES, main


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
        "unknown table prices; there are bad-input, compatibility, error-codes, limits, settings"
        in capsys.readouterr().err
    )


@pytest.mark.long
def test_every_limit_that_refuses_a_request_is_in_the_documents() -> None:
    """Look at the names in each `if` that raises or returns a RequestError, or refuses a write.
    Also look at the limits in the declarations of the admin requests.
    """
    # A gateway divides or refuses a request before it reaches one of these.
    behind_others = {"CHUNKS_PER_VALUE_MAX", "CHUNKS_PER_WRITE_MAX", "OPS_PER_WRITE_MAX"}
    found = set(re.findall(r"\blimits\.([A-Z_]+)", inspect.getsource(admin_requests)))
    for file in (ROOT / "kvp2p").rglob("*.py"):
        for branch in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(branch, ast.If):
                parts = (branch.test, branch.body[-1])
                names = {
                    node.id
                    for part in parts
                    for node in ast.walk(part)
                    if isinstance(node, ast.Name)
                }
                if isinstance(parts[1], ast.Raise | ast.Return) and names & {
                    "RequestError",
                    "not_applied",
                }:
                    found |= {name for name in names if name.isupper() and hasattr(limits, name)}
    assert {"NAMESPACES_PER_ACCOUNT_MAX", "ACCOUNTS_MAX"} <= found
    assert found.difference(behind_others, *SECTIONS.values()) == set()
