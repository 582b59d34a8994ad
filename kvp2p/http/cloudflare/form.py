"""Reads the form in which wrangler and Cloudflare's SDKs send a value with its metadata.

The body is multipart/form-data (RFC 7578), and its value may have 25 MiB. So it is parsed while it
arrives: python-multipart finds the fields, and reports their headers and bytes to `ValueForm`.

Keeps true:
* Only the fields `value` and `metadata` are used. The value is never converted, whatever the
  content type of its field is. So an encoded field, such as one in base64, is rejected.
* The value is passed on piece by piece, and not kept. All other parts are limited [I9].
"""

import logging
import re
from contextlib import suppress
from typing import Final

from python_multipart import MultipartParser
from python_multipart.exceptions import FormParserError

from kvp2p.core.limits import API_BODY_BYTES_MAX
from kvp2p.http.cloudflare.errors import GENERIC, CloudflareError
from kvp2p.http.cloudflare.parameters import bounded_metadata

_MALFORMED: Final = "The body is not valid multipart/form-data"
_HEAD_BYTES_MAX: Final = 8 * 1024  # the headers of one field; guess
_HEADERS_MAX: Final = 16  # of one field; guess
_FIELDS_MAX: Final = 100  # guess
_FORM: Final = re.compile(rb"multipart/form-data[ \t]*+(?:;|\Z)", re.IGNORECASE)
# The library's `parse_options_header` loops over each character, and is ten times slower.
_BOUNDARY: Final = re.compile(rb';[ \t]*+(?i:boundary)="?([^";]{1,256})')
_NAME: Final = re.compile(rb'[^;]*+(?:;(?:"[^"]*+"|[^";])*+)*?;[ \t]*+(?i:name)="?([^";]*)')
_ENCODING_HEADERS: Final = (b"content-encoding", b"content-transfer-encoding")
_NOT_ENCODED: Final = (b"", b"identity", b"binary", b"7bit", b"8bit")
_USED_FIELDS: Final = (b"value", b"metadata")

# It would print a line for each invalid body, outside the gateway's log.
logging.getLogger("python_multipart.multipart").disabled = True


def form_of(content_type: bytes) -> ValueForm | None:
    """Return a reader for a body of this type, or None if the body is not a form."""
    if not _FORM.match(content_type):
        return None
    boundary = _BOUNDARY.search(content_type)
    return ValueForm(b"" if boundary is None else boundary[1].rstrip())


class ValueForm:
    """A form that arrives in pieces. Its methods raise CloudflareError if it is invalid."""

    def __init__(self, boundary: bytes) -> None:
        self._fields = fields = _Fields()
        self._last_delimiter = b"\r\n--%b--" % boundary
        self._tail = b"\r\n"  # of the body so far; the last delimiter may have begun in it
        self._epilogue = b""  # the first bytes after the last delimiter
        self._parser: MultipartParser | None = None
        with suppress(FormParserError):  # the boundary is invalid, which `finish` reports
            if boundary:
                self._parser = MultipartParser(
                    boundary,
                    {
                        "on_header_field": fields.add_header_name,
                        "on_header_value": fields.add_header_value,
                        "on_header_end": fields.end_header,
                        "on_headers_finished": fields.begin_content,
                        "on_part_data": fields.add_content,
                        "on_end": fields.end,
                    },
                    max_header_count=_HEADERS_MAX,
                    max_header_size=_HEAD_BYTES_MAX,
                )

    def feed(self, part: bytes) -> bytes:
        """Parse the next piece of the body, and return the bytes of the value in it."""
        fields = self._fields
        if fields.has_ended or self._parser is None:
            self._epilogue += part[: 2 - len(self._epilogue)]
            return b""
        try:
            self._parser.write(part)
        except FormParserError as error:
            raise _invalid(_MALFORMED) from error
        if fields.has_ended:  # the parser drops the epilogue, and does not say where it begins
            self._epilogue = (self._tail + part).partition(self._last_delimiter)[2][:2]
        size = len(self._last_delimiter)
        self._tail = (self._tail + part[-size:])[-size:]
        value = b"".join(fields.value_pieces)
        fields.value_pieces.clear()
        return value

    def finish(self) -> bytes | None:
        """Check the form after its last piece. Return the text of its metadata, if it has any."""
        fields = self._fields
        # Other bytes after the last delimiter show that it was a part of the value.
        if not fields.has_ended or self._epilogue.strip(b" \t\r\n"):
            raise _invalid(_MALFORMED)
        if b"value" not in fields.names:
            raise _invalid("Missing value field")
        return bytes(fields.metadata) if b"metadata" in fields.names else None


class _Fields:
    """The callbacks of the parser. Those with bytes may be called several times for one item."""

    def __init__(self) -> None:
        self.names: list[bytes] = []  # the last is the current field; b"" for an unused one
        self.value_pieces: list[bytes] = []
        self.metadata = bytearray()
        self.has_ended = False
        self._header_name = self._header_value = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._head_bytes = 0

    def add_header_name(self, data: bytes, start: int, end: int) -> None:
        self._header_name += data[start:end]

    def add_header_value(self, data: bytes, start: int, end: int) -> None:
        self._header_value += data[start:end]

    def end_header(self) -> None:
        self._head_bytes += len(self._header_name) + len(self._header_value)
        if self._head_bytes > _HEAD_BYTES_MAX:
            raise _invalid(_MALFORMED)
        self._headers.append((self._header_name.lower(), self._header_value.strip()))
        self._header_name = self._header_value = b""

    def begin_content(self) -> None:
        headers, self._headers, self._head_bytes = self._headers, [], 0
        if len(self.names) == _FIELDS_MAX:
            raise _invalid(f"The body has more than {_FIELDS_MAX} fields")
        named = _NAME.match(dict(headers).get(b"content-disposition", b""))
        if named is None or (name := named[1]) not in _USED_FIELDS:
            name = b""
        elif name in self.names:
            raise _invalid(f"The body has two {name.decode()} fields")
        elif any(
            header in _ENCODING_HEADERS and value.lower() not in _NOT_ENCODED
            for header, value in headers
        ):
            raise _invalid("A field of the form is encoded; send its bytes as they are")
        self.names.append(name)

    def add_content(self, data: bytes, start: int, end: int) -> None:
        if self.names[-1] == b"value":
            self.value_pieces.append(data[start:end])
        elif self.names[-1] == b"metadata":
            self.metadata += data[start:end]
            if len(self.metadata) > API_BODY_BYTES_MAX:
                bounded_metadata(bytes(self.metadata))  # raises: the metadata is too long

    def end(self) -> None:
        self.has_ended = True


def _invalid(text: str) -> CloudflareError:
    return CloudflareError(400, GENERIC, text)
