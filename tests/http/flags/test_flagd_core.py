"""Random flags and contexts get the same answers as from `@openfeature/flagd-core`.

The rules have all operators. An attribute may be missing, null or of another type. The
differences that docs/reference/flags.md names are left out.
"""

import json
import os
import subprocess
from collections import Counter
from itertools import product, starmap
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kvp2p.core.flags import ARGUMENT_COUNTS
from kvp2p.http.gateway.flags.evaluation import Flag
from kvp2p.http.gateway.flags.rule_values import RuleFailed, RuleRun, parse_value, value_of
from kvp2p.http.gateway.flags.rules import Rule
from scripts.programs.third_party.installing import OPENFEATURE_NPM, installed

pytestmark = pytest.mark.long

WORDS = ["", "a", "de", "free", "pro", "ann@example.com", "@example.com", "ann", "Köln", "7"]
VERSIONS = [
    "1.0.0",
    "1.2.3",
    "1.2.10",
    "v1.2.3",
    "V2.0.0",
    "1.2",
    "2",
    "1.2.3-rc.1",
    "1.2.3-rc.10",
    "1.2.3+b7",
    "0.0.1",
    "x",
]
NUMBERS = [0, 1, 2, 7, -3, 18, 100, 2.5, -0.25]
NAMES = ["on", "off", "true", "false", "1"]


