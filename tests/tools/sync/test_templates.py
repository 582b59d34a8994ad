"""Templates see values as data, stay in their sandbox, and fail for undefined names."""

from pathlib import Path

import pytest

from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.templates import FileTemplate
from tests.system.delivery.rig import write_files

KEYS = {"db": b'{"port": 1}', "code": b"{{ 1 + 1 }}", "binary": b"\xff"}


def rendered(folder: Path, text: str) -> bytes:
    write_files(folder, {"t.j2": text.encode()})
    parts: list[bytes] = []
    FileTemplate(f"{folder}/t.j2").render(KEYS.__getitem__, KEYS, parts.append)
    return b"".join(parts)


def test_values_are_data_and_are_never_rendered(tmp_path: Path) -> None:
    text = '{{ keys.code }} {{ (keys["db"] | fromjson).port }} {{ keys.get("x", 2) }}\n'
    assert rendered(tmp_path, text) == b"{{ 1 + 1 }} 1 2\n"


@pytest.mark.parametrize(
    "expression",
    [
        *("port", "[port]", "keys.port", "keys.items", 'keys["items"] ~ ""', 'keys["t.j2"]'),
        *("keys._read", "''.__class__.__mro__", "keys.binary", "keys.code | fromjson"),
        "keys.code * 3_000_000",
    ],
)
def test_undefined_or_forbidden_expression_is_refused(tmp_path: Path, expression: str) -> None:
    with pytest.raises(StateRefused, match="the template of t has failed"):
        rendered(tmp_path, "{{ " + expression + " }}")
