"""Patterns in the format of `.gitignore`, as in `--exclude`, `.assetsignore` and Workers Sites.

Source: gitignore(5). Like wrangler, this ignores the case of letters by default.
"""

import re
from collections.abc import Iterable
from typing import Final

_TOKEN: Final = re.compile(r"(?<![^/])\*\*(?:/|\Z)|\\.|\[[!^]?[^\]/]+\]|.")
_WILDCARDS: Final = {"**/": "(?:.*/)?", "**": ".+", "*": "[^/]*", "?": "[^/]"}


class IgnorePatterns:
    """The lines of such a file."""

    def __init__(self, lines: Iterable[str], *, ignores_case: bool = True) -> None:
        self.lines = tuple(lines)
        flags = re.DOTALL | (re.IGNORECASE if ignores_case else re.NOFLAG)
        stripped = (re.sub(r"(?<!\\)\s+\Z", "", line) for line in self.lines)
        self._rules = [
            (not line.startswith("!"), _compiled(line.removeprefix("!"), flags))
            for line in stripped
            if line and not line.startswith("#")
        ]

    def matches(self, path: str) -> bool:
        """Return whether a relative path or a folder above it matches. A folder ends in `/`."""
        if not self._rules:
            return False
        folder = path.removesuffix("/").rpartition("/")[0]
        if folder and self.matches(f"{folder}/"):
            return True
        return next(
            (is_match for is_match, rule in self._rules[::-1] if rule.fullmatch(path)), False
        )


def pattern_of(path: str) -> str:
    """Return the pattern that matches only this relative path."""
    return "/" + re.sub(r"[\\*?\[]|\s\Z", r"\\\g<0>", path)


def _compiled(pattern: str, flags: re.RegexFlag) -> re.Pattern[str]:
    body = pattern.removesuffix("/")
    start = "" if "/" in body else _WILDCARDS["**/"]
    end = "/" if pattern.endswith("/") else "/?"
    middle = "".join(map(_translated, _TOKEN.findall(body.removeprefix("/"))))
    try:
        return re.compile(f"{start}{middle}(?<!/){end}", flags)
    except re.error:  # a range such as [z-a] has no characters
        return re.compile("(?!)")


def _translated(token: str) -> str:
    if token.startswith("[") and len(token) > 1:
        negation = "^/" if token[1] in "!^" else ""
        members = token[2:-1] if negation else token[1:-1]
        return f"[{negation}{'-'.join(map(re.escape, members.split('-')))}]"
    return _WILDCARDS.get(token) or re.escape(token[-1])
