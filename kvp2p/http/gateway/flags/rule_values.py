"""The values that rules compute with, their conversions, and the budget of an evaluation.

Decides: how a value becomes a number or a text. Values behave as in JavaScript: each
number is a float, and a text consists of UTF-16 code units. So an emoji has two characters.
Keeps true: work that grows with the size of a value is paid from the budget before it is done [I9].
In and out: JSON in; None, bool, float, str, list and dict out. Raises RuleFailed.
Source: ECMA-262 (2024), sections 7.1.4 *ToNumber* and 7.1.17 *ToString*.
"""

import json
import math
import re
from decimal import Decimal
from typing import Any, Final, NoReturn

from kvp2p.core.flags import parse_shallow_json
from kvp2p.core.limits import FLAG_STEPS_MAX

# A step takes up to about 1 µs and 100 bytes. `scripts/fuzz flags` checks all prices against that.
CHARS_PER_STEP: Final = 32
_NUMBER_STEPS: Final = 4  # to write a number
SPACES: Final = (
    "\t\n\v\f\r \xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a"
    "\u2028\u2029\u202f\u205f\u3000\ufeff"
)
_DECIMAL: Final = re.compile(
    r"[+-]?(?:Infinity|(?:\d++\.?\d*+|\.\d++)(?:[eE][+-]?\d++)?)", re.ASCII
)
_WITH_BASE: Final = re.compile(r"0(?:[xX][0-9a-fA-F]++|[oO][0-7]++|[bB][01]++)")
_BEYOND_16_BITS: Final = re.compile("[\U00010000-\U0010ffff]")


class RuleFailed(Exception):
    """A rule has no result for a context. The message contains no part of the rule."""


def wrong_type() -> NoReturn:
    """Fail the rule, because an operator cannot use a value."""
    raise RuleFailed("the rule cannot use this context; check the types of its values")


class Budget:
    """The steps that one evaluation has taken."""

    steps = 0

    def spend(self, steps: int) -> None:
        self.steps += steps
        if self.steps > FLAG_STEPS_MAX:
            raise RuleFailed(
                f"the rule needs over {FLAG_STEPS_MAX} steps; "
                "send a smaller context, or simplify the rule"
            )


class RuleRun(Budget):
    """One evaluation. Its context has `$flagd`."""

    def __init__(self, context: dict[str, Any]) -> None:
        self.context = context
        self.steps = 0


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


# Unlike msgspec, this accepts half of a surrogate pair. A browser sends one when it cuts a text.
_DECODER: Final = json.JSONDecoder(parse_int=float, parse_constant=_refuse_constant)


def _decode(body: bytes) -> Any:
    text = body.decode().strip(" \t\r\n")
    document, end = _DECODER.raw_decode(text)  # `decode` takes twice as long
    if end < len(text):
        raise ValueError(f"more text follows the JSON (char {end})")
    return document


def parse_value(body: bytes) -> Any:
    """Return the value of JSON. Raises ValueError."""
    document = parse_shallow_json(body, _decode)
    return document if body.isascii() and body.find(b"\\") < 0 else value_of(document)


def value_of(document: Any) -> Any:
    """Return the value of decoded JSON."""
    kind = type(document)
    if kind is str:
        return document if document.isascii() else _BEYOND_16_BITS.sub(_surrogates, document)
    if kind is list:
        return list(map(value_of, document))
    if kind is dict:
        return {value_of(name): value_of(field) for name, field in document.items()}
    return float(document) if kind is int else document


def _surrogates(character: re.Match[str]) -> str:
    high, low = divmod(ord(character[0]) - 0x10000, 0x400)
    return chr(0xD800 + high) + chr(0xDC00 + low)


def utf8_of(text: str, budget: Budget) -> bytes:
    """Return a text as UTF-8. Half of a surrogate pair becomes U+FFFD."""
    if text.isascii():
        budget.spend(len(text) // CHARS_PER_STEP)
        return text.encode()
    budget.spend(len(text))
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace").encode()


def are_identical(left: Any, right: Any, budget: Budget) -> bool:
    """Return the result of `===`. A list or an object equals only itself."""
    kind = type(left)
    if kind is not type(right):
        return False
    if kind is str and len(left) == len(right):
        budget.spend(len(left) // CHARS_PER_STEP)
    return left is right if kind is list or kind is dict else bool(left == right)


def number_of(value: Any, budget: Budget) -> float:
    """Return a value as a number, which is NaN for a text such as "abc"."""
    kind = type(value)
    if kind is list or kind is dict:
        wrong_type()
    if kind is not str:
        return 0.0 if value is None else float(value)
    budget.spend(1 + len(value) // CHARS_PER_STEP)
    text = value.strip(SPACES) or "0"
    if _DECIMAL.fullmatch(text):
        return float(text)
    try:
        return float(int(text, 0)) if _WITH_BASE.fullmatch(text) else math.nan
    except OverflowError:
        return math.inf


def text_of(value: Any, budget: Budget) -> str:
    """Return a value as a text. This also pays for reading or copying the text once."""
    if type(value) is str:
        if len(value) >= CHARS_PER_STEP:
            budget.spend(len(value) // CHARS_PER_STEP)
        return value
    if type(value) is float:
        budget.spend(_NUMBER_STEPS)
        return _text_of_number(value)
    if type(value) is list:
        return _text_of_list(value, budget)
    if type(value) is dict:
        return "[object Object]"
    return "null" if value is None else "true" if value else "false"


def _text_of_list(items: list[Any], budget: Budget) -> str:
    texts = []
    waiting: list[Any] = [items]  # no recursion: `map` can nest lists a thousand levels deep
    while waiting:
        item = waiting.pop()
        if type(item) is list:
            budget.spend(len(item))
            waiting += item[::-1] or [None]
        else:
            texts.append("" if item is None else text_of(item, budget))
    return ",".join(texts)


def _text_of_number(number: float) -> str:
    if not number:
        return "0"
    digits = Decimal(repr(number).removesuffix(".0"))
    return format(digits, "f" if 1e-6 <= abs(number) < 1e21 else "e")
