"""The tables of kvp2p/docs/reference/settings.md and kvp2p/docs/reference/error-codes.md, made from
the code.
"""

import dataclasses
import inspect
import json
import re
from collections.abc import Iterator
from pathlib import Path

from kvp2p.runtime.config import NOT_SETTINGS, NodeConfig
from kvp2p.schema.error_statuses import ERROR_STATUSES
from tests.documents.document_tables import put_between, table_head, table_row

# The first word of this table that is a word of a setting's name gives its unit.
_UNITS = {
    "ms": "milliseconds",
    "s": "seconds",
    "seconds": "seconds",
    "second": "bytes a second",
    "bytes": "bytes",
    "port": "TCP port",
    "positions": "positions",
    "connections": "connections",
    "gateways": "processes",
}
_FIELD = re.compile(r"^((?:    #: .*\n)*)    (\w+): [^#\n]*(?:#: (.*))?$", re.MULTILINE)


def _settings(section: object) -> Iterator[str]:
    """Yield the table of one section. Raises ValueError if a setting has no `#:` comment."""
    assert dataclasses.is_dataclass(section)
    meanings = {
        name: " ".join(f"{above} {behind}".replace("#:", "").split())
        for above, name, behind in _FIELD.findall(inspect.getsource(type(section)))
    }
    yield from table_head("setting", "default", "unit", "meaning")
    for name in (field.name for field in dataclasses.fields(section)):
        default = getattr(section, name)
        if name in NOT_SETTINGS or dataclasses.is_dataclass(default):
            continue
        if not meanings.get(name):
            raise ValueError(f"the setting {name} needs a comment that begins with #:")
        # These two remarks are for maintainers.
        meaning = re.sub(r" Guess(\.|: .*)$| \[I\d+\]", "", meanings[name])
        unit = next((unit for word, unit in _UNITS.items() if word in name.split("_")), "")
        shown = "not set" if default is None else f"`{json.dumps(default)}`"
        yield table_row(f"`{name}`", shown, unit, meaning)


def settings() -> str:
    config = NodeConfig(directory=Path("/"))
    lines = ["", "## Without a section", "", *_settings(config), ""]
    for name in (field.name for field in dataclasses.fields(config)):
        if dataclasses.is_dataclass(section := getattr(config, name)):
            lines += [f"## [{name}]", "", *_settings(section), ""]
    return "\n".join(lines) + "\n"


def error_codes() -> str:
    rows = [
        table_row(f"`{code}`", str(error.status), "yes" if error.retryable else "no", error.meaning)
        for code, error in sorted(ERROR_STATUSES.items(), key=lambda item: item[1].status)
    ]
    return "\n".join(["", *table_head("code", "status", "retry", "meaning"), *rows, "", ""])


def put_settings_into(text: str) -> str:
    return put_between(text, "<!-- settings: begin -->", settings(), "<!-- settings: end -->")


def put_error_codes_into(text: str) -> str:
    return put_between(text, "<!-- codes: begin -->", error_codes(), "<!-- codes: end -->")
