"""The form in which wrangler and Cloudflare's SDKs send a value with its metadata.

Keeps true:
* Only the fields `value` and `metadata` are used. The value is never converted, whatever the
  content type of its field is. So an encoded field, such as one in base64, is rejected.
* I9. The value is passed on piece by piece, and not kept. All other parts are limited.
Source: RFC 7578 (2015), and RFC 2046 (1996) section 5.1.1.
"""

import re
from typing import Final

from kvp2p.core.limits import API_BODY_BYTES_MAX
from kvp2p.http.cloudflare.errors import GENERIC, CloudflareError
from kvp2p.http.cloudflare.parameters import bounded_metadata

_MALFORMED: Final = "The body is not valid multipart/form-data"
_HEAD_BYTES_MAX: Final = 8 * 1024  # the headers of one field; guess
_FIELDS_MAX: Final = 100  # guess
_FORM: Final = re.compile(rb"multipart/form-data[ \t]*+(?:;|\Z)", re.IGNORECASE)
_BOUNDARY: Final = re.compile(rb';[ \t]*+(?i:boundary)="?([^";]{1,256})')
_NAME: Final = re.compile(
    rb'\r\n(?i:content-disposition):[^\r;]*+(?:;(?:"[^"\r]*+"|[^"\r;])*+)*?'
    rb';[ \t]*+(?i:name)="?([^";\r]*)'
)
_ENCODED: Final = re.compile(
    rb"\r\ncontent-(?:transfer-)?encoding:[ \t]*+(?!identity|binary|[78]bit|\r|\Z)", re.IGNORECASE
)


def form_of(content_type: bytes) -> ValueForm | None:
    """Return a reader for a body of this type, or None if the body is not a form."""
    if not _FORM.match(content_type):
        return None
    boundary = _BOUNDARY.search(content_type)
    return ValueForm(b"" if boundary is None else boundary[1].rstrip())


class ValueForm:
    """A form that arrives in pieces. Its methods raise CloudflareError if it is invalid."""

    def __init__(self, boundary: bytes) -> None:
        self._has_boundary = bool(boundary)
        self._delimiter = b"\r\n--" + boundary
        self._rest = b"\r\n"  # the first delimiter needs no line break before it
        self._field: bytes | None = b""  # the name of the current field; None in its headers
        self._names: list[bytes] = []
        self._metadata = b""
        self._is_whole = False

    def feed(self, part: bytes) -> bytes:
        """Parse the next piece of the body, and return the bytes of the value in it."""
        if self._is_whole or not self._has_boundary:
            self._rest += part[: 4 - len(self._rest)]
            return b""
        data = self._rest + part
        at = 0
        value = b""
        delimiter = self._delimiter
        while not self._is_whole:
            if self._field is None:
                end = data.find(b"\r\n\r\n", at, at + _HEAD_BYTES_MAX)
                if end < 0:
                    if len(data) - at >= _HEAD_BYTES_MAX:
                        raise _invalid(_MALFORMED)
                    break
                self._begin_field(_NAME.search(data, at, end))
                if self._field in {b"value", b"metadata"} and _ENCODED.search(data, at, end):
                    raise _invalid("A field of the form is encoded; send its bytes as they are")
                at = end + 4
            end = data.find(delimiter, at)
            while end >= 0 and not data.startswith((b"\r\n", b"--"), end + len(delimiter)):
                end = data.find(delimiter, end + 1)
            # The last bytes may be the start of a delimiter.
            content = data[at : max(at, len(data) - len(delimiter) - 1) if end < 0 else end]
            at += len(content)
            if self._field == b"value":
                value = content
            elif self._field == b"metadata":
                self._metadata += content
                if len(self._metadata) > API_BODY_BYTES_MAX:
                    bounded_metadata(self._metadata)  # raises: the metadata is too long
            if end < 0:
                break
            at += len(delimiter)
            self._field = None
            self._is_whole = data.startswith(b"--", at)
        self._rest = data[at : at + 4] if self._is_whole else data[at:]
        return value

    def _begin_field(self, name: re.Match[bytes] | None) -> None:
        self._field = b"" if name is None else name[1]
        if self._field in self._names and self._field in {b"value", b"metadata"}:
            raise _invalid(f"The body has two {self._field.decode()} fields")
        if len(self._names) == _FIELDS_MAX:
            raise _invalid(f"The body has more than {_FIELDS_MAX} fields")
        self._names.append(self._field[:16])

    def finish(self) -> bytes | None:
        """Check the form after its last piece. Return the text of its metadata, if it has any."""
        # Other bytes after the last delimiter show that it was a part of the value.
        if not self._is_whole or self._rest[2:].strip(b" \t\r\n"):
            raise _invalid(_MALFORMED)
        if b"value" not in self._names:
            raise _invalid("Missing value field")
        return self._metadata if b"metadata" in self._names else None


def _invalid(text: str) -> CloudflareError:
    return CloudflareError(400, GENERIC, text)
