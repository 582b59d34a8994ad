"""Compiles and runs the rule of a flag: conditions, loops, and reads of the context.

Keeps true:
* Compiling evaluates nothing. Its time and memory grow linearly with the size of the rule [I9].
* Outside of loops, each part of a rule runs at most once [I9]. So a rule pays a step for each of
  its parts when it starts, and a loop pays for the parts of its body before each item.
In and out: a rule that `core/flags.py` has checked in; a `Rule` out. Raises RuleFailed.
Source: as for `operators.py`.

A compiled *part* is a constant value, or a tuple of a function and its operands. No value is a
tuple. The function gets the whole tuple, the *data* that `var` reads, and the `RuleRun`.
"""

import re
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from kvp2p.http.gateway.flags.operators import (
    COMPARISONS,
    OPERATORS,
    choose_share,
    compare,
    loose_number_of,
)
from kvp2p.http.gateway.flags.rule_values import Budget, RuleRun, text_of, value_of, wrong_type

Part = Any

_ABSENT: Final = object()
_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")
_NAME_AND_DOT: Final = re.compile(r"((?:\\[.\\]|[^.])*+)(\.?)")
_ESCAPE: Final = re.compile(r"\\([./\\])")


class Rule:
    """A compiled rule."""

    __slots__ = ("_root", "_steps")

    def __init__(self, targeting: dict[str, Any]) -> None:
        self._steps = 0
        self._root = self._compile(value_of(targeting))

    def variant(self, run: RuleRun) -> str | None:
        """Return the result of the rule as a text, or None for null."""
        run.spend(self._steps)
        result = self._root[0](self._root, run.context, run)
        return None if result is None else text_of(result, run)

    def memory_bytes(self) -> int:
        total = 0
        waiting = [self._root]
        while waiting:
            if not callable(part := waiting.pop()):
                total += sys.getsizeof(part)
            if isinstance(part, (tuple, list, frozenset)):
                waiting += part
        return total

    def _compile(self, rule: Any) -> Part:
        self._steps += 1
        if type(rule) is dict:
            ((name, given),) = rule.items()
            return self._compile_operation(name, given)
        if type(rule) is not list:
            return rule
        steps = self._steps
        items = list(map(self._compile, rule))
        if tuple in map(type, items):
            return _list, items
        self._steps = steps  # a constant list is one part
        return items

    def _compile_operation(self, name: str, given: Any) -> Part:
        if name in _LOOPS:
            items, *start = map(self._compile, [given[0], *given[2:]])
            steps = self._steps
            body = self._compile(given[1])
            body_steps, self._steps = self._steps - steps, steps + 1
            return _LOOPS[name], items, body, body_steps, *start
        arguments = list(map(self._compile, given if type(given) is list else [given]))
        if name in _CONDITIONS:
            return _CONDITIONS[name], arguments
        if name in COMPARISONS:
            return _comparison, COMPARISONS[name], arguments[0], arguments[1:]
        if name == "var":
            path = _path_of(text_of(arguments[0], Budget()))
            self._steps += len(path)
            return _variable, path, arguments[1] if len(arguments) > 1 else None
        if name == "in" and type(listed := arguments[1]) is list:
            kinds = set(map(type, listed))
            if kinds in ({str}, {float}):
                return _is_listed, arguments[0], kinds.pop(), frozenset(listed)
        values: Part = (_list, arguments) if tuple in map(type, arguments) else arguments
        if type(given) is dict and name not in {"!", "!!"}:
            values = _spread, arguments[0]
        return (_READERS[name], values) if name in _READERS else (_apply, OPERATORS[name], values)


def _value(part: Part, data: Any, run: RuleRun) -> Any:
    return part[0](part, data, run) if type(part) is tuple else part


def _list(part: Part, data: Any, run: RuleRun) -> list[Any]:
    return [item[0](item, data, run) if type(item) is tuple else item for item in part[1]]


def _spread(part: Part, data: Any, run: RuleRun) -> list[Any]:
    """Return the arguments of an operation such as `{"max": {"var": "orders"}}`."""
    value = _value(part[1], data, run)
    values = value if type(value) is list else [value]
    run.spend(len(values))
    return values


def _apply(part: Part, data: Any, run: RuleRun) -> Any:
    _, operator, values = part
    return operator(_value(values, data, run), run)


def _is_listed(part: Part, data: Any, run: RuleRun) -> bool:
    _, wanted, kind, listed = part
    value = _value(wanted, data, run)
    return type(value) is kind and (text_of(value, run) if kind is str else value) in listed


# --- conditions, which evaluate only the arguments that they need


def _if(part: Part, data: Any, run: RuleRun) -> Any:
    _, arguments = part
    for index in range(1, len(arguments), 2):
        if _value(arguments[index - 1], data, run):
            return _value(arguments[index], data, run)
    return _value(arguments[-1], data, run) if len(arguments) % 2 else None


