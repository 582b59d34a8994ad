"""Checks metrics as `promtool check metrics` does, because some machines have no promtool.

Source: Prometheus, "Metric and label naming", and the package `promlint` of its Go client.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

_DESCRIPTION = re.compile(r"# HELP (\S+) ?(.*)\n# TYPE \1 (\w+)\n((?:[^#].*\n)*)")
_LABEL = re.compile(r'(\w+)="(?:[^"\\]|\\.)*"')
_SHORT_UNITS = {"s", "ms", "us", "ns", "sec", "b", "kb", "mb", "gb", "tb", "pb", "m", "h", "d"}
_OTHER_UNIT = re.compile(
    r"(pico|nano|micro|milli|centi|deci|deca|hecto|kilo|kibi|mega|mebi|giga|gibi|tera|tebi|peta"
    r"|pebi)(seconds|bytes|bits|meters|grams|volts|amperes|joules)|minutes|hours|days|weeks|bits"
)


class Described(NamedTuple):
    """A metric in the text format. `name` is the name in its HELP line."""

    name: str
    text: str
    kind: str
    samples: list[str]

    @property
    def words(self) -> set[str]:
        return set(self.name.lower().split("_"))

    @property
    def labels(self) -> set[str]:
        return {label for sample in self.samples for label in _LABEL.findall(sample)}


RULES: dict[str, Callable[[Described], bool]] = {
    "has no help text": lambda metric: not metric.text,
    "ends in _total, or is a counter, but not both": lambda metric: (
        metric.name.endswith("_total") != (metric.kind == "counter")
    ),
    "has a name or label that is reserved for histograms": lambda metric: (
        metric.kind != "histogram"
        and (metric.name.endswith(("_bucket", "_count", "_sum")) or "le" in metric.labels)
    ),
    "has its type in its name": lambda metric: metric.kind in metric.words,
    "has a colon in its name": lambda metric: ":" in metric.name,
    "uses camelCase": lambda metric: any(
        re.search("[a-z][A-Z]", name) for name in (metric.name, *metric.labels)
    ),
    "abbreviates a unit": lambda metric: bool(metric.words & _SHORT_UNITS),
    "has another unit than seconds or bytes": lambda metric: any(
        map(_OTHER_UNIT.fullmatch, metric.words)
    ),
    "has a sample twice": lambda metric: (
        max(Counter(sample.rpartition(" ")[0] for sample in metric.samples).values(), default=0) > 1
    ),
}


def described_metrics(text: str) -> list[Described]:
    """Parse the text format of Prometheus."""
    return [
        Described(name, help_text, kind, samples.splitlines())
        for name, help_text, kind, samples in _DESCRIPTION.findall(text)
    ]


def faults(text: str) -> Iterator[str]:
    """Yield the faults of metrics in the text format."""
    for metric in described_metrics(text):
        for fault, is_broken in RULES.items():
            if is_broken(metric):
                yield f"{metric.name} {fault}"
