"""The headers of one request, as far as kvp2p reads them.

Decides: which headers are known, which may be repeated, and which requests are rejected because of
their headers.
Keeps true: no request can be understood in two ways: this module rejects
`Transfer-Encoding: gzip, chunked` and a repeated Host, which llhttp accepts.
In and out: header lines that llhttp has checked in; a `HeaderFields` out. It never changes, so a
connection reuses it while only unknown headers change, such as `traceparent`.
Source: RFC 9112 (2022) sections 3.2 and 6; RFC 9110 sections 10.1.1 and 13; *The
Idempotency-Key HTTP Header Field* (IETF draft, 2020 to 2025).
"""

import re
from functools import lru_cache
from itertools import groupby, product
from operator import itemgetter
from string import ascii_lowercase
from typing import Final

from kvp2p.core.data.operations import ACKNOWLEDGE_NAMES, Acknowledge
from kvp2p.core.data.row import VALUE_HEADERS
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import LOOKS_LIKE_ID, NamespaceId, Version, parse_version
from kvp2p.core.limits import (
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    IDEMPOTENCY_KEY_BYTES_MAX,
    KEY_WAIT_SECONDS_MAX,
    TTL_SECONDS_MIN,
)
from kvp2p.http.consistency import is_linearizable
from kvp2p.schema.validation.json_text import compact_metadata, require_metadata_size
from kvp2p.schema.validation.value_headers import encode_headers
from kvp2p.version import __version__

_CONDITIONS: Final = frozenset({b"if-match", b"if-none-match"})
_RANGES: Final = frozenset({b"range", b"if-range"})
_OPTIONS: Final = frozenset(
    b"kv-metadata kv-min-version kv-expires-in kv-expires-at kv-acknowledge kv-consistency"
    b" kv-wait kv-idempotency-key".split()
)
_USUAL: Final = frozenset(
    b"host authorization content-length content-type connection x-kv-namespace cf-kv-metadata"
    b" mf-url mf-header-cf-kv-metadata x-auth-key x-auth-user-service-key last-event-id"
    b" cache-control mf-binding mf-header-kv-consistency mf-header-kv-min-version".split()
)
# Headers that change what a write means, and that kvp2p does not implement, each with its advice.
_UNSUPPORTED: Final = {
    name: advice
    for names, advice in (
        (b"content-range", "a write replaces the whole value, so send all of it"),
        (
            b"content-encoding content-transfer-encoding",
            "nodes decode no body, and only the PUT of a key under /v1 stores a Content-Encoding",
        ),
        (
            b"content-md5 content-digest repr-digest digest",
            "nodes check no digest. Leave out the header; HTTPS protects the body on its way",
        ),
        (
            b"x-http-method-override x-http-method x-method-override",
            "send the request with the method itself",
        ),
        (b"if-unmodified-since", "values have no date. Use If-Match with a version, under /v1"),
    )
    for name in names.split()
}
_VALUE_HEADERS: Final = tuple(name.encode() for name in VALUE_HEADERS)
_NO_ENCODING: Final = frozenset({b"", b"identity", b"binary", b"8bit", b"7bit"})
# Only the writes of the native API follow these headers.
_NATIVE_ONLY: Final = (*sorted(_CONDITIONS), b"kv-metadata", b"kv-expires-in", b"kv-expires-at")
_KNOWN: Final = (
    _USUAL
    | _CONDITIONS
    | _RANGES
    | _OPTIONS
    | {b"transfer-encoding", b"expect", b"origin", b"prefer", *_UNSUPPORTED}
    | {b"idempotency-key", b"kv-namespace"}
)
# Any other header that begins with `KV-` is rejected: in a later release it may restrict a request.
# Clients that pass a response on may send these, which only responses or gateways have.
_IGNORED: Final = frozenset(
    b"kv-version kv-headers kv-lag kv-visible kv-repeated kv-client-address".split()
)
# The first four bytes of the names that must be read, in every mix of upper and lower case.
KNOWN_STARTS: Final = frozenset(
    bytes(start)
    for name in (*_KNOWN, *(b"kv-%c" % letter for letter in ascii_lowercase.encode()))
    for start in product(*zip(name[:4], name.upper(), strict=False))
)
# A pattern for the known names. `re` skips a branch fastest if it begins with a set of characters.
KNOWN_NAME: Final = b"(?:%b|[kK][vV]-[^:]*+)" % b"|".join(
    b"[%c%c](?i:%b)" % (first, first ^ 0x20, b"|".join(name[1:] for name in names))
    for first, names in groupby(sorted(_KNOWN), itemgetter(0))
)
# These headers are lists (RFC 9110), or are then rejected or ignored. Repeated values are joined.
_LISTS: Final = _CONDITIONS | _RANGES | {b"connection", b"cache-control", b"prefer", *_UNSUPPORTED}

