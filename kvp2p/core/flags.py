"""Feature flags: checks and parses the values of a namespace of flags.

A flag is a plain value, or a `Definition` with a rule, in the format of flagd. The leader checks
each write with this module, and gateways evaluate the rules (`http/gateway/flags/`). A definition
is never served as a plain value, which would reveal its rule to everyone.

Source: flagd's schemas `flags.json` and `targeting.json`, version 0. There is no `$ref`.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, Literal

import msgspec
from msgspec import field

from kvp2p.core.errors import RequestError
from kvp2p.core.formats import MapStruct
from kvp2p.core.limits import FLAG_BYTES_MAX, FLAG_LEVELS_MAX

_MANY: Final = FLAG_BYTES_MAX
# The least and the greatest number of arguments of each operator.
ARGUMENT_COUNTS: Final = {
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
_VERSION_TESTS: Final = ("=", "!=", "<", "<=", ">", ">=", "^", "~")
# Any of these fields marks a definition. So a misspelt definition is refused, and never served as a
# value.
_OF_DEFINITION: Final = frozenset({"variants", "defaultVariant", "targeting"})
_NESTED: Final = frozenset({list, dict})
_TYPE_NAMES: Final = {bool: "boolean", int: "number", float: "number", str: "string"}
SHARES_MAX: Final = 2**31 - 1  # the sum of the weights in `fractional`; flagd's limit
EXACT_NUMBER_MAX: Final = 2**53 - 1  # rules compute with floats, so a greater id equals others
_USE_IMPORT: Final = "store a file of flagd with `kvp2p import --format flagd`"
_TOO_LARGE: Final = (
    f"a flag may have at most {FLAG_BYTES_MAX} bytes, and cannot be in the bucket; {_USE_IMPORT}"
)
_Scalar = bool | int | float | str


class Definition(MapStruct, frozen=True, forbid_unknown_fields=True):
    """A flag in flagd's format. A plain value is one with the only variant `default`."""

    state: Literal["ENABLED", "DISABLED"] = field(name="state")
    variants: dict[str, _Scalar | list[Any] | dict[str, Any]] = field(name="variants")
    default_variant: str | None = field(name="defaultVariant", default=None)
    targeting: dict[str, Any] = field(name="targeting", default_factory=dict)
    metadata: dict[str, _Scalar] = field(name="metadata", default_factory=dict)
    description: str = field(name="description", default="")


def parse_flag(value: bytes) -> Definition:
    """Return a flag. Raises RequestError `bad_flag` with the place."""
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
        if any(_has_rules(inner) for level in _levels(document) for inner in level):
            raise _invalid("$", f"it contains definitions, but a key is one flag; {_USE_IMPORT}")
        return Definition("ENABLED", {"default": document}, "default")
    try:
        flag = msgspec.convert(document, Definition)
    except msgspec.ValidationError as error:
        what, _, place = str(error).partition(" - at ")
        raise _invalid(place.strip("`") or "$", what) from error
    if not flag.variants:
        raise _invalid("$.variants", "a flag needs at least one variant")
    types = {_TYPE_NAMES.get(type(variant), "object") for variant in flag.variants.values()}
    if len(types) > 1:
        raise _invalid("$.variants", f"all must have one type, not {' and '.join(sorted(types))}")
    _require_variants(flag, flag.default_variant or None, "$.defaultVariant")
    if flag.targeting:
        _check_operation(flag.targeting, "$.targeting")
        _require_variants(flag, flag.targeting, "$.targeting")
    return flag


def _has_rules(document: Any) -> bool:
    """Return whether a part of a plain value is a definition, or has flagd's shared rules."""
    match document:
        case {"$evaluators": _} | {"variants": dict(), "state": "ENABLED" | "DISABLED"}:
            return True
    return type(document) is dict and len(document.keys() & _OF_DEFINITION) > 1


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


