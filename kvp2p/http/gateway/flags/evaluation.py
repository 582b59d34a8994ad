"""Evaluates one flag for one context, and keeps compiled flags.

Decides: the variant and the reason, as flagd does.
Keeps true:
* The compiled flags have a limited size [I9]. A flag that was deleted or replaced is dropped.
* No answer contains a part of a rule, not even an error.
In and out: the value of a key and a context in; the JSON of OFREP out. `rules.py` runs the rules.
Source: flagd's *Flag Definitions*; `tests/http/flags/test_flagd_core.py` compares the answers.
"""

from dataclasses import dataclass
from sys import getsizeof
from time import time
from typing import Any, Final

from msgspec.json import encode

from kvp2p.core.data.row import is_value, row_body
from kvp2p.core.errors import RequestError
from kvp2p.core.flags import parse_flag
from kvp2p.http.gateway.flags.rule_values import RuleFailed, RuleRun, value_of

# The memory of a gateway's compiled flags. FLAGS_MAX flags like that of the example fit.
FLAGS_CACHED_BYTES_MAX: Final = 32 * 1024 * 1024
# An unused compiled flag is dropped after once or twice this time. A guess: providers poll more
# often.
FLAGS_CACHED_SECONDS: Final = 900.0

Context = dict[str, Any]  # from `parse_value`
Answer = tuple[int, bytes]  # the HTTP status, and JSON

# The provider for Python fails if an answer has no `variant`.
_CODE_DEFAULT: Final = b'"variant":""'
_OVERHEAD_BYTES: Final = 512  # the objects of a flag, and its place in the cache


def failure(key: str, code: str, details: str) -> bytes:
    """Return an error of OFREP."""
    return encode({"key": key, "errorCode": code, "errorDetails": details})


class Flag:
    """A compiled flag. An invalid flag answers each evaluation with an error."""

    def __init__(self, key: bytes, value: bytes) -> None:
        from kvp2p.http.gateway.flags.rules import Rule  # only nodes with flags need it

        self._key = key.decode("utf-8", "replace")
        self._key_in_rules = value_of(self._key)
        self._rule: Rule | None = None
        self._start = b""
        self._variants: dict[str, bytes] = {}
        try:
            flag = parse_flag(value)
        except RequestError:  # it was written before its namespace became one of flags
            why = "the value is not a valid flag; write it again to see why"
            self._default = 400, failure(self._key, "PARSE_ERROR", why)
            return
        self._start = encode({"key": self._key, "metadata": flag.metadata})[:-1]
        self._variants = {
            value_of(name): encode({"variant": name, "value": variant})[1:-1]
            for name, variant in flag.variants.items()
        }
        variant = self._variants.get(value_of(flag.default_variant or None), _CODE_DEFAULT)
        reason = b"DEFAULT" if flag.targeting or not flag.default_variant else b"STATIC"
        if flag.state == "DISABLED":
            variant = _CODE_DEFAULT
            reason = b"DISABLED"
        elif flag.targeting:
            self._rule = Rule(flag.targeting)
        self._default = 200, b'%b,%b,"reason":"%b"}' % (self._start, variant, reason)

    def memory_bytes(self) -> int:
        texts = (self._key, self._key_in_rules, self._start, self._default[1])
        kept = (*texts, self._variants, *self._variants, *self._variants.values())
        rule_bytes = 0 if self._rule is None else self._rule.memory_bytes()
        return _OVERHEAD_BYTES + sum(map(getsizeof, kept)) + rule_bytes

    def evaluate(self, context: Context) -> Answer:
        """Return the answer for a context. This sets its `$flagd`."""
        if self._rule is None:
            return self._default
        context["$flagd"] = {"flagKey": self._key_in_rules, "timestamp": time() // 1}
        try:
            name = self._rule.variant(RuleRun(context))
        except RuleFailed as error:
            return self._failed(str(error))
        if name is None:
            return self._default
        if (variant := self._variants.get(name)) is None:
            return self._failed("the result of the rule is not the name of a variant")
        return 200, b'%b,%b,"reason":"TARGETING_MATCH"}' % (self._start, variant)

    def _failed(self, why: str) -> Answer:
        return 400, failure(self._key, "GENERAL", why)


@dataclass(slots=True)
class _Cached:
    flag: Flag
    memory_bytes: int
    is_used: bool = True  # since the last sweep


class FlagCache:
    """The flags that were used recently, by key and row."""

    def __init__(self) -> None:
        self._flags: dict[tuple[bytes, bytes], _Cached] = {}
        self._bytes = 0
        self._sweep_at = 0.0

    def flag(self, key: bytes, row: bytes) -> Flag:
        cached = self._flags.get((key, row))
        if cached is None:
            flag = Flag(key, row_body(row) if is_value(row) else b"")
            cached = _Cached(flag, len(key) + len(row) + flag.memory_bytes())
            if self._bytes + cached.memory_bytes > FLAGS_CACHED_BYTES_MAX:
                self._flags = {}
                self._bytes = 0
            self._flags[key, row] = cached
            self._bytes += cached.memory_bytes
        cached.is_used = True
        return cached.flag

    def drop_unused(self, now_s: float) -> None:
        """Drop the flags that no request has used for FLAGS_CACHED_SECONDS. Call this often."""
        if now_s < self._sweep_at:
            return
        self._sweep_at = now_s + FLAGS_CACHED_SECONDS
        self._flags = {name: cached for name, cached in self._flags.items() if cached.is_used}
        self._bytes = sum(cached.memory_bytes for cached in self._flags.values())
        for cached in self._flags.values():
            cached.is_used = False
