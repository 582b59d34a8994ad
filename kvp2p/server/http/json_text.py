"""Strict JSON, with limits for texts that clients send, and the stored form of metadata.

Keeps true: a hostile text costs neither much memory nor seconds of processor time [I9].
"""

from __future__ import annotations

import json
import re
from itertools import islice
from typing import Final, NoReturn

import msgspec

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import METADATA_BYTES_MAX

# This also matches a string whose closing quote is missing. Compile it with DOTALL.
JSON_STRING: Final = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?'
_PART: Final = re.compile(JSON_STRING + rb"|[\[{,]", re.DOTALL)
# This matches at every position, up to the next bracket or the end. So it takes linear time.
_TO_BRACKET: Final = re.compile(
    rb'[^"\[\]{}]*+(?:%b[^"\[\]{}]*+)*+(?:([\[{])|([\]}])|\Z)' % JSON_STRING, re.DOTALL
)
_LEVELS: Final = 500  # half of what msgspec can check
_DEEP_BRACKETS_MAX: Final = 200_000  # checking them takes 0.1 s (measured)
_DEEP_BYTES_MAX: Final = 4 << 20  # checking them takes up to 0.15 s (measured)
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")


def strict_json(text: bytes, parts_max: int | None = None) -> object:
    """Parse UTF-8 JSON without NaN and Infinity. Raises ValueError.

    `parts_max` limits the number of strings, members and items. Each becomes a Python
    object, which may be thirty times as large as its text. So every long text from a client needs
    this limit.
    """
    if (
        parts_max is not None
        and len(text) > parts_max
        and next(islice(_PART.finditer(text), parts_max, None), None)
    ):
        raise ValueError(f"it has more than {parts_max} parts")
    try:
        return _DECODER.decode(text.decode("utf-8"))
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error


def _reject_constant(word: str) -> NoReturn:
    raise ValueError(f"{word} is not valid JSON")


_DECODER: Final = json.JSONDecoder(parse_constant=_reject_constant)
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)


def is_json(text: bytes) -> bool:
    """Return whether UTF-8 text is JSON.

    This is fast, because no Python objects are created: the worst text of 25 MiB takes 0.25 s here,
    and 9 s in `strict_json`. Texts with more than about 1 000 levels (10 000 in CPython 3.13) are
    slower, so they may have only _DEEP_BYTES_MAX bytes and _DEEP_BRACKETS_MAX brackets.
    """
    try:
        return _is_plain_json(text)
    except RecursionError:
        return len(text) <= _DEEP_BYTES_MAX and _is_deep_json(text)


def _is_plain_json(text: bytes) -> bool:
    """Return whether a text is JSON. Raises RecursionError if it has too many levels."""
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError:
        # JavaScript accepts an escape such as \ud800, which is half a surrogate pair. msgspec does
        # not, so such escapes are replaced before the second try.
        plain = _SURROGATE.sub(rb"\\u0000", text)
        return plain != text and _is_plain_json(plain)
    return True


def _is_deep_json(text: bytes) -> bool:
    """Return whether a text is JSON, however many levels it has.

    Each array or object at every _LEVELS-th level is checked separately. In its parent, an empty
    array replaces it. So no check sees too many levels.
    """
    parents: list[list[bytes]] = []  # for each open separate container, the parts of its parent
    parts: list[bytes] = []
    begin = level = 0
    for count, match in enumerate(_TO_BRACKET.finditer(text)):
        if count == _DEEP_BRACKETS_MAX:
            return False
        end = match.end()
        if match[1]:
            level += 1
            if level % _LEVELS == 0:
                parts.append(text[begin : end - 1])
                parents.append(parts)
                parts, begin = [], end - 1
        elif match[2]:
            if level % _LEVELS == 0 and parents:
                parts.append(text[begin:end])
                if not _is_plain_json(b"".join(parts)):
                    return False
                parts, begin = parents.pop(), end
                parts.append(b"[]")
            level -= 1
    parts.append(text[begin:])
    return not parents and _is_plain_json(b"".join(parts))


def ascii_json(value: object) -> bytes:
    """Return compact JSON in which all characters outside ASCII are escaped."""
    return json.dumps(value, separators=(",", ":")).encode("ascii")


def compact_metadata(text: bytes) -> bytes | None:
    """Return metadata as it is stored: compact UTF-8 JSON, or None for null.

    Raises ValueError for invalid JSON.
    """
    value = strict_json(text)
    return None if value is None else encode_metadata(value)


def encode_metadata(value: object) -> bytes:
    """Return the stored form of a JSON value.

    Raises ValueError for numbers that JSON cannot express, and for values nested too deeply.
    """
    try:
        compact = _ENCODER.encode(value)
    except RecursionError as error:  # the encoder accepts a little less nesting than the parser
        raise ValueError("it is nested too deeply") from error
    try:
        return compact.encode("utf-8")
    # JavaScript strings may contain half a surrogate pair, which UTF-8 cannot express.
    except UnicodeEncodeError:
        return ascii_json(value)


def require_metadata_size(compact: bytes) -> bytes:
    """Return compact metadata. Raises RequestError `metadata_too_large`."""
    if len(compact) > METADATA_BYTES_MAX:
        raise RequestError(
            "metadata_too_large",
            f"the metadata is {len(compact)} bytes as compact JSON; "
            f"the limit is {METADATA_BYTES_MAX}",
            METADATA_BYTES_MAX,
        )
    return compact


def ascii_metadata(metadata: bytes) -> bytes:
    """Return stored metadata as a header value, with DEL and all non-ASCII characters escaped."""
    if not metadata.isascii():
        metadata = json.dumps(json.loads(metadata), separators=(",", ":")).encode("ascii")
    return metadata.replace(b"\x7f", b"\\u007f")
