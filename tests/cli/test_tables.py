"""Tables on a terminal."""

import sys

import pytest

from kvp2p.tools.output import print_table


def test_columns_are_aligned_and_one_is_wrapped_without_loss(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "28")
    monkeypatch.setenv("TERM", "dumb")
    rows = [("東京", "words are kept whole here", "1"), ("e\u0301\n", "東" * 12, "2")]
    print_table(("KEY", "TEXT", "N"), rows, folds="TEXT")
    assert capsys.readouterr().out.splitlines() == [
        "KEY  TEXT                  N",
        "東京 words are kept whole  1",
        "     here",
        f"e\u0301\\n  {'東' * 10}  2",
        "     東東",
    ]
