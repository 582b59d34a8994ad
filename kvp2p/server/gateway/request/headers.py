"""The headers of one request, as far as kvp2p reads them.

Decides: which headers are known, which may be repeated, and which requests are rejected because of
their headers.
Keeps true: [I9] the headers are limited in number and bytes. No request can be understood in two
ways: this module rejects `Transfer-Encoding: gzip, chunked` and a repeated Host, which httptools
accepts.
In and out: header pairs from httptools in; a `HeaderFields` out. Most clients send the same
headers with every request, so a connection reuses its last `HeaderFields` if the pairs are equal.
Source: RFC 9112 (2022) sections 3.2 and 6; RFC 9110 sections 10.1.1 and 13.
"""

from __future__ import annotations

import re
from typing import Final

from kvp2p.core.data.operations import ACKNOWLEDGE_NAMES, Acknowledge
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import Version
from kvp2p.core.limits import (
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    HTTP_HEADER_BYTES_MAX,
    HTTP_HEADERS_MAX,
    KEY_WAIT_SECONDS_MAX,
    TTL_SECONDS_MIN,
)
from kvp2p.server.http.consistency import is_linearizable
from kvp2p.server.http.json_text import compact_metadata, require_metadata_size

Pairs = list[tuple[bytes, bytes]]

_KNOWN: Final = frozenset(
    b"host authorization content-length transfer-encoding expect connection"
    b" if-match if-none-match kv-metadata kv-min-version kv-expires-in kv-expires-at"
    b" kv-acknowledge x-kv-namespace cf-kv-metadata mf-url mf-header-cf-kv-metadata"
    b" kv-consistency kv-wait last-event-id origin".split()
)
# These headers are lists (RFC 9110). If one is repeated, its values are added to the list.
_LISTS: Final = frozenset({b"connection", b"if-none-match", b"if-match"})
# Requests with one of these headers are not served by the hot path.
_SPECIAL: Final = _KNOWN - {b"host", b"authorization", b"content-length", b"connection"}

# Numbers with more digits are rejected. They are out of range, unless they have many leading zeros.
_SECONDS_DIGITS_MAX: Final = 32
_VERSION: Final = re.compile(rb"[0-9a-f]{40}")
_ENTITY_TAG: Final = re.compile(rb'(?:W/)?"([\x21\x23-\x7e\x80-\xff]*)"')


def parse_version(text: bytes) -> Version | None:
    """Return the version with these 40 lower-case hex digits, or None for any other text."""
    return Version(bytes.fromhex(text.decode("ascii"))) if _VERSION.fullmatch(text) else None


def _quoted_version(text: bytes) -> Version | None:
    return parse_version(text[1:-1]) if text[:1] == text[-1:] == b'"' else None