class Generator(Random):
    def var(self, *names: str, default: object) -> Any:
        name = self.choice(names)
        return {"var": self.choice([name, [name], [name, default]])}

    def text(self, depth: int) -> Any:
        match self.randrange(6 if depth else 4):
            case 0 | 1:
                return self.choice(WORDS)
            case 2 | 3:
                return self.var("email", "user.plan", "groups.0", "$flagd.flagKey", default="de")
            case 4:
                return {"cat": [self.text(depth - 1), self.text(depth - 1)]}
        bounds = [self.randint(-3, 3) for _ in range(self.randint(1, 2))]
        return {"substr": [{"cat": [self.text(depth - 1), ""]}, *bounds]}

    def number(self, depth: int) -> Any:
        match self.randrange(7 if depth else 4):
            case 0 | 1:
                return self.choice(NUMBERS)
            case 2 | 3:
                return self.var("age", "user.visits", default=5)
            case 4:
                step = {"+": [{"var": "current"}, {"var": "accumulator"}]}
                return {"reduce": [self.numbers(depth - 1), step, 0]}
        operator = self.choice(["+", "-", "*", "/", "%", "min", "max"])
        return {operator: [self.number(depth - 1), self.number(depth - 1)]}

    def numbers(self, depth: int) -> Any:
        match self.randrange(5 if depth else 2):
            case 0:
                return self.sample(NUMBERS, self.randrange(4))
            case 1:
                return {"var": "orders"}
            case 2:
                return {"merge": [{"var": ["orders", 3]}, self.sample(NUMBERS, 2)]}
            case 3:
                return {"map": [self.numbers(0), {"*": [{"var": ""}, 2]}]}
        return {"filter": [self.numbers(0), {">": [{"var": ""}, 1]}]}

    def condition(self, depth: int) -> Any:
        comparison = self.choice(["==", "!=", "===", "!==", "<", "<=", ">", ">="])
        match self.randrange(12 if depth else 9):
            case 0:
                return {comparison: [self.text(depth), self.text(depth)]}
            case 1:
                return {comparison: [self.number(depth), self.number(depth)]}
            case 2:
                return {self.choice(["<", "<="]): [1, self.number(depth), 18]}
            case 3:
                within = [self.sample(WORDS, 3), {"var": "groups"}, self.text(0)]
                return {"in": [self.text(depth), self.choice(within)]}
            case 4:
                return {self.choice(["starts_with", "ends_with"]): [self.text(depth), self.text(0)]}
            case 5:
                test = self.choice(["=", "!=", "<", "<=", ">", ">=", "^", "~"])
                return {"sem_ver": [{"var": "version"}, test, self.choice(VERSIONS)]}
            case 6:
                step = {comparison: [{"var": ""}, self.choice(NUMBERS)]}
                return {self.choice(["all", "some", "none"]): [self.numbers(depth), step]}
            case 7:
                names = self.sample(["email", "age", "user.plan", "other"], 2)
                return {"!": [self.choice([{"missing": names}, {"missing_some": [1, names]}])]}
            case 8:
                return self.choice([{"var": "beta"}, {">": [{"var": "$flagd.timestamp"}, 1e9]}])
            case 9:
                return {self.choice(["!", "!!"]): [self.condition(depth - 1)]}
        parts = [self.condition(depth - 1) for _ in range(self.randint(1, 3))]
        return {self.choice(["and", "or"]): parts}

    def rule(self, depth: int) -> Any:
        def result() -> Any:
            is_rule = depth and self.random() < 0.4
            return self.rule(depth - 1) if is_rule else self.choice([*NAMES, None, True, 1])

        match self.randrange(4):
            case 0:
                return self.condition(depth)
            case 1:
                seeded = {"cat": ["seed", {"var": "targetingKey"}]}
                by: Any = self.choice([[], [], [seeded], [{"var": "company"}]])
                weights: Any = [[], [0], [1], [10], [50], [90], [10**6], [{"+": [20, -30]}]]
                shares = [[result(), *self.choice(weights)] for _ in range(self.randint(1, 4))]
                return {"fractional": [*by, *shares]}
        pairs = [(self.condition(depth), result()) for _ in range(self.randint(1, 2))]
        return {"if": [part for pair in pairs for part in pair] + [result()] * self.randrange(2)}

    def flag(self) -> dict[str, Any]:
        values: Any = self.choice([[True, False], WORDS, NUMBERS, [{}, {"a": [1, None]}]])
        return {
            "state": "DISABLED" if self.random() < 0.02 else "ENABLED",
            "variants": {name: self.choice(values) for name in NAMES},
            "defaultVariant": self.choice([*NAMES, None]),
            "targeting": self.rule(self.randrange(3)) if self.random() < 0.97 else {},
            "metadata": self.choice([{}, {"team": "shop", "number": 3}]),
        }

    def context(self) -> dict[str, Any]:
        whole = {
            "targetingKey": f"user-{self.getrandbits(self.randint(1, 80))}",
            "company": self.choice([f"company-{self.randrange(1000)}"] * 6 + ["", 5]),
            "email": self.choice([*WORDS, None]),
            "age": self.choice([*NUMBERS, None, "18"]),
            "beta": self.choice([True, False, None, 0, "yes"]),
            "version": self.choice([*VERSIONS, 1, 1.2]),
            "user": {"plan": self.choice(WORDS), "visits": self.choice(NUMBERS)},
            "groups": self.sample(WORDS, self.randrange(4)),
            "orders": self.sample(NUMBERS, self.randrange(4)),
        }
        return {name: value for name, value in whole.items() if self.random() < 0.9}


def essence(answer: dict[str, Any]) -> tuple[object, ...]:
    if "errorCode" in answer:
        return (answer["errorCode"],)
    metadata = answer.get("metadata", answer.get("flagMetadata"))
    return answer["reason"], answer.get("variant", ""), answer.get("value"), metadata


def ask_flagd(script: str, question: object) -> Any:
    done = subprocess.run(
        ["node", Path(__file__).with_name(script)],
        input=json.dumps(question).encode(),
        env={**os.environ, "NODE_PATH": str(installed(OPENFEATURE_NPM) / "node_modules")},
        stdout=subprocess.PIPE,
        check=True,
    )
    return json.loads(done.stdout)


def our_answer(key: str, flag: object, context: object) -> tuple[object, ...]:
    compiled = Flag(key.encode(), json.dumps(flag).encode())
    return essence(json.loads(compiled.evaluate(parse_value(json.dumps(context).encode()))[1]))


