"""What the demo prints: headings, progress, and the summary at the end."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table
from rich.text import Text

console = Console(highlight=False, soft_wrap=True)
if not console.is_terminal:
    console.width = 120  # a file has no width, and the default of 80 would break the table


def heading(text: str) -> None:
    console.print(f"\n[bold]{text}[/bold]")


@contextmanager
def progress(label: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show the progress of a step during the `with` block: a bar on a terminal, else a few lines.
    The block gets a function, and calls it with the number of items that it has done since the last
    call.
    """
    start = time.monotonic()
    done = 0
    if console.is_terminal:
        columns = (
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
        )
        with Progress(*columns, console=console, transient=True) as bar:
            task = bar.add_task(label, total=total)

            def advance(count: int) -> None:
                nonlocal done
                done += count
                bar.update(task, completed=done)

            yield advance
    else:
        quarters_shown = 0

        def advance(count: int) -> None:
            nonlocal done, quarters_shown
            done += count
            if done * 4 // total > quarters_shown < 3:
                quarters_shown = done * 4 // total
                console.print(f"  {label}: {done:,} of {total:,}")

        yield advance
    seconds = time.monotonic() - start
    console.print(f"  {label}: {done:,} in {seconds:.1f} s, {done / seconds:,.0f}/s")


@dataclass(slots=True)
class Summary:
    """The results of the demo, for the table at its end."""

    rows: list[tuple[str, str, bool]] = field(default_factory=list)

    def add(self, what: str, result: str, *, good: bool) -> None:
        self.rows.append((what, result, good))

    @property
    def is_good(self) -> bool:
        return all(good for _, _, good in self.rows)

    def print(self) -> None:
        table = Table(title="Summary", title_justify="left", header_style="bold")
        table.add_column("What")
        table.add_column("Result", justify="right")
        table.add_column("")
        for what, result, good in self.rows:
            table.add_row(what, result, Text("ok", "green") if good else Text("FAILED", "bold red"))
        console.print(table)
