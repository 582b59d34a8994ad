"""Compares the counted cost of a flag with its measured time and memory.

A seed makes a hostile rule and a context. Compiling must cost in proportion to the bytes of the
flag, and evaluating in proportion to its steps. The cache must count all memory of a flag.
Times are in *plain steps*, those of a loop that adds numbers. So they hold on a slow machine, too.
"""

import gc
import json
import time
import tracemalloc
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Final, NamedTuple

from kvp2p.core.flags import ARGUMENT_COUNTS, why_not_a_flag
from kvp2p.core.limits import FLAG_BYTES_MAX, FLAG_CONTEXT_BYTES_MAX, FLAG_STEPS_MAX
from kvp2p.http.gateway.flags.evaluation import Flag
from kvp2p.http.gateway.flags.rule_values import RuleFailed, RuleRun, parse_value
from kvp2p.http.gateway.flags.rules import Rule


class Costs(NamedTuple):
    """Measured costs, divided by what was counted."""

    compile_time_per_byte: float
    compile_memory_per_byte: float
    kept_per_counted_byte: float
    time_per_step: float
    memory_per_step: float


COSTS_MAX: Final = Costs(15, 250, 1.1, 10, 200)  # with room for noise, and for other Pythons
_FREE: Final = 200  # added to the bytes and steps of each rule, to allow for its fixed costs
_PIECES: Final = ('"', "\\", "0", "9", "a", "a.", "\\.", " ", "\u3000", "é", "😀")
_ITEMS: Final[tuple[Any, ...]] = (1, 1e300, 1.2345678e-300, None, "", "ab", "7", [], [[1]], ["on"])
_PLAIN_LOOP: Final = Rule({"map": [[1] * 300, {"+": [{"var": ""}, 1]}]})


def _json(document: object) -> bytes:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