@pytest.mark.exhaustive
def test_ten_thousand_random_flags_get_the_answers_of_flagd_core() -> None:
    random = Generator(34)
    cases = [(f"flag-{number}", random.flag(), random.context()) for number in range(10_000)]
    theirs = map(essence, ask_flagd("flagd_core.cjs", cases))
    answers = list(zip(starmap(our_answer, cases), theirs, strict=True))
    different = [
        (*pair, case) for pair, case in zip(answers, cases, strict=True) if pair[0] != pair[1]
    ]
    assert not different, (
        len(different),
        min(different, key=lambda difference: len(str(difference))),
    )
    reasons, text = Counter(ours[0] for ours, _ in answers), json.dumps(cases)
    assert reasons.keys() == {"TARGETING_MATCH", "DEFAULT", "STATIC", "DISABLED", "GENERAL"}
    assert reasons["TARGETING_MATCH"] > 6_000
    assert all(f'{{"{operator}": ' in text for operator in ARGUMENT_COUNTS)


X, Y, ITEM = {"var": "x"}, {"var": "y"}, {"var": ""}
ODD_VALUES: list[Any] = [
    *(None, True, False, 0, 1, -1, 2, -1.5, 1e21, 1e-7, 1e-5, 1e308, 2**53 + 1, 10**20),
    *("", " ", "0", "1", "-1", " 1\n", "1.", "1e3", "0x10", "1_0", "Infinity", "nan", "\u0661"),
    *("a", "y", "true", "null", "1d", "24h", "2026-01-01T01:00:00+01:00", "2026-01-01T00:00:00Z"),
    *("a😀", "\ud83d", "\ude00", "a\uffff", "1.0.0", " v1.0.0", "01.0", "1.0.0-a.1", "1.0-a"),
    *([], [0], ["a"], [1, 2], [None, [], [True, "1"]], {}, {"a": 1, "a.b": 2, "0": None}),
]
PAIRED = "== != === !== < <= > >= + - * / % min max in cat merge and or starts_with ends_with"
ODD_RULES: list[Any] = [
    *({name: [X, Y]} for name in [*PAIRED.split(), "substr", "missing"]),
    *({name: X} for name in ("!", "!!", "+", "*", "max", "merge", "missing")),
    *({name: [X, ITEM]} for name in ("map", "filter", "all", "some", "none")),
    *({"var": [f"x.{name}", Y]} for name in ("length", "0", "1", "01", "-1", "a", "a\\.b", "")),
    *({"sem_ver": [X, test, Y]} for test in ("=", "<", "~")),
    *({"in": [X, listed]} for listed in ([0, 1], ["1", "24h", "a😀"], [True, None, "a"])),
    {">": [{"var": "x.length"}, 0]},
    {"<": [X, Y, 2]},
    {"if": [X, "a", Y, "b"]},
    {"substr": ["ab😀c", X, Y]},
    {"missing_some": [X, ["y", "z"]]},
    {"missing_some": [1, {"merge": X}]},
    {"cat": {"merge": X}},
    {"+": [{"-": X}, 0]},
    {"reduce": [X, {"cat": [{"var": "current"}, {"var": "accumulator"}]}, "z"]},
    {"fractional": ["ann", [X, Y], ["b", 1]]},
]


def our_result(rule: Rule, context: Any) -> str | bool | None:
    try:
        return rule.variant(RuleRun(context))
    except RuleFailed:
        return False


def test_each_operator_has_the_result_of_flagd_core_for_all_pairs_of_odd_values() -> None:
    """Where flagd-core's interpreter and its generated code disagree, either result is right."""
    contexts = [{"x": x, "y": y} for x, y in product(ODD_VALUES, repeat=2)]
    expected = value_of(ask_flagd("flagd_results.cjs", [ODD_RULES, contexts]))
    parsed, different = parse_value(json.dumps(contexts).encode()), {}
    for rule, results in zip(ODD_RULES, expected, strict=True):
        compiled = Rule(rule)
        for context, theirs in zip(parsed, results, strict=True):
            if (ours := our_result(compiled, context)) not in theirs:
                different[str(rule)] = (context, ours, theirs)
    assert not different, ascii(different)