def parse_shallow_json(text: bytes, decode: Callable[[bytes], Any] = msgspec.json.decode) -> Any:
    """Return JSON of up to FLAG_LEVELS_MAX levels. Raises ValueError."""
    try:
        document = decode(text)
    except RecursionError:
        pass
    else:
        if (
            text.count(b"[") + text.count(b"{") <= FLAG_LEVELS_MAX
            or sum(1 for _ in _levels(document)) <= FLAG_LEVELS_MAX
        ):
            return document
    raise ValueError(f"JSON has more than {FLAG_LEVELS_MAX} levels")


def _levels(document: Any) -> Iterator[list[Any]]:
    """Yield the lists and objects of each level."""
    level: list[Any] = [[document]]
    while level := [
        inner
        for outer in level
        for inner in (outer.values() if type(outer) is dict else outer)
        if type(inner) in _NESTED
    ]:
        yield level


def _invalid(place: str, what: str) -> RequestError:
    return RequestError("bad_flag", f"at {place[:300]}: {what[:200]}")


def _check_rule(rule: Any, place: str) -> None:
    """Check an operation, a list or a constant."""
    if type(rule) is dict:
        _check_operation(rule, place)
        return
    for index, item in enumerate(rule if type(rule) is list else [rule]):
        if type(item) in _NESTED:
            _check_rule(item, f"{place}[{index}]")
        elif type(item) is int and abs(item) > EXACT_NUMBER_MAX:
            raise _invalid(place, f"a whole number may be at most {EXACT_NUMBER_MAX}; use a string")


def _check_operation(rule: dict[str, Any], place: str) -> None:
    if len(rule) != 1:
        raise _invalid(place, f"an operation has exactly one operator, not {len(rule)}")
    ((name, given),) = rule.items()
    if name == "$ref":
        raise _invalid(place, f"a flag cannot refer to a shared rule; {_USE_IMPORT}")
    if name not in ARGUMENT_COUNTS:
        raise _invalid(place, f"unknown operator {name[:40]!r}; docs/reference/flags.md lists them")
    place = f"{place}.{name}"
    arguments = given if type(given) is list else [given]
    if name in {"if", "and", "or", "fractional"} and arguments is not given:
        raise _invalid(place, "the arguments must be a list")
    _check_arguments(name, arguments, place)
    _check_rule(given, place)


def _check_arguments(name: str, arguments: list[Any], place: str) -> None:
    least, most = ARGUMENT_COUNTS[name]
    if not least <= len(arguments) <= most:
        limit = f"at least {least}" if len(arguments) < least else f"at most {most}"
        raise _invalid(place, f"it has {len(arguments)} arguments, but takes {limit}")
    first = arguments[0]
    if name == "var" and (type(first) not in {str, int} or ".." in str(first)):
        raise _invalid(place, 'the name must be a constant, such as "user.country"')
    if name == "sem_ver" and arguments[1] not in _VERSION_TESTS:
        raise _invalid(f"{place}[1]", f"it must be one of {' '.join(_VERSION_TESTS)}")
    if name == "substr" and type(first) not in {str, dict}:
        raise _invalid(f"{place}[0]", "it must be a string, or an operation")
    total = 0
    for index, share in enumerate(arguments if name == "fractional" else ()):
        match share:
            case [_, int(weight)] if type(weight) is int and 0 <= weight <= SHARES_MAX - total:
                total += weight
            case [_] | [_, dict()]:
                pass
            case str() | dict() if index == 0:
                pass
            case _:
                raise _invalid(
                    f"{place}[{index}]",
                    'a share is a variant and a whole number, such as ["on", 10]; '
                    f"the numbers may add up to {SHARES_MAX}",
                )


def _require_variants(flag: Definition, rule: Any, place: str) -> None:
    """Raise RequestError if a valid rule has a constant result that names no variant."""
    match rule:
        case {"if": arguments}:
            for index, argument in enumerate(arguments):
                if index % 2 or index == len(arguments) - 1:
                    _require_variants(flag, argument, f"{place}.if[{index}]")
        case {"fractional": arguments}:
            for index, share in enumerate(arguments):
                if type(share) is list:
                    _require_variants(flag, share[0], f"{place}.fractional[{index}][0]")
        case str() if rule not in flag.variants:
            known = ", ".join(map(repr, flag.variants))
            raise _invalid(place, f"unknown variant {rule[:40]!r}; the variants are {known}")
