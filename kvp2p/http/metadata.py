"""Converts metadata between the JSON of clients and the compact JSON of the store."""

from __future__ import annotations

import json

from kvp2p.errors import RequestError
from kvp2p.http.json_text import strict_json
from kvp2p.limits import METADATA_BYTES_MAX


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
        compact = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    except RecursionError as error:  # the encoder accepts a little less nesting than the parser
        raise ValueError("it is nested too deeply") from error
    try:
        return compact.encode("utf-8")
    # JavaScript strings may contain half a surrogate pair, which UTF-8 cannot express.
    except UnicodeEncodeError:
        return json.dumps(value, separators=(",", ":")).encode("ascii")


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
    if metadata.isascii():
        return metadata.replace(b"\x7f", b"\\u007f")
    return (
        json.dumps(json.loads(metadata), separators=(",", ":"))
        .encode("ascii")
        .replace(b"\x7f", b"\\u007f")
    )
