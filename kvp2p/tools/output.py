"""Output: tables, JSON, progress bars, and questions before something is deleted.

Decides: tables are aligned on a terminal, and tab-separated otherwise. Progress is shown on a
terminal only. Control characters in names are escaped, so that a key cannot control the terminal.
Keeps true: if a command cannot print the result of a change, its error says that the change was
applied. If it cannot print a new token, it undoes the change.
"""

import base64
import json
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import zip_longest
from typing import Any, Final
from unicodedata import category, east_asian_width

from msgspec import to_builtins

from kvp2p.schema.response import OnProgress
from kvp2p.schema.status.wording import format_size
from kvp2p.tools.failures import REFUSED, Failure, interrupted, usage
from kvp2p.tools.standard_streams import NotPrinted, finish_output, parts_of

_FOLDED_COLUMNS_MIN: Final = 8  # with less room, the terminal wraps the whole line instead
_VALUE_CHARS_MAX: Final = 24  # in the preview of a change
_open_bars: list[Any] = []


def escaped(text: str) -> str:
    """Return a name with all unprintable characters escaped."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in text
    )


def escaped_lines(text: str) -> str:
    """Return a message as `escaped` does, but keep its lines. It may come from an edge."""
    return "\n".join(map(escaped, text.split("\n")))


def without_none(document: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a JSON object without its null fields."""
    return {name: field for name, field in document.items() if field is not None}


def say(text: str) -> None:
    """Print a remark to stderr. Only results go to stdout.

    Write all output first, so that no remark follows a result that could not be printed.
    """
    finish_output()
    for bar in _open_bars:
        bar.clear()  # its next update draws it again
    sys.stderr.write(escaped_lines(text) + "\n")


