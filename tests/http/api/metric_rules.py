"""Checks metrics as `promtool check metrics` does, because some machines have no promtool.

Source: Prometheus, "Metric and label naming", and the package `promlint` of its Go client.
"""

from __future__ import annotations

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
    "has no help text": lambda one: not one.text,
    "ends in _total, or is a counter, but not both": lambda one: (
        one.name.endswith("_total") != (one.kind == "counter")
    ),
    "has a name or label that is reserved for histograms": lambda one: (
        one.kind != "histogram"
        and (one.name.endswith(("_bucket", "_count", "_sum")) or "le" in one.labels)
    ),
    "has its type in its name": lambda one: one.kind in one.words,
    "has a colon in its name": lambda one: ":" in one.name,
    "uses camelCase": lambda one: any(
        re.search("[a-z][A-Z]", name) for name in (one.name, *one.labels)
    ),
    "abbreviates a unit": lambda one: bool(one.words & _SHORT_UNITS),
    "has another unit than seconds or bytes": lambda one: any(
        map(_OTHER_UNIT.fullmatch, one.words)
    ),
    "has a sample twice": lambda one: (
        max(Counter(sample.rpartition(" ")[0] for sample in one.samples).values(), default=0) > 1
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
    for one in described_metrics(text):
        for fault, is_broken in RULES.items():
            if is_broken(one):
                yield f"{one.name} {fault}"
