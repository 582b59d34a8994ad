"""The results of a soak, as a document and as text."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from scripts.programs.cluster_trial import print_lines
from tests.soak.samples import Series
from tests.soak.slopes import MINUTES_MIN, Verdict, judge, slope_of
from tests.soak.steady_use import SteadyUse

# With a smaller share of acknowledged writes, the load was too small to show a leak. Normally
# nearly all are acknowledged, but on a busy machine some take too long.
ACKED_SHARE_MIN: Final = 0.5
ROW: Final = "{:<24} {:<18} {:<18} {:<22} {:>7}  {}"


def describe(
    series: Iterable[Series], use: SteadyUse, seconds: float, equal_after_s: float | None
) -> dict[str, Any]:
    """Return all results. The bounds depend on the rate of acknowledged writes."""
    rate = use.counts["acked"] / seconds
    rows = [
        _describe_series(curve, rate)
        for curve in sorted(series, key=lambda curve: (curve.node, curve.what))
    ]
    violations = [
        f"{row['what']} of {row['node']} grows by {row['per_hour']:.4g} {row['unit']} per hour; "
        f"the bound is {row['bound_per_hour']:.4g}"
        for row in rows
        if row["verdict"] == Verdict.GROWS
    ]
    if all(row["verdict"] == Verdict.SHORT for row in rows):
        violations.append(
            "nothing could be judged, because every series is too short; "
            f"run {MINUTES_MIN} minutes or more"
        )
    if equal_after_s is None:
        violations.append("C1: the nodes are not equal at the end")
    offered = round(use.rate * seconds)
    if use.counts["acked"] < ACKED_SHARE_MIN * offered:
        violations.append(
            f"too little load: only {use.counts['acked']} of {offered} writes were acknowledged"
        )
    return {
        "rate": use.rate,
        "acked_per_s": rate,
        "counts": dict(use.counts),
        "equal_after_s": equal_after_s,
        "series": rows,
        "violations": [*violations, *use.failures],
    }


def _describe_series(series: Series, rate: float) -> dict[str, Any]:
    slope = slope_of(series.points)
    bound = series.quantity.bound_per_hour(rate)
    values = [point.value for point in series.points]
    return {
        "node": series.node,
        "what": series.what,
        "unit": series.quantity.unit,
        "samples": len(values),
        "first": values[0] if values else None,
        "last": values[-1] if values else None,
        "greatest": max(values, default=None),
        "per_hour": None if slope is None else slope.per_hour,
        "interval": None if slope is None else [slope.low, slope.high],
        "bound_per_hour": bound,
        "verdict": str(judge(slope, bound)),
    }


def print_table(document: Mapping[str, Any]) -> None:
    """Print a line for each quantity, with the steepest slope of all nodes, and the totals."""
    counts, equal = document["counts"], document["equal_after_s"]
    rows = document["series"]
    print(
        ROW.format(
            "what, at each node", "at the end", "steepest, per hour", "interval", "bound", "verdict"
        )
    )
    for what in sorted({row["what"] for row in rows}):
        print(_show_row(what, [row for row in rows if row["what"] == what]))
    print()
    verdicts = Counter(row["verdict"] for row in rows)
    lines = [
        ("seed", document["seed"]),
        (
            "writes",
            (
                f"{document['acked_per_s']:.1f}/s of {document['rate']:g}/s were acknowledged, for "
                f"{document['minutes']:g} minutes"
            ),
        ),
        ("done", ", ".join(f"{count} {word}" for word, count in sorted(counts.items()))),
        ("nodes equal after", "never" if equal is None else f"{equal:.2f} s"),
        ("series", ", ".join(f"{verdicts[word]} {word}" for word in Verdict if verdicts[word])),
    ]
    print_lines(lines, document["violations"])


def _show_row(what: str, rows: Sequence[Mapping[str, Any]]) -> str:
    lasts = [row["last"] for row in rows if row["last"] is not None]
    unit = f" {rows[0]['unit']}".rstrip()
    ends = f"{min(lasts, default=0):.4g}..{max(lasts, default=0):.4g}{unit}"
    verdicts = Counter(row["verdict"] for row in rows)
    counts = ", ".join(f"{verdicts[word]} {word}" for word in Verdict if verdicts[word])
    judged = [row for row in rows if row["interval"] is not None]
    if not judged:
        return ROW.format(what, ends, "", "", f"{rows[0]['bound_per_hour']:.4g}", counts)
    steepest = max(judged, key=lambda row: row["interval"][1])
    low, high = steepest["interval"]
    slope = f"{steepest['node']} {steepest['per_hour']:+.4g}"
    return ROW.format(
        what, ends, slope, f"{low:+.4g}..{high:+.4g}", f"{steepest['bound_per_hour']:.4g}", counts
    )
