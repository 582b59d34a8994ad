"""The tables of kvp2p/docs/reference/metrics.md, made from `kvp2p/http/api/metrics.py` and
`kvp2p/cli/deploy/alerts.yml`.
"""

import re
from typing import Any

import yaml

from kvp2p.cli.deploy import FOLDER
from kvp2p.http.api.metrics import METRIC_HELP
from tests.documents.document_tables import put_between, table_head, table_row

BEGIN, END = "<!-- metrics: begin -->", "<!-- metrics: end -->"


def alert_rules() -> list[dict[str, Any]]:
    """Return the rules of all groups in alerts.yml."""
    groups = yaml.safe_load((FOLDER / "alerts.yml").read_text(encoding="utf-8"))["groups"]
    return [rule for group in groups for rule in group["rules"]]


def metrics_in(query: str) -> set[str]:
    """Return the metrics of kvp2p that a query uses. A part of a histogram counts as the whole."""
    names = re.findall(r"\bkvp2p_\w+", query)
    return {re.sub(r"(?<=_duration_seconds)_(bucket|count|sum)$", "", name) for name in names}


def type_of(name: str) -> str:
    """Return the type of a metric in Prometheus."""
    if name.endswith("_duration_seconds"):
        return "histogram"
    return "counter" if name.endswith("_total") else "gauge"


def unit_of(name: str) -> str:
    """Return the unit of a metric. It ends the name, as the conventions of Prometheus require."""
    if name.endswith("_timestamp_seconds"):
        return "unix time"
    last = name.removesuffix("_total").rpartition("_")[2]
    if last in ("seconds", "bytes"):
        return last
    return "0 or 1" if METRIC_HELP[name].startswith("1 ") else "number"


def markdown() -> str:
    """Return the text between the two markers of the document."""
    rules = alert_rules()
    lines = ["", "## Metrics", "", *table_head("metric", "meaning", "unit", "type", "alerts")]
    for name, text in METRIC_HELP.items():
        alerts = ", ".join(rule["alert"] for rule in rules if name in metrics_in(rule["expr"]))
        lines.append(table_row(f"`{name}`", text, unit_of(name), type_of(name), alerts))
    lines += ["", "## Alerts", "", *table_head("alert", "severity", "when", "for", "what to do")]
    for rule in rules:
        texts = rule["annotations"]
        when = texts["summary"].replace("{{ $labels.job }}", "*cluster*")
        when = when.replace("{{ $labels.instance }}", "*node*")
        when = when.replace("{{ $labels.reason }}", "*reason*")
        severity = rule["labels"]["severity"]
        lines.append(table_row(rule["alert"], severity, when, rule["for"], texts["description"]))
    return "\n".join([*lines, "", ""])


def put_into(text: str) -> str:
    """Return a document with new tables between its markers."""
    return put_between(text, BEGIN, markdown(), END)
