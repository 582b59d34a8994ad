"""Draws the requests per second of the figure `peers` as an SVG image."""

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, Final

from scripts.programs.bench.bench_report import format_number

WIDTH, LABEL_WIDTH, BAR_WIDTH = 800, 320, 360  # the numbers stand to the right of the bars
LINE = 24
BAR = 14
MARGIN = 16
_STYLE: Final = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-weight: 600 }
.bar { fill: #8c959f } .ours { fill: #0969da } .spread { stroke: #1f2328 }
.ground { fill: #ffffff }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .spread { stroke: #e6edf3 } .ground { fill: #0d1117 }
  .bar { fill: #6e7681 } .ours { fill: #4493f8 }
}"""


def bar_chart(figure: Mapping[str, Any]) -> str:
    """Return the image. Each case, such as `GET × 32`, has its own scale.

    A bar ends at the median, and a thin line goes from the least to the greatest repetition.
    """
    cases: dict[str, list[tuple[str, Mapping[str, float]]]] = {}
    for row in figure["rows"]:
        case, _, server = row["what"].partition(": ")
        if "per_s" in row["cells"]:
            cases.setdefault(case, []).append((server, row["cells"]["per_s"]))
    lines: list[str] = []
    top = MARGIN
    for case, bars in cases.items():
        lines += _case_lines(case, bars, top)
        top += (len(bars) + 1) * LINE + MARGIN
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top}" role="img">',
            "<title>Requests per second of kvp2p and of other servers</title>",
            f"<style>{_STYLE}\n</style>",
            f'<rect class="ground" width="{WIDTH}" height="{top}"/>',
            *lines,
            "</svg>\n",
        ]
    )


def _case_lines(
    case: str, bars: Sequence[tuple[str, Mapping[str, float]]], top: int
) -> Iterator[str]:
    scale = BAR_WIDTH / max(spread["greatest"] for _, spread in bars)
    yield f'<text class="title" x="{MARGIN}" y="{top + BAR}">{escape(case)}, requests/s</text>'
    for number, (server, spread) in enumerate(bars, 1):
        y = top + number * LINE
        kind = "bar ours" if server.startswith("kvp2p") else "bar"
        median, least, greatest = (spread[name] * scale for name in ("median", "least", "greatest"))
        middle = y + BAR / 2
        yield f'<text x="{MARGIN}" y="{y + 12}">{escape(server)}</text>'
        yield (
            f'<rect class="{kind}" x="{LABEL_WIDTH}" y="{y}" width="{median:.1f}" height="{BAR}"/>'
        )
        yield (
            f'<path class="spread" d="M{LABEL_WIDTH + least:.1f} {middle}H'
            f'{LABEL_WIDTH + greatest:.1f}"/>'
        )
        number_x = LABEL_WIDTH + greatest + 8
        yield f'<text x="{number_x:.1f}" y="{y + 12}">{format_number(spread["median"])}</text>'