# Numbers with more digits are rejected. They are out of range, unless they have many leading zeros.
_SECONDS_DIGITS_MAX: Final = 32
_IDEMPOTENCY_KEY: Final = re.compile(rb"[!-~]{1,%d}" % IDEMPOTENCY_KEY_BYTES_MAX)
_QUOTED: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"?')
_STRING: Final = re.compile(rb'"((?:[^"\\]|\\["\\])*+)"')  # RFC 8941 (2021), section 3.3.3
_ENTITY_TAG: Final = re.compile(rb'(?:W/)?"([\x21\x23-\x7e\x80-\xff]*)"')


@lru_cache(64)  # guess: the clients of a gateway send few combinations
def _value_headers(*texts: bytes | None) -> bytes:
    pairs = zip(VALUE_HEADERS, texts, strict=True)
    return encode_headers({name: text.decode("latin-1") for name, text in pairs if text})


@lru_cache(16)
def _prefers_async(text: bytes) -> bool:
    """Return whether a Prefer header has `respond-async` (RFC 7240, 2014, section 2)."""
    preferences = _QUOTED.sub(b"", text.lower()).split(b",")
    return b"respond-async" in [part.partition(b";")[0].strip(b" \t=") for part in preferences]


def _unknown_header(name: bytes) -> RequestError:
    return RequestError(
        "bad_request",
        f"kvp2p {__version__} does not know the header {name[:80].decode('latin-1')!r}; check its "
        "name, or upgrade this node",
    )


def _quoted_version(text: bytes) -> Version | None:
    return parse_version(text[1:-1]) if text[:1] == text[-1:] == b'"' else None


def _unquoted(text: bytes) -> bytes:
    """The standard has the value of Idempotency-Key in quotes, and most programs send none."""
    string = _STRING.fullmatch(text)
    return re.sub(rb"\\(.)", rb"\1", string[1]) if string else text


