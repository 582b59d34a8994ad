"""Finds in the audit log who has written a version.

Keeps true: only the end of each file is searched, one block at a time, so a search needs limited
time and memory [I9].
The call reads files, so it belongs in a thread.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from kvp2p.core.limits import AUDIT_SEARCH_BYTES_MAX

_BLOCK_BYTES: Final = 256 * 1024  # other threads wait while one is searched, for about 0.3 ms
# No key can look like this, because its quotes are escaped.
_VERSION: Final = re.compile(rb',"version":"([0-9a-f]{40})"')


class LoggedAuthor(Struct, frozen=True, omit_defaults=True):
    """Who has written a version. `schema/documents.py` explains the fields, at `Author`."""

    token: str
    token_id: str
    subject: str = ""
    rule: str = ""
    is_unverified: bool = False


def find_authors(paths: Iterable[Path], versions: Iterable[str]) -> dict[str, LoggedAuthor]:
    """Return the authors of the versions, in hex, that the files have. A missing file has none.

    Raises OSError if a file cannot be read.
    """
    wanted = {version.encode() for version in versions}
    authors: dict[str, LoggedAuthor] = {}
    for path in paths:
        with suppress(FileNotFoundError):
            for block in _blocks_from_the_end(path):
                for version in wanted.intersection(_VERSION.findall(block)):
                    if author := _author(block, block.find(b',"version":"%b"' % version)):
                        authors[version.decode()] = author
                        wanted.remove(version)
                if not wanted:
                    return authors
    return authors


def _blocks_from_the_end(path: Path) -> Iterator[bytes]:
    """Yield the end of a file in blocks of whole lines, the last block first."""
    with path.open("rb") as file:
        end = file.seek(0, 2)
        stop = end - AUDIT_SEARCH_BYTES_MAX
        while end > stop:
            start = file.seek(max(0, end - _BLOCK_BYTES))
            block = file.read(end - start)
            first_line_at = block.find(b"\n") + 1 if start else 0
            yield block[first_line_at:]
            if not start:
                return
            end = start + min(first_line_at, _BLOCK_BYTES * 3 // 4)  # a damaged line may be longer


def _author(block: bytes, at: int) -> LoggedAuthor | None:
    line = block[block.rfind(b"\n", 0, at) + 1 :].partition(b"\n")[0]
    try:
        fields = json.loads(line)
        rule = fields.get("rule", "")
        if "claimed_as" in fields:
            return LoggedAuthor("", "", fields["claimed_as"], rule, is_unverified=True)
        subject = fields.get("signed_in_as", "")
        return LoggedAuthor(fields.get("token_name", ""), fields["token_id"], subject, rule)
    except ValueError, KeyError:
        return None  # the line is unfinished, or the write came through a port without tokens
