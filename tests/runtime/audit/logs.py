"""Helpers for tests that read an audit log."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings


def lines_of(file: Path) -> list[dict[str, Any]]:
    """Return the lines of an audit log. Each must be a complete JSON object."""
    text = file.read_text("ascii") if file.exists() else ""
    assert text.endswith("\n") or not text, "the last line is incomplete"
    return [json.loads(line) for line in text.splitlines()]


@contextmanager
def opened(directory: Path, **settings: Any) -> Iterator[AuditLog]:
    """Open an audit log, and close it at the end."""
    log = AuditLog(AuditSettings(**settings), directory, "n1")
    try:
        yield log
    finally:
        log.close()
