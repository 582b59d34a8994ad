"""Writes the files that tests import."""

import json
from pathlib import Path
from typing import Any


def bulk_file(directory: Path, entries: Any) -> str:
    path = directory / "bulk.json"
    path.write_text(json.dumps(entries), encoding="utf-8")
    return str(path)
