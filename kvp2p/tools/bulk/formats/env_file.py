r"""Reads a `.env` file for `kvp2p import --format env`.

Decides: the syntax, which is close to that of Docker Compose and of the dotenv libraries.
Keeps true: no `$NAME` is expanded, so a file cannot publish the environment of the machine. It is
refused where other programs would expand it. An error names a line, and never shows it, because it
may have a secret.
In and out: a file in; names and values out. Raises Failure.

    # a comment
    export PLAIN=two words   # `export`, and a comment after a space, are optional
    LITERAL='C:\new # $x'
    ESCAPED="one\ntwo"       # both kinds of quotes may span lines
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvp2p.tools.failures import usage
from kvp2p.tools.standard_streams import open_input

FILE_BYTES_MAX: Final = 4 * 1024 * 1024  # it is read whole; twice the usual limit of an environment
_LINE: Final = re.compile(
    r"""
    [ \t]*+
    (?:
        (?:export[ \t]++)? (?P<name>[A-Za-z_][A-Za-z0-9_.-]*+) [ \t]*+ = [ \t]*+
        (?: '(?P<literal>[^']*+)'
          | "(?P<escaped>[^"\\]*+(?:\\.[^"\\]*+)*)"
          | (?!['"`]) (?P<plain>[^\n#]*+(?:(?<![ \t])\#[^\n#]*+)*)
        )
    )?
    [ \t]*+ (?:(?<![^ \t\n])\#[^\n]*+)? \n
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPE: Final = re.compile(r'\\([nrt"$\\])')
_ESCAPED: Final = {"n": "\n", "r": "\r", "t": "\t"}
_REFERENCE: Final = re.compile(r"(?<!\\)\$[{(A-Za-z_]")


def read_variables(file: Path) -> Iterator[tuple[int, str, str]]:
    """Yield the line number, the name and the value of each variable."""
    text = _read_text(file).replace("\r\n", "\n") + "\n"
    position, number, has_variables = 0, 1, False
    while position < len(text):
        if (line := _LINE.match(text, position)) is None:
            usage(f"line {number} is not NAME=VALUE, or its quotes do not enclose the whole value")
        if name := line["name"]:
            has_variables = True
            if _REFERENCE.search(line["plain"] or line["escaped"] or ""):
                usage(
                    f"line {number} refers to a variable with $, which an import does not expand. "
                    "Write the value out, or put it in single quotes to keep the $"
                )
            yield number, name, _value_of(line)
        position, number = line.end(), number + line[0].count("\n")
    if not has_variables:  # with --replace, it would delete all keys
        usage("the file has no variables; check the path")


def _read_text(file: Path) -> str:
    with open_input(file) as stream:
        try:
            raw = stream.read(FILE_BYTES_MAX + 1)
            if len(raw) > FILE_BYTES_MAX:
                usage(f"{stream.name} has more than {FILE_BYTES_MAX} bytes; import it in parts")
            return raw.decode("utf-8-sig")
        except OSError as error:
            usage(f"cannot read {stream.name}: {error.strerror}")
        except UnicodeDecodeError as error:
            usage(f"byte {error.start} of {stream.name} is not UTF-8; convert the file")


def _value_of(line: re.Match[str]) -> str:
    if line["escaped"] is not None:
        return _ESCAPE.sub(lambda found: _ESCAPED.get(found[1], found[1]), line["escaped"])
    return line["literal"] or (line["plain"] or "").rstrip(" \t")
