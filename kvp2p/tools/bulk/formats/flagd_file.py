"""Splits a file of flagd into flags, for `kvp2p import --format flagd`.

Keeps true: each flag gets the answers that flagd gives with the whole file. So it contains the
shared rules that it refers to, and the metadata of the file.
In and out: decoded JSON in; keys and valid flags out. Raises Failure.
Source: flagd's schema `flags.json`, version 0.
"""

import json
from collections.abc import Iterator
from itertools import count
from typing import Any

import msgspec

from kvp2p.core.errors import RequestError
from kvp2p.core.flags import parse_flag
from kvp2p.core.limits import FLAG_BYTES_MAX, FLAG_LEVELS_MAX
from kvp2p.tools.failures import usage
from kvp2p.tools.output import escaped


class _File(msgspec.Struct, forbid_unknown_fields=True):
    flags: dict[str, dict[str, Any]]
    evaluators: dict[str, Any] = msgspec.field(name="$evaluators", default_factory=dict)
    schema: str = msgspec.field(name="$schema", default="")
    metadata: dict[str, Any] = {}


def flags_of(document: object) -> Iterator[tuple[str, str]]:
    """Yield the key and the JSON of each flag."""
    try:
        file = msgspec.convert(document, _File)
    except ValueError as error:
        usage(f'a file of flagd is {{"flags": {{"KEY": {{...}}}}}}: {escaped(str(error)[:200])}')
    for key, flag in file.flags.items():
        try:
            yield key, _text_of(flag, file)
        except (RequestError, ValueError) as error:
            why = error.message if isinstance(error, RequestError) else str(error)
            usage(f"the flag {key[:80]!r} is invalid: {escaped(why)}")


def _text_of(flag: dict[str, Any], file: _File) -> str:
    if "variants" not in flag:
        raise ValueError("it has no variants")
    if "targeting" in flag:
        flag["targeting"] = _inlined(flag["targeting"], file.evaluators, count(), level=0)
    if file.metadata and isinstance(own := flag.get("metadata", {}), dict):
        flag["metadata"] = file.metadata | own
    text = json.dumps(flag, ensure_ascii=False, separators=(",", ":"))
    if len(value := text.encode()) > FLAG_BYTES_MAX:
        raise ValueError(f"it has {len(value)} bytes; the limit is {FLAG_BYTES_MAX}")
    parse_flag(value)
    return text


def _inlined(rule: Any, shared: dict[str, Any], values: Iterator[int], level: int) -> Any:
    """Return a rule with the shared rules in place of each `$ref`. `values` counts its values."""
    if level > 2 * FLAG_LEVELS_MAX:  # a `$ref` counts as a level here
        raise ValueError(f"it has over {FLAG_LEVELS_MAX} levels, or a `$ref` leads to itself")
    if next(values) > FLAG_BYTES_MAX:
        raise ValueError(f"with its shared rules, it has over {FLAG_BYTES_MAX} bytes")
    match rule:
        case {"$ref": str(name)} if len(rule) == 1:
            if name not in shared:
                raise ValueError(f"`$evaluators` has no rule {name[:80]!r}")
            return _inlined(shared[name], shared, values, level + 1)
        case {"$ref": _}:
            raise ValueError("a `$ref` must stand alone in its object, and be the name of a rule")
        case dict():
            return {name: _inlined(part, shared, values, level + 1) for name, part in rule.items()}
        case list():
            return [_inlined(part, shared, values, level + 1) for part in rule]
    return rule
