"""Reads a JSON document that may be larger than the memory, one entry after another [I9].

An *entry* is an element of the document, or of an array that is a field of the document. This
module reads only the brackets and commas between entries. `json` parses each entry from a window of
the text. If the window ends within the entry, it is doubled, so the time stays linear.

Considered: ijson 3.6. It turns a lone surrogate into "?", forgets how a fraction was written,
crashes on an integer of 5 000 digits, gives no position of an error, and takes quadratic time for a
long string with escapes. With guards against all that, it is slower than this module.

Keeps true: it accepts what `json.loads` accepts, except a field that an object has twice.
Errors are ValueError, RecursionError and those of the stream.
"""

import codecs
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import IO, Final, NoReturn

from kvp2p.core.limits import VALUE_BYTES_MAX

_READ_BYTES: Final = 1024 * 1024
_ENTRY_CHARS_MAX: Final = 7 * VALUE_BYTES_MAX  # JSON writes a byte as up to 6 characters
_TOKEN_CHARS_MAX: Final = 16  # more than "-Infinity", or the escapes of a surrogate pair
_NOT_SPACE: Final = re.compile(r"[^ \t\r\n]")
_COMMA_BEFORE_ITEM: Final = re.compile(r"[ \t\r\n]*+,[ \t\r\n]*+(?=[^\]}])")


class JsonFraction(float):
    """A number with a fraction or an exponent. `text` is as the file has it, such as 1.10."""

    text = ""


def read_large_json(
    stream: IO[bytes],
    collect: Callable[[Iterator[object]], object],
    takes_field: Callable[[str, object], bool] = lambda *_: False,
) -> object:
    """Return the document in a stream, without those of its fields that the caller has taken.

    Each array of entries is replaced by the result of `collect`, which must read all of them. The
    caller must check that the fields that it takes are unique.
    """
    text = _JsonText(stream)

    def array_or_value() -> object:
        if text.peek() != "[":
            return text.value()
        return collect(text.value() for _ in text.items("[", "]"))

    if text.peek() == "{":
        fields = ((text.field_name(), array_or_value()) for _ in text.items("{", "}"))
        document: object = _object_of([field for field in fields if not takes_field(*field)])
    else:
        document = array_or_value()
    if text.peek():
        text.fail("Extra data")
    return document


def _object_of(members: list[tuple[str, object]]) -> dict[str, object]:
    made = dict(members)
    if len(made) < len(members):
        [(name, _)] = Counter(name for name, _ in members).most_common(1)
        raise repeated_field(name)
    return made


def repeated_field(name: str) -> ValueError:
    """Return the error for a field that an object has twice."""
    return ValueError(f"an object has the field {name[:80]!r} more than once")


class _JsonText:
    """The text of a stream. Only the part from the next value on is in memory."""

    def __init__(self, stream: IO[bytes]) -> None:
        head = stream.read(4)
        self._stream = stream
        self._unicode = codecs.getincrementaldecoder(json.detect_encoding(head))("surrogatepass")
        self._json = json.JSONDecoder(object_pairs_hook=_object_of)
        self._text = self._unicode.decode(head)
        self._at = 0
        self._dropped_chars = self._dropped_lines = 0

    def peek(self) -> str:
        """Skip white space. Return the next character, or "" at the end."""
        while (found := _NOT_SPACE.search(self._text, self._at)) is None:
            self._at = len(self._text)
            if not self._read_more():
                return ""
        self._at = found.start()
        return found[0]

    def items(self, opening: str, closing: str) -> Iterator[None]:
        """Read brackets and commas. Yield whenever the caller must read an item."""
        self._skip(opening)
        has_item = self.peek() != closing
        while has_item:
            yield
            if found := _COMMA_BEFORE_ITEM.match(self._text, self._at):  # the usual case
                self._at = found.end()
            elif has_item := self.peek() != closing:
                self._skip_comma(closing)
        self._skip(closing)

    def _skip_comma(self, closing: str) -> None:
        """Go to the next item. The comma stays in the window until then, for the error."""
        self._require(",")
        while (found := _NOT_SPACE.search(self._text, self._at + 1)) is None:
            if not self._read_more():
                break
        if found and found[0] == closing:
            self.fail(f"Trailing comma before {closing!r}")
        self._at = found.start() if found else len(self._text)

    def field_name(self) -> str:
        if self.peek() != '"':
            self.fail("Expecting the name of a field")
        name = str(self.value())
        self._skip(":")
        return name

    def value(self) -> object:
        """Read the value that begins here. Retry with more text if the window may have cut it."""
        while True:
            safe_end = len(self._text) - _TOKEN_CHARS_MAX
            try:
                value, end = self._json.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                may_be_cut = error.pos >= safe_end or error.msg.startswith("Unterminated")
                if not (may_be_cut and self._read_more()):
                    self._at = error.pos
                    self.fail(error.msg)
            else:
                if end < safe_end or not self._read_more():
                    if isinstance(value, float):
                        value = JsonFraction(value)
                        value.text = self._text[self._at : end]
                    self._at = end
                    return value

    def fail(self, problem: str) -> NoReturn:
        line = 1 + self._dropped_lines + self._text.count("\n", 0, self._at)
        raise ValueError(f"{problem}: line {line} (char {self._dropped_chars + self._at})")

    def _require(self, character: str) -> None:
        if self.peek() != character:
            self.fail(f"Expecting {character!r}")

    def _skip(self, character: str) -> None:
        self._require(character)
        self._at += 1

    def _read_more(self) -> bool:
        """Roughly double the unread text. At the end of the stream, only return False."""
        unread = len(self._text) - self._at
        if unread > _ENTRY_CHARS_MAX:
            self.fail(f"An entry exceeds the limit of {_ENTRY_CHARS_MAX} characters")
        raw = self._stream.read(max(_READ_BYTES, unread))
        more = self._unicode.decode(raw, final=not raw)
        if raw:
            self._dropped_chars += self._at
            self._dropped_lines += self._text.count("\n", 0, self._at)
            self._text, self._at = self._text[self._at :] + more, 0
        return bool(raw)
