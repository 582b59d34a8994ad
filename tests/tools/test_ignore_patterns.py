"""The patterns of `.assetsignore` choose the same files as in git."""

import pytest

from kvp2p.tools.ignore_patterns import IgnorePatterns

PATHS = ["a.js", "a.js.map", "b/", "b/a.js", "b/c/", "b/c/a.js", "c", "#x", "[a]", "A.JS"]


@pytest.mark.parametrize(
    ("lines", "ignored"),
    [
        (["a.js"], "a.js b/a.js b/c/a.js A.JS"),
        (["/a.js  "], "a.js A.JS"),
        (["*.map", "# c", ""], "a.js.map"),
        (["c/"], "b/c/ b/c/a.js"),
        (["c"], "b/c/ b/c/a.js c"),
        (["b/*.js"], "b/a.js"),
        (["b/**"], "b/a.js b/c/ b/c/a.js"),
        (["b/**/a.js"], "b/a.js b/c/a.js"),
        (["**/c/?.js"], "b/c/a.js"),
        (["*.js", "!b/a.js"], "a.js b/c/a.js A.JS"),
        (["b", "!b/a.js"], "b/ b/a.js b/c/ b/c/a.js"),
        (["/*", "!/b"], "a.js a.js.map c #x [a] A.JS"),
        (["/[!a-b]"], "c"),
        (["\\#x", "\\[a]", "[z-a]", "["], "#x [a]"),
    ],
)
def test_patterns_ignore_these_paths(lines: list[str], ignored: str) -> None:
    assert list(filter(IgnorePatterns(lines).matches, PATHS)) == ignored.split()
