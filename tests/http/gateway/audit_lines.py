"""Reads the audit log of a gateway."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.http.gateway.rig import Rig
from tests.runtime.audit.logs import lines_of
from tests.waiting import until


async def logged(r: Rig, file: Path, count: int) -> list[dict[str, Any]]:
    """Wait until the log has this many lines. Return them without the fields that never differ."""
    await until(lambda: r.gateway._audit.samples()["kvp2p_audit_lines_total"] >= count)
    lines = lines_of(file)
    assert len(lines) == count, lines
    return [
        {name: value for name, value in line.items() if name not in {"time", "node"}}
        for line in lines
    ]


def summary(line: Mapping[str, Any]) -> tuple[str, str, str, int]:
    return line["operation"], line.get("key", ""), line["outcome"], line["status"]