class HeaderFields:
    """The known headers of one request. Raises RequestError if they are ambiguous."""

    origin: bytes | None = None
    idempotency_key: bytes | None = None
    prefers_async = False
    is_chunked = expects_continue = has_conditions = has_options = has_range = False

    def __init__(self, lines: list[bytes]) -> None:
        values: dict[bytes, bytes] = {}
        for line in lines:
            name, _, value = line.partition(b":")
            name = name.lower()
            if name not in _KNOWN:
                if name.startswith(b"kv-") and name not in _IGNORED:
                    raise _unknown_header(name)
                continue
            if name not in values:
                values[name] = value.strip()
            elif name in _LISTS:
                values[name] += b", " + value.strip()
            else:
                raise RequestError("malformed_request", f"the header {name.decode()} is repeated")
        self.lines = lines
        self.values = values
        self.authorization = values.get(b"authorization", b"")
        self.namespace = values.get(b"x-kv-namespace")
        self.content_length = int(values.get(b"content-length", b"0").lstrip(b"0") or b"0")
        self.keeps_alive = self.is_usual = b"host" in values
        self.has_body = self.content_length > 0
        if (
            not _USUAL.issuperset(values)
            or values.get(b"connection", b"keep-alive") != b"keep-alive"
        ):
            self._read_unusual(values)

    def _read_unusual(self, values: dict[bytes, bytes]) -> None:
        self.is_usual = False
        self.origin = values.get(b"origin")
        self.is_chunked = b"transfer-encoding" in values
        self.has_body |= self.is_chunked
        self.expects_continue = b"expect" in values
        self.has_conditions = not _CONDITIONS.isdisjoint(values)
        self.has_options = not _OPTIONS.isdisjoint(values)
        self.has_range = b"range" in values
        self.prefers_async = b"prefer" in values and _prefers_async(values[b"prefer"])
        self.idempotency_key = values.get(b"kv-idempotency-key")
        if self.idempotency_key is None and b"idempotency-key" in values:
            self.idempotency_key = _unquoted(values[b"idempotency-key"])
        self.keeps_alive &= b"close" not in values.get(b"connection", b"").lower()
        if self.is_chunked and values[b"transfer-encoding"].lower() != b"chunked":
            raise RequestError("not_implemented", "the only supported transfer coding is chunked")
        if self.expects_continue and values[b"expect"].lower() != b"100-continue":
            raise RequestError(
                "expectation_failed", "the only supported value of Expect is 100-continue"
            )

    def require_understood(self, *, is_native: bool, stores_headers: bool) -> None:
        """Raise RequestError if a write has a header that would change it, but would be ignored."""
        for name, value in self.values.items():
            if stores_headers and name == b"content-encoding":
                continue
            is_encoding = name.endswith(b"-encoding")
            if name in _UNSUPPORTED and not (is_encoding and value.lower() in _NO_ENCODING):
                raise RequestError(
                    "unsupported_body" if is_encoding else "bad_request",
                    f"the header {name.decode()} is not supported; {_UNSUPPORTED[name]}",
                )
        if not is_native:
            self.reject_conditions(_NATIVE_ONLY, "has no effect here; it is for keys under /v1")

    def require_idempotency_key(self, *, has_effect: bool) -> None:
        """Raise RequestError if the idempotency key is invalid, or would be ignored."""
        name = "KV-Idempotency-Key" if b"kv-idempotency-key" in self.values else "Idempotency-Key"
        if not has_effect:
            raise RequestError(
                "bad_request",
                f"{name} has no effect here; it is for the PUT and the DELETE of a key "
                "under /v1, and for an atomic write",
            )
        if not _IDEMPOTENCY_KEY.fullmatch(self.idempotency_key or b""):
            raise RequestError(
                "bad_request",
                f"{name} must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII "
                "characters, and no space; use a UUID",
                IDEMPOTENCY_KEY_BYTES_MAX,
            )

    def expected_namespace(self) -> NamespaceId | None:
        """Return the id in KV-Namespace, or None. That of a response, passed on, also has a title.

        Raises RequestError `bad_namespace`.
        """
        text = self.values.get(b"kv-namespace")
        if text is None or b" " in text:
            return None
        if not LOOKS_LIKE_ID.fullmatch(digits := text.decode("latin-1")):
            raise RequestError("bad_namespace", "KV-Namespace must be an id: 32 hex digits")
        return NamespaceId(bytes.fromhex(digits))

    def unsupported_lines(self) -> list[bytes]:
        """Return the header lines for which a Workers binding must refuse a write."""
        names = (*_UNSUPPORTED, b"kv-idempotency-key")
        return [b"%b:%b" % header for header in self.values.items() if header[0] in names]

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
        return text.strip() == b"*" or any(tag[1] == version for tag in _ENTITY_TAG.finditer(text))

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

    def value_headers(self) -> bytes:
        """Return the header lines that a value keeps. Raises RequestError `bad_headers`."""
        return _value_headers(*map(self.values.get, _VALUE_HEADERS))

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
