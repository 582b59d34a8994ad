"""The operators of rules that need only the values of their arguments.

Keeps true: an evaluation stays within its budget of steps [I9]. The caller has paid a step for each
argument. An operator pays for all further work before it does it. No result is NaN.
In and out: values in (`rule_values.py`); a value out. Raises RuleFailed.
Source: jsonlogic.com, and flagd's *Custom Operations*. Where they leave a case open, the result is
that of `@openfeature/flagd-core`.
"""

import math
import operator
import re
from collections.abc import Callable
from functools import partial, reduce
from typing import Any, Final

from mmh3 import mmh3_32_uintdigest
from semver import Version

from kvp2p.core.flags import EXACT_NUMBER_MAX, SHARES_MAX
from kvp2p.http.gateway.flags.rule_values import (
    CHARS_PER_STEP,
    SPACES,
    Budget,
    are_identical,
    number_of,
    text_of,
    utf8_of,
    wrong_type,
)

Test = Callable[[Any, Any], bool]

COMPARISONS: Final[dict[str, Test]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_VERSION_TESTS: Final[dict[str, Test]] = {
    **COMPARISONS,
    "=": operator.eq,
    "^": lambda left, right: left.major == right.major,
    "~": lambda left, right: (left.major, left.minor) == (right.major, right.minor),
}
_SHORT_VERSION: Final = re.compile(r"[0-9]++(?:\.[0-9]++)?")
_VERSION_CHARS_MAX: Final = 256  # flagd-core's limit
_VERSION_STEPS: Final = 8  # to parse a version, besides a step for each character
_COMPARED_CHARS_PER_STEP: Final = 1024  # in the search for a part of a text
_TEXT_OR_NULL: Final = (str, type(None))


def compare(test: Test, left: Any, right: Any, budget: Budget) -> bool:
    """Return the result of one of COMPARISONS. Compare as numbers, unless both values are texts."""
    if type(left) is str and type(right) is str:
        budget.spend(min(len(left), len(right)) // CHARS_PER_STEP)
        return test(left, right)
    are_texts = type(left) in _TEXT_OR_NULL and type(right) in _TEXT_OR_NULL
    if are_texts and test in {operator.eq, operator.ne}:
        return test(left, right)
    left, right = number_of(left, budget), number_of(right, budget)
    if not are_texts and (math.isnan(left) or math.isnan(right)):
        wrong_type()
    return test(left, right)


def _calculate(step: Callable[[float, float], float], values: list[Any], budget: Budget) -> float:
    try:
        result = reduce(step, [number_of(value, budget) for value in values])
    except ZeroDivisionError, ValueError:
        wrong_type()
    return wrong_type() if math.isnan(result) else result


def _subtract(values: list[Any], budget: Budget) -> float:
    if not values:
        wrong_type()
    return _calculate(operator.sub, values if len(values) > 1 else [0.0, *values], budget)


def _divide(values: list[Any], budget: Budget) -> float:
    result = _calculate(operator.truediv, values, budget)
    return wrong_type() if result == math.inf else result


def _extreme(choose: Callable[[list[float]], float], values: list[Any], _: Budget) -> float:
    return choose(values) if set(map(type, values)) == {float} else wrong_type()


def _contains(values: list[Any], budget: Budget) -> bool:
    wanted, within = values
    if type(within) is list:
        budget.spend(len(within))
        return any(are_identical(wanted, item, budget) for item in within)
    if not within and type(within) is not dict:
        return False
    if type(within) is not str:
        wrong_type()
    part = text_of(wanted, budget)
    budget.spend(max(0, len(within) - len(part)) * len(part) // _COMPARED_CHARS_PER_STEP)
    return part in text_of(within, budget)


def _has_affix(test: Test, values: list[Any], budget: Budget) -> bool | None:
    text, affix = values
    if type(text) is not str or type(affix) is not str:
        return None
    return test(text, text_of(affix, budget))


def _concatenate(values: list[Any], budget: Budget) -> str:
    return "".join([text_of(value, budget) for value in values if value is not None])


def loose_number_of(value: Any, budget: Budget) -> float:
    """Return a value as a number, as JavaScript does even for a list or an object."""
    return number_of(text_of(value, budget) if type(value) in {list, dict} else value, budget)


def _index(number: float) -> int:
    return 0 if math.isnan(number) else int(max(-EXACT_NUMBER_MAX, min(number, EXACT_NUMBER_MAX)))


def _substring(values: list[Any], budget: Budget) -> str:
    if type(values[0]) is not str:
        wrong_type()
    rest = text_of(values[0], budget)[_index(loose_number_of(values[1], budget)) :]
    length = loose_number_of(values[2], budget) if len(values) > 2 else math.inf
    if length < 0:  # a number counts from the end
        length = max(0, len(rest) + length) if type(values[2]) is float else 0
    return rest[: _index(length)]


def _merge(values: list[Any], budget: Budget) -> list[Any]:
    merged = []
    for value in values:
        if type(value) is list:
            budget.spend(len(value))
            merged += value
        else:
            merged.append(value)
    return merged


def _version_of(value: Any, budget: Budget) -> Version | None:
    text = text_of(value, budget)
    text = text[1:] if text.startswith(("v", "V")) else text
    if len(text) > _VERSION_CHARS_MAX:
        return None
    budget.spend(_VERSION_STEPS + len(text))
    is_short = _SHORT_VERSION.fullmatch(text) is not None
    text = text.strip(SPACES).removeprefix("v")
    try:
        version = Version.parse(text, optional_minor_and_patch=is_short)
    except ValueError:
        return None
    is_exact = max(version.major, version.minor, version.patch) <= EXACT_NUMBER_MAX
    return version if is_exact and text.isascii() else None


def _compare_versions(values: list[Any], budget: Budget) -> bool | None:
    left, right = _version_of(values[0], budget), _version_of(values[2], budget)
    return None if left is None or right is None else _VERSION_TESTS[values[1]](left, right)


def choose_share(hashed: str, shares: list[Any], budget: Budget) -> Any:
    """Return the variant of the share that a text falls into, or None if a share is invalid."""
    total = 0.0
    ends = []
    for share in shares:
        if type(share) is not list or not 1 <= len(share) <= 2:
            return None
        variant, weight = share if len(share) == 2 else (share[0], 1.0)
        if type(variant) in (list, dict) or type(weight) is not float or not weight.is_integer():
            return None
        if weight > 0:
            total += weight
            ends.append((total, variant))
    if total > SHARES_MAX:
        return None
    point = mmh3_32_uintdigest(utf8_of(hashed, budget)) * int(total) >> 32
    for end, variant in ends:
        if point < end:
            return variant
    return None


OPERATORS: Final[dict[str, Callable[[list[Any], Budget], Any]]] = {
    "!": lambda values, _: not values[0],
    "!!": lambda values, _: bool(values[0]),
    "===": lambda values, budget: are_identical(values[0], values[1], budget),
    "!==": lambda values, budget: not are_identical(values[0], values[1], budget),
    "+": lambda values, budget: _calculate(operator.add, [0.0, *values], budget),
    "*": lambda values, budget: _calculate(operator.mul, [1.0, *values], budget),
    "-": _subtract,
    "/": _divide,
    "%": partial(_calculate, math.fmod),
    "min": partial(_extreme, min),
    "max": partial(_extreme, max),
    "in": _contains,
    "starts_with": partial(_has_affix, str.startswith),
    "ends_with": partial(_has_affix, str.endswith),
    "cat": _concatenate,
    "substr": _substring,
    "merge": _merge,
    "sem_ver": _compare_versions,
}
