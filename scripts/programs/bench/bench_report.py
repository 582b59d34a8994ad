"""Shows the JSON document of a run of `scripts/bench` as text."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

WIDTH = 120  # columns of the text
_Row = Mapping[str, Any]


def text_of(document: Mapping[str, Any]) -> str:
    """Return the document of a run as text."""
    here = document["machine"]
    lines = [
        (
            f"machine   {here['processor']}, {here['cores']} cores, {here['system']}, "
            f"Python {here['python']}"
        ),
        f"load      {here['load_average']:.1f} at the start (any load makes these figures worse)",
        f"commit    {document['commit']}, {document['at']}",
    ]
    for figure in document["figures"]:
        lines += ["", *_figure_lines(figure)]
    for name, reason in document["not_measured"].items():
        lines += ["", f"{name}: not measured. {reason}"]
    return "\n".join(lines)


def format_number(number: float) -> str:
    """Return a number with about three significant digits."""
    size = abs(number)
    return f"{number:,.0f}" if size >= 100 else f"{number:.1f}" if size >= 10 else f"{number:.2f}"


def _figure_lines(figure: Mapping[str, Any]) -> Iterator[str]:
    method = f"{figure['method']} Median of {figure['repetitions']} repetitions (least–greatest)."
    yield from textwrap.wrap(
        f"{figure['name']}: {method}",
        WIDTH,
        subsequent_indent="    ",
        break_long_words=False,
        break_on_hyphens=False,
    )
    for table in _tables(figure["rows"]):
        yield from _table_lines(table)
    goals = [_goal_line(row, budget) for row in figure["rows"] for budget in row["budgets"]]
    if goals:
        yield ""
        yield from _aligned([["work", "goal", "result", ""], *goals])


def _goal_line(row: _Row, budget: Mapping[str, Any]) -> list[str]:
    limit = f"≤ {budget['at_most']:g}" if "at_most" in budget else f"≥ {budget['at_least']:g}"
    work = f"{row['what']}, {budget['column'].replace('_', ' ')}"
    result = _cell(row["cells"][budget["column"]])
    return [work, limit, result, "reached" if budget["is_kept"] else "MISSED"]


def _tables(rows: Sequence[_Row]) -> list[list[_Row]]:
    """Group the rows into tables. A row joins the last table if they have a column in common."""
    tables: list[list[_Row]] = []
    for row in rows:
        if tables and any(
            column in earlier["cells"] for earlier in tables[-1] for column in row["cells"]
        ):
            tables[-1].append(row)
        else:
            tables.append([row])
    return tables


def _table_lines(rows: Sequence[_Row]) -> Iterator[str]:
    columns = list(dict.fromkeys(column for row in rows for column in row["cells"]))
    table = [["", *(column.replace("_", " ") for column in columns)]]
    table += [
        [row["what"], *(_cell(row["cells"].get(column)) for column in columns)] for row in rows
    ]
    return _aligned(table)


def _aligned(table: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for first, *others in table:
        cells = "".join(
            f"  {cell:>{width}}" for cell, width in zip(others, widths[1:], strict=True)
        )
        yield f"  {first:<{widths[0]}}{cells}".rstrip()


def _cell(spread: Mapping[str, float] | None) -> str:
    if spread is None:
        return ""
    least, greatest = format_number(spread["least"]), format_number(spread["greatest"])
    return f"{format_number(spread['median'])} ({least}–{greatest})"
