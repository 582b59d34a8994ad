"""Which values are flags, and where the error of an invalid one is."""

import json

import pytest

from kvp2p.core.flags import parse_flag, why_not_a_flag
from tests.core.data.samples import X, around_quotes, flag

HUNDRED = list(range(100))


INVALID = {
    "at $.targeting.substr[0]: it must be a string": flag(around_quotes("substr")),
    "one type, not boolean and number": flag(variants={"on": True, "off": 0}),
    "one type, not object and string": flag(variants={"on": {}, "off": ""}),
    "at $.targeting.==: a whole number": flag({"==": [X, 2**53]}),
    "at $.targeting.in[1]: a whole number": flag({"in": [X, [-(2**64)]]}),
    "JSON is malformed: invalid character (byte 6)": b'{"a": }',
    "out of range": b"[1e999]",
    "UTF-8": b'"\xff"',
    "at $: a flag cannot be null": b"null",
    "at most 32768 bytes": b"1".ljust(32_769),
    "cannot be in the bucket": None,
    "more than 48 levels": b"[" * 49 + b"]" * 49,
    "has more than 48 levels": b"[" * 30_000,
    "at $: Object contains unknown field `varients`": b'{"varients": {}, "targeting": {}}',
    "at $.state: ": flag(state="ON"),
    "at $.variants: ": flag(variants={}),
    "at $.defaultVariant: unknown variant 'of'": flag(defaultVariant="of"),
    "at $.targeting.if[0]: unknown operator 'vr'": flag({"if": [{"vr": "x"}, "on"]}),
    "at $.targeting.if[2]: unknown variant 'no'": flag({"if": ["x", "on", "no"]}),
    "at $.targeting.if: the arguments must be a list": flag({"if": X}),
    "at $.targeting: an operation has exactly one": flag({"!": X, "!!": X}),
    "at $.targeting.in: it has 1 arguments": flag({"in": [X]}),
    "at $.targeting.var: ": flag({"var": [[2], "x"]}),
    "at $.targeting.sem_ver[1]: ": flag({"sem_ver": [X, "==", "1.0.0"]}),
    "at $.targeting.fractional[0]: a share": flag({"fractional": [["on", 0.5]]}),
    "at $.targeting.fractional[1]: a share": flag({"fractional": [["on", 2**30]] * 2}),
    "at $.targeting.fractional[1][0]: unknown": flag({"fractional": [X, ["of", 1]]}),
}


@pytest.mark.parametrize("message", INVALID)
def test_invalid_flag_is_refused_with_the_place_of_its_error(message: str) -> None:
    assert message in why_not_a_flag(b"k", INVALID[message])


def test_file_of_flagd_or_a_part_of_it_is_refused_with_the_command_that_imports_it() -> None:
    for value in (
        b'{"flags": {"a": %b}}' % flag(X),
        b'{"flags": {"a": %b}}' % flag(X).ljust(40_000),
        b'{"a": %b}' % flag(X, state="on"),
        b"[%b]" % flag(X),
        b'{"flags": {}, "$evaluators": {}}',
        flag({"$ref": "staff"}),
    ):
        assert "import --format flagd" in why_not_a_flag(b"k", value)
    assert not why_not_a_flag(b"k", b'{"flags": {"de": {"variants": ["civil", "state"]}}}')
    assert not why_not_a_flag(b"k", flag(variants={"on": 0.5, "off": 0}))


def test_plain_values_and_definitions_are_flags() -> None:
    for plain in (b"false", b'"blue"', b'{"state": "Texas"}', b"[[]," + b"[" * 47 + b"]" * 48):
        assert parse_flag(plain).variants == {"default": json.loads(plain)}
    split = {"fractional": [X, ["on"], ["off", X]]}
    for rule in (None, {"if": [{"some": [X, {"in": [X, HUNDRED * 50]}]}, "on", split]}):
        assert not why_not_a_flag(b"k", flag(rule))
