"""Finds in the audit log which token has written a version.

Keeps true: I9. Only the end of the file is searched, one block at a time.
The call reads a file, so it belongs in a thread.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.core.ids import Version
from kvp2p.core.limits import AUDIT_SEARCH_BYTES_MAX

_BLOCK_BYTES: Final = 256 * 1024  # other threads wait while one is searched, for about 0.3 ms
# No key can look like this, because its quotes are escaped.
_VERSION: Final = re.compile(rb',"version":"([0-9a-f]{40})"')


class LoggedAuthor(NamedTuple):
    """The token with which a version was written."""

    token: str
    token_id: str


def find_authors(path: Path, versions: Iterable[Version]) -> dict[Version, LoggedAuthor]:
    """Return the authors of the versions that the file has. A missing file has none."""
    wanted = {version.hex().encode(): version for version in versions}
    authors: dict[Version, LoggedAuthor] = {}
    with suppress(OSError):
        for block in _blocks_from_the_end(path):
            for found in _VERSION.finditer(block):
                version = wanted.pop(found[1], None)
                if version is not None and (author := _author(block, found.start())):
                    authors[version] = author
            if not wanted:
                break
    return authors


def _blocks_from_the_end(path: Path) -> Iterator[bytes]:
    """Yield the end of a file in blocks of whole lines, the last block first."""
    with path.open("rb") as file:
        end = file.seek(0, 2)
        for _ in range(AUDIT_SEARCH_BYTES_MAX // _BLOCK_BYTES):
            start = file.seek(max(0, end - _BLOCK_BYTES))
            block = file.read(end - start)
            first_line_at = block.find(b"\n") + 1 if start else 0
            yield block[first_line_at:]
            if not start:
                return
            end = start + first_line_at


def _author(block: bytes, at: int) -> LoggedAuthor | None:
    line = block[block.rfind(b"\n", 0, at) + 1 :].partition(b"\n")[0]
    try:
        fields = json.loads(line)
        return LoggedAuthor(fields.get("token_name", ""), fields["token_id"])
    except (ValueError, KeyError):
        return None  # the line is unfinished, or the write came through a port without tokens
