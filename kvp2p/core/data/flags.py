"""Feature flags: the values of a namespace of flags.

Decides: which values are valid flags, and how much work their rules may cause.
Keeps true: [I9] the work of a valid rule grows at most linearly with the size of the context.
In and out: a value in; a `Definition` out. The leader checks each write with this module, and
gateways evaluate the rules (`server/gateway/flags/`).
Source: flagd's schemas `flags.json` and `targeting.json`, version 0. There is no `$ref`, and the
step of `reduce` must compute a number.
"""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple

import msgspec

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import FLAG_BYTES_MAX, FLAG_LEVELS_MAX, FLAG_WEIGHT_MAX, FLAG_WORK_BYTES_MAX

_MANY: Final = FLAG_BYTES_MAX
# The least and the greatest number of arguments of each operator.
_ARGUMENTS: Final = {
    name: counts
    for names, counts in (
        ("! !!", (1, 1)),
        ("var", (1, 2)),
        ("if and or + - * min max cat merge missing fractional", (1, _MANY)),
        ("== != === !== > >= / % in starts_with ends_with missing_some", (2, 2)),
        ("map filter all some none", (2, 2)),
        ("< <= substr", (2, 3)),
        ("reduce sem_ver", (3, 3)),
    )
    for name in names.split()
}
_LOOPS: Final = frozenset({"map", "filter", "all", "some", "none", "reduce"})
_ARITHMETIC: Final = ("+", "-", "*", "/", "%", "min", "max")
_VERSION_TESTS: Final = ("=", "!=", "<", "<=", ">", ">=", "^", "~")
# One of these fields is enough. So a misspelt definition is refused, and never served as a value.
_OF_DEFINITION: Final = frozenset({"variants", "defaultVariant", "targeting"})
_NESTED: Final = frozenset({list, dict})
_WEIGHTS_MAX: Final = 2**31 - 1  # flagd's limit
_SCALAR_BYTES: Final = 8
_TOO_LARGE: Final = f"a flag may have at most {FLAG_BYTES_MAX} bytes, and cannot be in the bucket"