class _Generator(Random):
    def value(self) -> Any:
        size = self.choice([1, 30, 240, 1_200, 2_400, 7_900])
        match self.randrange(6):
            case 0:
                return self.choice(_ITEMS)
            case 1 | 2:
                item = self.choice([*_ITEMS, "a" * (size // 3)])
                return [item] * (size // (len(_json(item)) + 1))
            case 3:
                return list(map(self.choice([int, str]), range(size // 7)))
        piece = self.choice(_PIECES)
        middle = piece * (size // (len(_json(piece)) - 2))
        return self.choice(["", "", "1.0.0-", "0x"]) + middle + self.choice(["", "2d", "baa"])

    def leaf(self) -> Any:
        if self.random() < 0.4:
            return self.value()
        return {"var": self.choice(["", "", "x", "x", "x.0", "accumulator"])}

    def operation(self, name: str, inner: Any) -> dict[str, Any]:
        least, most = ARGUMENT_COUNTS[name]
        if least == 1 and self.random() < 0.4:
            room = FLAG_BYTES_MAX // 2 // len(_json(inner))
            return {name: self.choice([inner, [inner] * min(most, room, self.choice([2, 2_000]))])}
        arguments = [self.leaf() for _ in range(self.randint(least, min(most, 3)))]
        arguments[self.randrange(len(arguments))] = self.choice([inner, inner, [inner]])
        if name == "sem_ver":
            arguments[1] = "<"
        if name == "fractional":
            arguments[1:] = [["on", 1]] * self.choice([1, 1_000])
        return {name: arguments}

    def rule(self) -> dict[str, Any]:
        """Return a valid rule. It repeats a few operators, so that their costs multiply."""
        names = self.sample(sorted(ARGUMENT_COUNTS), 2)
        rule = {"if": [self.leaf()]}
        for _ in range(self.choice([1, 1, 2, 4, 20])):
            rule = _if_valid(self.operation(self.choice(names), rule), rule)
        copies = {"merge": [[{"var": "x"}]] * 300}
        loops: list[dict[str, Any]] = [
            {"map": [copies, rule]},
            {"map": [{"var": "x"}, rule]},
            {"reduce": [copies, rule, {"var": "x"}]},
        ]
        # Without `!`, the text of the result would hide the steps that the loop has not paid.
        return _if_valid(self.choice([rule, *({"!": [loop]} for loop in loops)]), rule)


def _flag(rule: object) -> bytes:
    return _json({"state": "ENABLED", "variants": {"on": True}, "targeting": rule})


def _if_valid(rule: dict[str, Any], otherwise: dict[str, Any]) -> dict[str, Any]:
    return otherwise if why_not_a_flag(b"k", _flag({"!": [rule]})) else rule


def _steps(rule: Rule, context: dict[str, Any]) -> int:
    run = RuleRun(context)
    with suppress(RuleFailed):
        rule.variant(run)
    return min(run.steps, FLAG_STEPS_MAX)


def _time_in_steps(work: Callable[[], object], expected: float) -> float:
    """Return the least of up to five measurements. Noise can only add to the time of the work."""
    times: list[float] = []
    while len(times) < 5 and min(times, default=expected) >= expected:
        began_s = time.thread_time()
        work()
        worked_s = time.thread_time()
        steps = _steps(_PLAIN_LOOP, {})
        times.append(steps * (worked_s - began_s) / (time.thread_time() - worked_s))
    return min(times)


def _memory_bytes(work: Callable[[], object]) -> tuple[int, int]:
    """Return the memory that dropping the result frees, and the peak."""
    tracemalloc.start()
    try:
        result = work()
        held, peak = tracemalloc.get_traced_memory()
        del result
        return held - tracemalloc.get_traced_memory()[0], peak
    finally:
        tracemalloc.stop()


def costs_of(rule: dict[str, Any], attribute: object) -> Costs:
    """Measure a rule, with a context that has this attribute as `x`."""
    value = _flag(rule)
    body = _json({"x": attribute, "targetingKey": "a"})
    assert len(body) <= FLAG_CONTEXT_BYTES_MAX
    flag = Flag(b"k", value)
    compiled = Rule(rule)
    context = parse_value(body)
    gc.disable()  # its time depends on the other objects of this process
    try:
        _, evaluation_peak = _memory_bytes(lambda: flag.evaluate(context))
        kept, compile_peak = _memory_bytes(lambda: Flag(b"k", value))
        size, steps = len(value) + _FREE, _steps(compiled, context) + _FREE
        return Costs(
            _time_in_steps(lambda: Flag(b"k", value).memory_bytes(), 4 * size) / size,
            compile_peak / size,
            kept / flag.memory_bytes(),
            _time_in_steps(lambda: flag.evaluate(context), 3 * steps) / steps,
            evaluation_peak / steps,
        )
    finally:
        gc.enable()


def costs_of_seed(seed: int) -> Costs:
    random = _Generator(seed)
    return costs_of(random.rule(), random.value())


def excesses(costs: Costs) -> list[str]:
    """Return a sentence for each cost that is over its limit."""
    return [
        f"{name} is {cost:.1f}; the limit is {limit}"
        for name, cost, limit in zip(Costs._fields, costs, COSTS_MAX, strict=True)
        if cost > limit
    ]


def feed_flags(seconds: float, first: int) -> int:
    """Run seed after seed, and print the greatest costs. Return how many were over their limit."""
    seed = first
    end = time.monotonic() + seconds
    failures = 0
    greatest = dict.fromkeys(Costs._fields, (0.0, first))
    while time.monotonic() < end:
        costs = costs_of_seed(seed)
        for excess in excesses(costs):
            failures += 1
            print(f"seed {seed}: {excess}", flush=True)
        for name, cost in costs._asdict().items():
            greatest[name] = max(greatest[name], (cost, seed))
        seed += 1
    print(f"flags: {seed - first} seeds, {first} to {seed - 1}; {failures} failures")
    for name, (cost, found_by) in greatest.items():
        print(f"  {name}: at most {cost:.2f} (seed {found_by})")
    return failures