class HeaderFields:
    """The known headers of one request.

    With an `error`, close the connection: the end of this request is unclear.
    """

    __slots__ = (
        "authorization",
        "content_length",
        "error",
        "expects_continue",
        "has_host",
        "has_keep_alive",
        "is_chunked",
        "is_plain",
        "values",
    )

    def __init__(self, pairs: Pairs) -> None:
        self.values: dict[bytes, bytes] = {}
        self.error: RequestError | None = None
        try:
            self._read(pairs)
        except RequestError as error:
            self.error = error
        values = self.values
        self.authorization = values.get(b"authorization", b"")
        self.content_length = int(values.get(b"content-length", b"0")) if self.error is None else 0
        self.is_chunked = b"transfer-encoding" in values
        self.expects_continue = b"expect" in values
        self.has_host = b"host" in values
        self.has_keep_alive = b"keep-alive" in values.get(b"connection", b"").lower()
        self.is_plain = self.error is None and self.has_host and values.keys().isdisjoint(_SPECIAL)

    def _read(self, pairs: Pairs) -> None:
        if len(pairs) > HTTP_HEADERS_MAX:
            raise RequestError(
                "headers_too_large",
                f"the request has {len(pairs)} headers; the limit is {HTTP_HEADERS_MAX}",
                HTTP_HEADERS_MAX,
            )
        total = sum(len(name) + len(value) + 4 for name, value in pairs)
        if total > HTTP_HEADER_BYTES_MAX:
            raise RequestError(
                "headers_too_large",
                f"the headers are {total} bytes; the limit is {HTTP_HEADER_BYTES_MAX}",
                HTTP_HEADER_BYTES_MAX,
            )
        values = self.values
        for mixed_name, value in pairs:
            name = mixed_name.lower()
            if name not in _KNOWN:
                continue
            if name not in values:
                values[name] = value.rstrip(b" \t")
            elif name in _LISTS:
                values[name] += b", " + value
            else:
                raise RequestError(
                    "malformed_request", f"the header {name.decode('ascii')} is repeated"
                )
        coding = values.get(b"transfer-encoding", b"chunked")
        if coding.lower() != b"chunked":
            raise RequestError("not_implemented", "the only supported transfer coding is chunked")
        expectation = values.get(b"expect", b"100-continue")
        if expectation.lower() != b"100-continue":
            raise RequestError(
                "expectation_failed", "the only supported value of Expect is 100-continue"
            )

    def min_version(self) -> Version | None:
        """Return KV-Min-Version, or None. Raises RequestError `bad_version`."""
        text = self.values.get(b"kv-min-version")
        if text is None:
            return None
        version = parse_version(text)
        if version is None:
            raise RequestError(
                "bad_version",
                "KV-Min-Version must be a version as in KV-Version: 40 lower-case hex digits",
            )
        return version

    def is_linearizable(self) -> bool:
        """Return whether KV-Consistency asks for a linearizable read. Raises RequestError."""
        return is_linearizable(self.values.get(b"kv-consistency", b"local"))

    def require_local(self, what: str) -> None:
        """Raise RequestError if a request that cannot be linearizable asks for it."""
        if self.is_linearizable():
            raise RequestError(
                "bad_request",
                f"{what} cannot be linearizable; send KV-Consistency with a plain GET under /v1",
            )

    def wait(self) -> tuple[int, Version | None] | None:
        """Return the seconds of KV-Wait and the version of If-None-Match, or None without KV-Wait.

        Raises RequestError `bad_request` or `bad_condition`.
        """
        text = self.values.get(b"kv-wait")
        if text is None:
            return None
        if not (text.isdigit() and len(text) <= 9 and 1 <= int(text) <= KEY_WAIT_SECONDS_MAX):
            raise RequestError(
                "bad_request",
                f"KV-Wait must be a whole number of seconds from 1 to {KEY_WAIT_SECONDS_MAX}",
                KEY_WAIT_SECONDS_MAX,
            )
        tag = self.values.get(b"if-none-match")
        known = None if tag is None else _quoted_version(tag.removeprefix(b"W/"))
        if tag is not None and known is None:
            raise RequestError(
                "bad_condition",
                'with KV-Wait, If-None-Match must be one version in quotes: "40 lower-case hex '
                'digits". Without it, the request waits until the key exists',
            )
        return int(text), known

    def if_match(self) -> Version | bool | None:
        """Return the version in If-Match, True for `*`, or None without the header."""
        text = self.values.get(b"if-match")
        if text is None or text == b"*":
            return None if text is None else True
        version = _quoted_version(text)
        if version is None:
            raise RequestError(
                "bad_condition",
                'If-Match must be * or one version in quotes: "40 lower-case hex digits"',
            )
        return version

    def if_none_match(self, version: bytes) -> bool:
        """Return whether If-None-Match is `*` or contains this version (40 hex digits)."""
        text = self.values.get(b"if-none-match")
        if text is None:
            return False
        return text.strip() == b"*" or any(one[1] == version for one in _ENTITY_TAG.finditer(text))

    def reject_conditions(self, names: tuple[bytes, ...], why: str) -> None:
        """Raise RequestError if the request has one of these headers.

        `why` is the end of the error message, such as "has no effect on DELETE".
        """
        for name in names:
            if name in self.values:
                raise RequestError("bad_condition", f"{name.decode('ascii')} {why}")

    def expiry(self) -> tuple[int, int]:
        """Return KV-Expires-At in unix seconds and KV-Expires-In in seconds; 0 means not set.

        If both are sent, only KV-Expires-In counts. Raises RequestError `bad_expiry` for values out
        of range. The leader checks later whether the time is too soon by its clock.
        """
        expires_in = self._seconds(b"kv-expires-in", TTL_SECONDS_MIN, EXPIRES_IN_MAX)
        expires_at = self._seconds(b"kv-expires-at", 1, EXPIRES_AT_MAX)
        return 0 if expires_in else expires_at, expires_in

    def _seconds(self, name: bytes, least: int, most: int) -> int:
        text = self.values.get(name)
        if text is None:
            return 0
        seconds = int(text) if text.isdigit() and len(text) <= _SECONDS_DIGITS_MAX else -1
        if not least <= seconds <= most:
            shown = text[:40].decode("ascii", "backslashreplace")
            what = "seconds from now" if name == b"kv-expires-in" else "unix seconds"
            raise RequestError(
                "bad_expiry",
                f"{name.decode('ascii')} must be {what}, a whole number from {least} to {most}, "
                f"not {shown!r}",
                most if seconds > most else least,
            )
        return seconds

    def acknowledge(self) -> Acknowledge:
        """Return KV-Acknowledge. Raises RequestError `bad_request` for an unknown value."""
        value = self.values.get(b"kv-acknowledge")
        if value is None:
            return Acknowledge.DEFAULT
        text = value.decode("ascii", "backslashreplace")
        if text not in ACKNOWLEDGE_NAMES:
            raise RequestError(
                "bad_request",
                f"KV-Acknowledge must be majority or all, not {text[:40]!r}; "
                "no write is acknowledged before a majority of the voters has it",
            )
        return ACKNOWLEDGE_NAMES[text]

    def metadata(self) -> bytes | None:
        """Return KV-Metadata as compact UTF-8 JSON, or None if it is null or missing.

        Raises RequestError `bad_metadata` or `metadata_too_large`.
        """
        text = self.values.get(b"kv-metadata")
        if text is None:
            return None
        try:
            compact = compact_metadata(text)
        except ValueError as error:
            raise RequestError("bad_metadata", "KV-Metadata must be valid JSON in UTF-8") from error
        return None if compact is None else require_metadata_size(compact)