class Definition(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    """A flag in flagd's format. A plain value is one with the only variant `default`."""

    state: Literal["ENABLED", "DISABLED"]
    variants: dict[str, bool | int | float | str | list[Any] | dict[str, Any]]
    default_variant: str | None = None
    targeting: dict[str, Any] = {}
    metadata: dict[str, bool | int | float | str] = {}
    description: str = ""


class Work(NamedTuple):
    """About how many bytes a rule may touch: `fixed`, and `per_byte` for each byte of its data.

    The budget of the evaluator counts steps, but not the size of their values. Without this bound,
    a rule could build a list of gigabytes in a hundred steps.
    """

    fixed: int = 0
    per_byte: int = 0


def parse_flag(value: bytes) -> tuple[Definition, Work]:
    """Return a flag, and the work of its rule. Raises RequestError `bad_flag` with the place."""
    if len(value) > FLAG_BYTES_MAX:
        raise RequestError("bad_flag", _TOO_LARGE)
    try:
        document = parse_shallow_json(value)
    except ValueError as error:
        message = f'{error}; a flag is JSON, such as true, 5 or "blue" with the quotes'
        raise RequestError("bad_flag", message) from error
    if document is None:
        raise _invalid("$", "a flag cannot be null; delete its key instead")
    if type(document) is not dict or _OF_DEFINITION.isdisjoint(document):
        return Definition("ENABLED", {"default": document}, "default"), Work()
    try:
        flag = msgspec.convert(document, Definition)
    except msgspec.ValidationError as error:
        what, _, place = str(error).partition(" - at ")
        raise _invalid(place.strip("`") or "$", what) from error
    if not flag.variants:
        raise _invalid("$.variants", "a flag needs at least one variant")
    _require_variants(flag, flag.default_variant or None, "$.defaultVariant")
    if not flag.targeting:
        return flag, Work()
    if (weight := weight_of(flag.targeting)) > FLAG_WEIGHT_MAX:
        counted = f"its values times their levels are {weight}; the limit is {FLAG_WEIGHT_MAX}"
        raise _invalid("$.targeting", f"{counted}. Use shorter lists, or nest them less")
    work = _work_of(flag.targeting, "$.targeting")
    _require_variants(flag, flag.targeting, "$.targeting")
    return flag, work


def weight_of(rule: Any, level: int = 1) -> int:
    """Return the cost of compiling a rule. The compiler copies a constant for each level."""
    weight = 0
    for one in rule.values() if type(rule) is dict else rule:
        weight += level * (1 + len(one) // 64) if type(one) is str else level
        if type(one) in _NESTED:
            weight += weight_of(one, level + 1)
    return weight


def checked_bytes(value: bytes) -> int:
    """Return the cost of `parse_flag`. A list or an object takes as long as 16 other bytes."""
    return len(value) + 16 * (value.count(b"[") + value.count(b"{"))


def why_not_a_flag(key: bytes, value: bytes | None) -> str:
    """Return why a flag is invalid, or "". Pass None for a value in chunks or in the bucket."""
    why = _TOO_LARGE
    try:
        if value is not None:
            parse_flag(value)
            return ""
    except RequestError as error:
        why = error.message
    return f"the flag {key[:80].decode(errors='replace')!r} is invalid: {why}"


def _float_of(text: str) -> float:
    # The evaluator writes all 300 digits of 1e300. That takes 11 µs, far more than `Work` counts.
    if abs(number := float(text)) > 1e18:
        raise ValueError(f"the number {text[:40]} is beyond 1e18")
    return number


_DECODER: Final = msgspec.json.Decoder(float_hook=_float_of)


def parse_shallow_json(text: bytes) -> Any:
    """Return JSON of up to FLAG_LEVELS_MAX levels. Raises ValueError."""
    try:
        document = _DECODER.decode(text)
    except RecursionError:
        pass
    else:
        if text.count(b"[") + text.count(b"{") <= FLAG_LEVELS_MAX:
            return document
        level: list[Any] = [[document]]
        for _ in range(FLAG_LEVELS_MAX + 1):
            level = [
                inner.values() if type(inner) is dict else inner
                for outer in level
                for inner in outer
                if type(inner) in _NESTED
            ]
        if not level:
            return document
    raise ValueError(f"JSON has more than {FLAG_LEVELS_MAX} levels")


def _invalid(place: str, what: str) -> RequestError:
    return RequestError("bad_flag", f"at {place[:300]}: {what[:200]}")


def _work_of(rule: Any, place: str) -> Work:
    """Check an operation, a list or a constant, and return its work."""
    if type(rule) is dict:
        return _work_of_operation(rule, place)
    fixed, per_byte = _SCALAR_BYTES if type(rule) is list else 0, 0
    for index, one in enumerate(rule if type(rule) is list else [rule]):
        if type(one) in _NESTED:
            inner = _work_of(one, f"{place}[{index}]")
            fixed, per_byte = fixed + inner.fixed, per_byte + inner.per_byte
        elif type(one) is int and not -(2**63) <= one < 2**63:
            raise _invalid(place, "a whole number in a rule must fit into 64 bits; use a string")
        else:
            fixed += len(one) + 3 if type(one) is str else _SCALAR_BYTES
    return Work(fixed, per_byte)


def _work_of_operation(rule: dict[str, Any], place: str) -> Work:
    if len(rule) != 1:
        raise _invalid(place, f"an operation has exactly one operator, not {len(rule)}")
    ((name, given),) = rule.items()
    if name not in _ARGUMENTS:
        raise _invalid(place, f"unknown operator {name[:40]!r}; docs/flags.md lists the operators")
    place, arguments = f"{place}.{name}", given if type(given) is list else [given]
    if name in {"if", "and", "or", "fractional"} and arguments is not given:
        raise _invalid(place, "the arguments must be a list")
    _check_arguments(name, arguments, place)
    if name in _LOOPS:
        # The step sees only its item, and an item takes at least two bytes.
        items = _work_of([arguments[0], None, *arguments[2:]], place)
        step = _work_of(arguments[1], f"{place}[1]")
        factor = 1 + step.fixed // 2 + step.per_byte
        fixed, per_byte = items.fixed * factor, items.per_byte * factor
    elif name == "in" and type(found := arguments[1]) is list and not _NESTED & {*map(type, found)}:
        _work_of(found, place)  # checks its numbers
        fixed, per_byte = _work_of(arguments[:1], place)  # the budget counts each item of the list
    else:
        fixed, per_byte = _work_of(given, place)
    per_byte += name in {"var", "fractional"}
    if fixed + per_byte > FLAG_WORK_BYTES_MAX:
        raise _invalid(place, f"the rule may touch over {FLAG_WORK_BYTES_MAX} bytes; loop less")
    return Work(fixed, per_byte)


def _check_arguments(name: str, arguments: list[Any], place: str) -> None:
    least, most = _ARGUMENTS[name]
    if not least <= len(arguments) <= most:
        limit = f"at least {least}" if len(arguments) < least else f"at most {most}"
        raise _invalid(place, f"it has {len(arguments)} arguments, but takes {limit}")
    first = arguments[0]
    if name == "var" and (type(first) not in {str, int} or ".." in str(first)):
        raise _invalid(place, 'the name must be a constant, such as "user.country"')
    if name == "sem_ver" and arguments[1] not in _VERSION_TESTS:
        raise _invalid(f"{place}[1]", f"it must be one of {' '.join(_VERSION_TESTS)}")
    if name == "reduce" and not (type(step := arguments[1]) is dict and step.keys() & _ARITHMETIC):
        raise _invalid(f"{place}[1]", f"its operator must be one of {' '.join(_ARITHMETIC)}")
    total = 0
    for index, share in enumerate(arguments if name == "fractional" else ()):
        match share:
            case [_, int(weight)] if type(weight) is int and 0 <= weight <= _WEIGHTS_MAX - total:
                total += weight
            case [_] | [_, dict()]:
                pass
            case str() | dict() if index == 0:
                pass
            case _:
                raise _invalid(
                    f"{place}[{index}]",
                    'a share is a variant and a whole number, such as ["on", 10]; '
                    f"the numbers may add up to {_WEIGHTS_MAX}",
                )


def _require_variants(flag: Definition, rule: Any, place: str) -> None:
    """Raise RequestError if a valid rule has a constant result that names no variant."""
    match rule:
        case {"if": arguments}:
            for index, one in enumerate(arguments):
                if index % 2 or index == len(arguments) - 1:
                    _require_variants(flag, one, f"{place}.if[{index}]")
        case {"fractional": arguments}:
            for index, one in enumerate(arguments):
                if type(one) is list:
                    _require_variants(flag, one[0], f"{place}.fractional[{index}][0]")
        case str() if rule not in flag.variants:
            known = ", ".join(map(repr, flag.variants))
            raise _invalid(place, f"unknown variant {rule[:40]!r}; the variants are {known}")
