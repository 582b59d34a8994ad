"""Strict JSON, with limits for texts that clients send, and the stored form of metadata.

Keeps true: a hostile text costs neither much memory nor seconds of processor time [I9].
"""

import json
import re
from itertools import islice
from typing import Final, NoReturn

import msgspec

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import BULK_GET_JSON_LEVELS_MAX, METADATA_BYTES_MAX

# This also matches a string whose closing quote is missing. Compile it with DOTALL.
JSON_STRING: Final = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?'
_PART: Final = re.compile(JSON_STRING + rb"|[\[{,]", re.DOTALL)
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))
# In JSON, `?` and all characters outside ASCII are valid only in strings.
_TO_ASCII: Final = bytes(range(128)) + b"?" * 128
_LONG_RUN: Final = re.compile(rb"([0-9]{2})[0-9]+|([ \t\n\r])[ \t\n\r]+")
_SCALAR_BYTES_MAX: Final = 16  # ` -11.11e+11 `, after _LONG_RUN has shortened it
_SHALLOW_BYTES: Final = 256  # a text of this size has few enough levels for msgspec
_CLOSING: Final = bytes.maketrans(b"[{", b"]}")
# A key is the innermost open bracket, followed by the last bracket, comma or colon. Its value is
# a prefix that puts a parser into this state, and a suffix that completes the open item.
_PLACES: Final = {
    b"": (b"", b"0"),
    b"]": (b"[]", b""),
    b"[[": (b"[", b""),
    b"[,": (b"[0,", b"0"),
    b"[]": (b"[[]", b""),
    b"{{": (b"{", b""),
    b"{,": (b'{"":0,', b'"":0'),
    b"{:": (b'{"":', b"0"),
    b"{]": (b'{"":[]', b""),
}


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
_RAW_DECODER: Final = msgspec.json.Decoder(msgspec.Raw)
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)


class JsonCheck:
    """Checks whether a text is JSON, piece by piece. The methods raise ValueError if it is not.

    Time and memory of a call depend only on the size of its piece. Like JavaScript, this accepts
    half a surrogate pair. Bytes outside ASCII may be anything in a string.

    msgspec does the work, without creating objects. The content of the strings is checked first,
    and dropped. The rest is cut after its last bracket, comma or colon, and completed to a JSON
    text: the brackets that it closes are opened before it, and those that it opens are closed.
    """

    def __init__(self) -> None:
        self._escape = b""  # the end of the last piece, if it may be an incomplete escape
        self._quote = b""  # a quote, if the last piece has ended in a string
        self._scalar = b""  # what has followed the last bracket, comma or colon
        self._open = bytearray()  # the brackets that are not closed yet
        self._place = b""  # a key of _PLACES

    def feed(self, piece: bytes) -> None:
        """Check the next piece."""
        text = self._escape + piece.translate(_TO_ASCII)
        self._escape = b""
        if b"\\" in text:
            text = text.replace(b"\\\\", b"?").replace(b'\\"', b"?")
            text = text.replace(b"\\ud", b"\\u0").replace(b"\\uD", b"\\u0")  # surrogates
            if (at := text.rfind(b"\\", -len(b"\\u123"))) >= 0:
                text, self._escape = text[:at], text[at:]
        self._check_text(text)

    def finish(self) -> None:
        """Check that the text is complete."""
        self._check_text(self._escape)
        if self._quote or self._open:
            raise ValueError("the text is incomplete")
        _require_json(_PLACES[self._place][0] + self._scalar)

    def _check_text(self, text: bytes) -> None:
        parts = (self._quote + text).split(b'"')
        self._quote = b"" if len(parts) % 2 else b'"'
        _require_json(b'"%b"' % b" ".join(parts[1::2]))
        structure = b'""'.join(parts[::2])
        try:
            self._check_structure(structure)
        except RecursionError:
            for at in range(0, len(structure), _SHALLOW_BYTES):
                self._check_structure(structure[at : at + _SHALLOW_BYTES])

    def _check_structure(self, text: bytes) -> None:
        """Check a piece whose strings are empty. RecursionError leaves the state unchanged."""
        text = self._scalar + text
        end = max(map(text.rfind, b"[]{},:")) + 1
        scalar = _LONG_RUN.sub(rb"\1\2", text[end:])
        if len(scalar) > _SCALAR_BYTES_MAX:
            raise ValueError("a value is invalid")
        if end:
            self._check_to_cut(text[:end])
        self._scalar = scalar

    def _check_to_cut(self, text: bytes) -> None:
        closed, opened = _unmatched_brackets(text)
        kept = max(0, len(self._open) - closed)
        # One more bracket than the text closes says what may follow the last of them.
        reopened = bytes(self._open[max(0, kept - 1) :])
        still_open = reopened[: min(kept, 1)] + opened
        place = still_open[-1:] + text[-1:].replace(b"}", b"]")
        if place not in _PLACES or kept + len(opened) > BULK_GET_JSON_LEVELS_MAX:
            raise ValueError("a comma or a colon is misplaced, or there are too many levels")
        before = reopened[:-1].replace(b"{", b'{"":') + _PLACES[self._place][0]
        _require_json(before + text + _PLACES[place][1] + still_open[::-1].translate(_CLOSING))
        self._open[kept:] = opened
        self._place = place


def _unmatched_brackets(text: bytes) -> tuple[int, bytes]:
    """Return how many earlier brackets a text closes, and the brackets that it leaves open."""
    brackets = text.translate(None, _NOT_BRACKETS)
    for _ in range(4):  # much faster than the loop below, and enough for most texts
        brackets = brackets.replace(b"[]", b"").replace(b"{}", b"")
    closed, opened = 0, bytearray()
    for bracket in brackets:
        if bracket in b"[{":
            opened.append(bracket)
        elif opened:
            opened.pop()
        else:
            closed += 1
    return closed, bytes(opened)


def _require_json(text: bytes) -> None:
    """Raise ValueError for invalid JSON, and RecursionError if its levels fill the stack."""
    try:
        _RAW_DECODER.decode(text)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error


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
