"""Arguments that name files and directories.

Decides: `-` means stdin or stdout. Where a stream cannot be used, `-` is refused. So no command
creates a file with the name `-` by accident.
In and out: every argument of the type Path has one of the parsers `file_or_dash` and `path_only`.
"""

from pathlib import Path
from typing import Annotated

import click

from kvp2p.cli.parameters import Option
from kvp2p.tools.standard_streams import DASH


def file_or_dash(text: str) -> Path:
    """Parse a file argument. `-` becomes DASH, and `./-` names the file."""
    return Path(text).absolute() if text != "-" and Path(text) == DASH else Path(text)


def path_only(text: str) -> Path:
    """Parse an argument that a stream cannot replace: a directory, or a file that is read again."""
    if text == "-":
        raise click.BadParameter("this cannot be stdin or stdout; write ./- if that is its name")
    return file_or_dash(text)


Output = Annotated[
    Path | None,
    Option(
        "--output", "-o", parser=file_or_dash, metavar="FILE", help="Write to a file; - is stdout."
    ),
]
SaveOld = Annotated[
    Path | None,
    Option(
        "--save-old",
        parser=path_only,
        metavar="FILE",
        help="First save the old values to this new file.",
    ),
]