def _and(part: Part, data: Any, run: RuleRun) -> Any:
    value = None
    for argument in part[1]:
        if not (value := _value(argument, data, run)):
            break
    return value


def _or(part: Part, data: Any, run: RuleRun) -> Any:
    value = None
    for argument in part[1]:
        if value := _value(argument, data, run):
            break
    return value


def _comparison(part: Part, data: Any, run: RuleRun) -> bool:
    _, test, first, others = part
    left = _value(first, data, run)
    for other in others:
        right = _value(other, data, run)
        if not compare(test, left, right, run):
            return False
        left = right
    return True


# --- reads of the context


def _path_of(name: str) -> list[str]:
    """Split a name at its dots. A backslash escapes a dot, a slash or a backslash."""
    if "\\" not in name:
        return name.split(".") if name.strip(".") else [""] * len(name)
    path = []
    for field, dot in _NAME_AND_DOT.findall(name):
        path.append("".join(_ESCAPE.split(field)))
        if not dot:
            break
    return path


def _find(path: list[str], data: Any) -> Any:
    for field in path:
        if type(data) is dict:
            data = data.get(field, _ABSENT)
        elif type(data) is not list and type(data) is not str:
            return _ABSENT
        elif field == "length":
            data = float(len(data))
        elif _INDEX.fullmatch(field) and int(field) < len(data):
            data = data[int(field)]
        else:
            return _ABSENT
    return data


def _variable(part: Part, data: Any, run: RuleRun) -> Any:
    _, path, default = part
    value = _find(path, data)
    return _value(default, data, run) if value is _ABSENT else value


def _absent_names(names: list[Any], data: Any, run: RuleRun) -> list[Any]:
    absent = []
    for name in names:
        text = text_of(name, run)
        run.spend(1 + len(text))
        if _find(_path_of(text), data) is _ABSENT:
            absent.append(name)
    return absent


def _missing(part: Part, data: Any, run: RuleRun) -> list[Any]:
    return _absent_names(_value(part[1], data, run), data, run)


def _missing_some(part: Part, data: Any, run: RuleRun) -> list[Any]:
    needed, names = _value(part[1], data, run)
    absent = _absent_names(names, data, run) if type(names) is list else wrong_type()
    return [] if len(names) - len(absent) >= loose_number_of(needed, run) else absent


def _fractional(part: Part, data: Any, run: RuleRun) -> Any:
    values = _value(part[1], data, run)
    if type(values[0]) is str:
        return choose_share(values[0], values[1:], run)
    if not (user := run.context.get("targetingKey")):
        return None
    return choose_share(run.context["$flagd"]["flagKey"] + text_of(user, run), values, run)


# --- loops, whose body has one item as its data


def _list_of(value: Any) -> list[Any]:
    if type(value) is list:
        return value
    return wrong_type() if value or type(value) is dict else []


def _results(part: Part, items: Any, run: RuleRun) -> Iterator[Any]:
    """Yield the result of the body for each item of a list, or each character of a text."""
    _, _, body, body_steps = part
    for item in items if type(items) in (list, str) else ():
        run.spend(body_steps)
        yield _value(body, item, run)


def _map(part: Part, data: Any, run: RuleRun) -> list[Any]:
    return list(_results(part, _list_of(_value(part[1], data, run)), run))


def _filter(part: Part, data: Any, run: RuleRun) -> list[Any]:
    items = _list_of(_value(part[1], data, run))
    return [
        item for item, is_kept in zip(items, _results(part, items, run), strict=True) if is_kept
    ]


def _some(part: Part, data: Any, run: RuleRun) -> bool:
    return any(_results(part, _value(part[1], data, run), run))


def _none(part: Part, data: Any, run: RuleRun) -> bool:
    return not _some(part, data, run)


def _all(part: Part, data: Any, run: RuleRun) -> bool:
    items = _value(part[1], data, run)
    return bool(items or type(items) is dict) and all(_results(part, items, run))


def _reduce(part: Part, data: Any, run: RuleRun) -> Any:
    _, items, body, body_steps, start = part
    result = _value(start, data, run)
    for item in _list_of(_value(items, data, run)):
        run.spend(body_steps)
        result = _value(body, {"accumulator": result, "current": item}, run)
    return result


_Functions = dict[str, Callable[[Part, Any, RuleRun], Any]]
_CONDITIONS: Final[_Functions] = {"if": _if, "and": _and, "or": _or}
_READERS: Final[_Functions] = {
    "missing": _missing,
    "missing_some": _missing_some,
    "fractional": _fractional,
}
_LOOPS: Final[_Functions] = {
    "map": _map,
    "filter": _filter,
    "some": _some,
    "none": _none,
    "all": _all,
    "reduce": _reduce,
}
