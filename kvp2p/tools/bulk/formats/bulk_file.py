"""Writes a file for `kvp2p import`: for `export`, `undo` and the export of journals.

`entries.py` describes the format, and reads it.
"""

import json
from collections.abc import Mapping
from typing import Any, Final, TextIO

from kvp2p.client import ValueInfo
from kvp2p.tools.output import value_fields, without_none

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False)


class BulkFile:
    """Writes the entries of a bulk file to a stream, one in each line."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream
        self.count = 0

    def add(
        self,
        key: str,
        value: bytes,
        metadata: Any,
        expires_at: int | None,
        headers: Mapping[str, str],
        *,
        delete_if_expired: bool = False,
    ) -> None:
        options = {
            "metadata": metadata,
            "headers": headers or None,
            "expiration": expires_at,
            "delete_if_expired": delete_if_expired or None,
        }
        self._add_entry({"key": key, **value_fields(value), **without_none(options)})

    def add_delete(self, key: str) -> None:
        self._add_entry({"key": key, "delete": True})

    def _add_entry(self, document: dict[str, Any]) -> None:
        text = _ENCODER.encode(document)
        self.stream.write((",\n" if self.count else "[\n") + text)
        self.count += 1

    def add_version(self, key: str, value: bytes, info: ValueInfo) -> None:
        self.add(key, value, info.metadata, info.expires_at, info.headers)

    def end(self) -> None:
        self.stream.write("\n]\n" if self.count else "[]\n")
