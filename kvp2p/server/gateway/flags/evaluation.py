"""Evaluates one flag for one context.

Decides: the variant and the reason, as flagd does.
Keeps true:
* I9. An evaluation has a limited number of steps, and touches a limited number of bytes.
* No answer contains a part of a rule, not even an error.
In and out: the value of a key and a context in; the JSON of OFREP out. datalogic runs the rules. It
takes 4 MB, and is imported for the first rule.
Source: flagd's *Flag Definitions*; `tests/server/flags/test_flagd_core.py` compares the answers.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from time import time
from typing import TYPE_CHECKING, Any, Final

from msgspec.json import decode, encode

from kvp2p.core.data.flags import Work, parse_flag, weight_of
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import FLAG_STEPS_MAX, FLAG_WORK_BYTES_MAX

if TYPE_CHECKING:
    from datalogic_py import Engine

Context = dict[str, Any]
Answer = tuple[int, bytes]  # the HTTP status, and JSON

# The provider for Python fails if an answer has no `variant`.
_CODE_DEFAULT: Final = b'"variant":""'
_ADDED_BYTES: Final = 64  # `$flagd` in the context, without the key
_TOO_MUCH: Final = (
    f"the rule needs over {FLAG_STEPS_MAX} steps, or may touch over {FLAG_WORK_BYTES_MAX} bytes; "
    "send a smaller context, or simplify the rule"
)


def failure(key: str, code: str, details: str) -> bytes:
    """Return an error of OFREP."""
    return encode({"key": key, "errorCode": code, "errorDetails": details})


def _compare(test: Callable[[str, str], bool], arguments: str) -> str:
    """Run `starts_with` or `ends_with`. Unlike those of datalogic, flagd's accept only strings."""
    text, part = decode(arguments)
    if type(text) is not str or type(part) is not str:
        return "null"
    return "true" if test(text, part) else "false"


def _equal(arguments: str) -> str:
    """Run `==`. Unlike for datalogic, null differs from an empty string."""
    if arguments in {'["",null]', '[null,""]'}:
        return "false"
    return _engine()[0].eval_str('{"==":[{"var":0},{"var":1}]}', arguments)


def _text(arguments: str) -> str:
    return arguments[1:-1] if arguments.startswith('["') else "false"


def _pick(arguments: str) -> str:
    index, *results = decode(arguments)
    return "null" if index is None else encode(results[int(index)]).decode()


def _translated(rule: Any) -> Any:
    """Return a rule for which datalogic has the results that flagd has for the given one."""
    if type(rule) is list:
        return list(map(_translated, rule))
    if type(rule) is not dict:
        return rule
    ((name, given),) = rule.items()
    arguments = _translated(given)
    if name in {"==", "!="} and all(type(one) is dict or one in ("", None) for one in arguments):
        return {"!!" if name == "==" else "!": [{"equal": arguments}]}
    if name == "in" and type(arguments[1]) is not list:
        arguments[1] = {"or": [arguments[1], []]}  # an empty string contains nothing
    if name != "fractional":
        return {name: arguments}
    if type(arguments[0]) is dict and "cat" not in arguments[0]:
        arguments[0] = {"text": arguments[:1]}  # for null, datalogic would hash the targeting key
    shares = [one for one in arguments if type(one) is list]
    results = [share[0] for share in shares]
    if all(type(one) is str for one in results):
        return {name: arguments}
    for index, share in enumerate(shares):  # datalogic can only choose among strings
        share[0] = str(index)
    return {"pick": [{name: arguments}, *results]}


@cache
def _engine() -> tuple[Engine, type[Exception]]:
    from datalogic_py import DataLogicError, Engine

    engine = Engine(
        families=["Flagd"],
        config={"ops_budget": FLAG_STEPS_MAX, "division_by_zero": "throw_error"},
        custom_operators={
            "starts_with": partial(_compare, str.startswith),
            "ends_with": partial(_compare, str.endswith),
            "equal": _equal,
            "pick": _pick,
            "text": _text,
        },
    )
    return engine, DataLogicError


class Flag:
    """A flag that is ready for evaluations. An invalid one answers each with an error."""

    def __init__(self, key: bytes, value: bytes) -> None:
        self._key, self._work = key.decode("utf-8", "replace"), Work()
        self._rule: Callable[[Context], Any] | None = None
        self.weight = 0  # of what was compiled
        try:
            flag, work = parse_flag(value)
        except RequestError:  # it was written before its namespace became one of flags
            why = "the value is not a valid flag; write it again to see why"
            self._default = 400, failure(self._key, "PARSE_ERROR", why)
            return
        self._start = encode({"key": self._key, "metadata": flag.metadata})[:-1]
        self._variants = {
            name: encode({"variant": name, "value": one})[1:-1]
            for name, one in flag.variants.items()
        }
        variant = self._variants[flag.default_variant] if flag.default_variant else _CODE_DEFAULT
        reason = b"DEFAULT" if flag.targeting or not flag.default_variant else b"STATIC"
        if flag.state == "DISABLED":
            variant, reason = _CODE_DEFAULT, b"DISABLED"
        elif flag.targeting:
            self._work = Work(work.fixed + work.per_byte * (len(key) + _ADDED_BYTES), work.per_byte)
            self.weight = weight_of(flag.targeting)
            try:
                self._rule = _engine()[0].compile(_translated(flag.targeting)).evaluate
            except _engine()[1]:  # this must not fail the other flags of a request
                self._default = 400, failure(self._key, "PARSE_ERROR", "the rule does not compile")
                return
        self._default = 200, b'%b,%b,"reason":"%b"}' % (self._start, variant, reason)

    def work_bytes(self, context_bytes: int) -> int:
        """Return about how many bytes an evaluation may touch."""
        fixed, per_byte = self._work
        return fixed + per_byte * context_bytes

    def evaluate(self, context: Context, context_bytes: int) -> Answer:
        """Return the answer for a context, whose JSON has this size. This sets its `$flagd`."""
        if self._rule is None:
            return self._default
        if self.work_bytes(context_bytes) > FLAG_WORK_BYTES_MAX:
            return self._failed(_TOO_MUCH)
        context["$flagd"] = {"flagKey": self._key, "timestamp": int(time())}
        try:
            result = self._rule(context)
        except _engine()[1] as error:
            if getattr(error, "error_type", "") == "BudgetExceeded":
                return self._failed(_TOO_MUCH)
            return self._failed("the rule cannot use this context; check the types of its values")
        if result is None:
            return self._default
        name = result if type(result) is str else encode(result).decode().removesuffix(".0")
        if (variant := self._variants.get(name)) is None:
            return self._failed("the result of the rule is not the name of a variant")
        return 200, b'%b,%b,"reason":"TARGETING_MATCH"}' % (self._start, variant)

    def _failed(self, why: str) -> Answer:
        return 400, failure(self._key, "GENERAL", why)