def print_json(document: object) -> None:
    """Print one JSON document to stdout."""
    text = json.dumps(document, indent=2, ensure_ascii=False, default=to_builtins)
    # JSON allows these control characters in a string, but a terminal obeys them.
    sys.stdout.write(re.sub(r"[\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text) + "\n")


def confirm(question: str, undone: str) -> None:
    """Ask a yes-or-no question on the terminal. Any answer but yes raises Failure with the message
    `undone`.
    """
    if not sys.stdin.isatty():
        usage(f"{undone}: there is no terminal to ask for confirmation; use --yes")
    sys.stderr.write(f"{question} [y/N]: ")
    sys.stderr.flush()
    try:
        answer = next(parts_of(sys.stdin.buffer), b"")
    except KeyboardInterrupt as error:
        sys.stderr.write("\n")
        raise interrupted() from error
    if answer.strip().lower() not in (b"y", b"yes"):
        raise Failure(REFUSED, "declined", undone, "")


def terminal_columns() -> int | None:
    """Return the width of the terminal, or None if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], *, folds: str, has_header: bool = True
) -> None:
    """Print a table. On a narrow terminal, the text in the column `folds` is wrapped.

    Without `has_header`, the rows continue an earlier table. A terminal shows the header anyway,
    because the widths of the columns may differ.
    """
    if not sys.stdout.isatty():
        for row in (columns, *rows) if has_header else rows:
            sys.stdout.write("\t".join(map(escaped, row)) + "\n")
        return
    header, *body = (list(map(escaped, row)) for row in (columns, *rows))
    widths = [max(map(_width, cells)) for cells in zip(header, *body, strict=True)]
    if folds in columns:
        folded = columns.index(folds)
        others = sum(widths) - widths[folded] + len(widths) - 1
        room = shutil.get_terminal_size().columns - others
        if room >= _FOLDED_COLUMNS_MIN:
            widths[folded] = min(widths[folded], room)
    for row in (header, *body):
        for parts in zip_longest(*map(_wrapped, row, widths, strict=False), fillvalue=""):
            padded = (
                part + " " * (width - _width(part))
                for part, width in zip(parts, widths, strict=True)
            )
            line = " ".join(padded).rstrip()
            is_bold = row is header and os.environ.get("TERM") != "dumb"
            sys.stdout.write(f"\x1b[1m{line}\x1b[0m\n" if is_bold else f"{line}\n")


def _width(text: str) -> int:
    """Return how many columns of a terminal a printable text takes."""
    if text.isascii():
        return len(text)
    spacing = (character for character in text if category(character) not in ("Mn", "Me"))
    return sum(2 if east_asian_width(character) in "WF" else 1 for character in spacing)


def _wrapped(text: str, width: int) -> list[str]:
    """Return the lines of a cell. They end at a space if there is one."""
    lines = []
    while _width(text) > width:
        end = next(end for end in range(width, 0, -1) if _width(text[:end]) <= width)
        end = text.rfind(" ", 1, end) + 1 or end
        lines.append(text[:end])
        text = text[end:]
    return [*lines, text]


@contextmanager
def _bar(**settings: Any) -> Iterator[Any]:
    """Show a line of tqdm on stderr."""
    from tqdm import tqdm

    tqdm.set_lock(threading.RLock())  # its own lock is a semaphore of the system
    # tqdm would show nothing on a terminal that reports no size.
    columns, rows = shutil.get_terminal_size()
    with tqdm(file=sys.stderr, ncols=columns - 1, nrows=rows, miniters=0, **settings) as bar:
        _open_bars.append(bar)
        try:
            yield bar
        finally:
            _open_bars.pop()


@contextmanager
def byte_progress(word: str, *, is_long: bool = True) -> Iterator[OnProgress]:
    """Show a progress bar if stderr is a terminal and the work `is_long`. Yields the function that
    updates the bar.
    """
    if not is_long or not sys.stderr.isatty():
        yield lambda _done, _total: None
        return
    with _bar(desc=word, unit="B", unit_scale=True) as bar:

        def show(done: int, total: int) -> None:
            bar.total = total
            bar.update(done - bar.n)

        yield show


@contextmanager
def count_progress(
    word: str, total: int | None, *, is_shown: bool = True
) -> Iterator[Callable[[], None]]:
    """Show a progress bar if stderr is a terminal and the bar `is_shown`. Yields the function to
    call after each of `total` steps. None is an unknown number.
    """
    if not is_shown or not sys.stderr.isatty():
        yield lambda: None
        return
    with _bar(desc=word, total=total, unit="") as bar:
        yield bar.update


@contextmanager
def text_progress() -> Iterator[Callable[[str], None]]:
    """Show a line about work of unknown length if stderr is a terminal. Yields the function that
    replaces the line.
    """
    if not sys.stderr.isatty():
        yield lambda _text: None
        return
    with _bar(bar_format="{elapsed} {desc}", leave=False) as line:
        yield lambda new: line.set_description_str(escaped(new))


@contextmanager
def exit_code_kept(code: int, message: str) -> Iterator[None]:
    """If the body of the `with` cannot print, raise Failure with the exit code `code`. If `code` is
    0, raise NotPrinted instead. The error text begins with `message`.
    """
    try:
        yield
        finish_output()
    except NotPrinted as error:
        if not code:
            raise
        raise Failure(code, "not_printed", f"{message}: {error}", "") from error


@contextmanager
def undone_if_not_printed(undo: Callable[[], object]) -> Iterator[None]:
    """Call `undo` and raise Failure if the body of the `with` cannot print a new token.

    The token would be useless, because it can never be shown again.
    """
    with exit_code_kept(REFUSED, "nothing was created, because the result could not be printed"):
        try:
            yield
            finish_output()
        except NotPrinted:
            undo()
            raise


def moment(seconds: int) -> str:
    """Return a unix time as text, in UTC."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def value_fields(value: bytes) -> dict[str, Any]:
    """Return a value for a JSON document: as text if it is UTF-8, otherwise as base64."""
    try:
        return {"value": value.decode("utf-8")}
    except UnicodeDecodeError:
        return {"value": base64.b64encode(value).decode("ascii"), "base64": True}


def described_value(
    value: bytes | None,
    size: int,
    metadata: Any,
    headers: Mapping[str, str],
    expires_at: int | None,
) -> str:
    """Return the start of a text or else the size of the value, with its metadata and expiry."""
    text = "\ufffd" if value is None else value.decode("utf-8", "replace")
    parts = [format_size(size) if "\ufffd" in text else _brief(text)]
    if metadata is not None:
        parts.append(f"metadata {_brief(metadata)}")
    parts += [f"{name} {_brief(text)}" for name, text in headers.items()]
    if expires_at is not None:
        parts.append(f"expires {moment(expires_at)}")
    return ", ".join(parts)


def _brief(document: object) -> str:
    text = json.dumps(document, ensure_ascii=False)
    return text if len(text) <= _VALUE_CHARS_MAX else text[: _VALUE_CHARS_MAX - 3] + "..."
