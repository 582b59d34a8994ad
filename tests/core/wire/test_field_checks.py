"""Checks of single fields."""

from collections.abc import Callable
from typing import Any

import pytest

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.wire import cbor

Check = Callable[..., Any]

# A check, its arguments, values that pass and values that fail.
CASES: list[tuple[Check, tuple[Any, ...], list[Any], list[Any]]] = [
    (cbor.number, ("field", 9, 2), [2, 9], [1, 10, True, None, b"5", "5", [5]]),
    (cbor.number, ("field",), [0, (1 << 64) - 1], [False]),
    (cbor.fixed, (3, "field"), [b"abc"], [b"ab", b"abcd", "abc", 3, None, [1, 2, 3], {}]),
    (cbor.blob, ("field", 3, 1), [b"a", b"abc"], [b"", b"abcd", "abc", True]),
    (cbor.text, ("field", 3, 1), ["a", "äöü"], ["", "abcd", b"abc", 7]),
    (cbor.flag, ("field",), [True, False], [0, 1, None, b"\x01", []]),
    (cbor.items, ("field", 3, 1), [[1], [1, 2, 3]], [[], [1, 2, 3, 4], b"ab", "ab", None]),
    (cbor.record, ("field", ("a", "b")), [[1, 2]], [[1], [1, 2, 3], b"ab", None]),
]


@pytest.mark.parametrize(("check", "arguments", "good", "bad"), CASES)
def test_field_passes_only_within_its_limits(
    check: Check, arguments: Any, good: list[Any], bad: list[Any]
) -> None:
    for value in good:
        assert check(value, *arguments) is value
    for value in bad:
        with pytest.raises(RemoteProtocolError, match="field must be"):
            check(value, *arguments)


def test_error_shows_type_and_length_of_a_value_but_not_its_contents() -> None:
    with pytest.raises(RemoteProtocolError, match=r"not a byte string of length 6$"):
        cbor.number(b"secret", "field")
