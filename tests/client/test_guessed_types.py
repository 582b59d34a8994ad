"""The Content-Type that `kvp2p put --file` gives a value."""

import gzip
from collections.abc import Callable
from pathlib import Path

import pytest

from kvp2p import Client
from tests.cli.conftest import Result, run_command

pytestmark = pytest.mark.long

__all__ = ["run_command"]
TEXT = "Café".encode()


def test_guessed_text_type_has_the_charset_of_its_file(
    admin: Client, space: str, run_command: Callable[..., Result], tmp_path: Path
) -> None:
    for name, content, options, expected in (
        ("a.txt", TEXT, "", "text/plain; charset=utf-8"),
        ("a.js", TEXT, "", "/javascript; charset=utf-8"),
        ("long.html", ("a" + "é" * 600_000).encode(), "", "text/html; charset=utf-8"),
        ("a.css.gz", gzip.compress(TEXT), "--content-encoding gzip", "text/css; charset=utf-8"),
        ("old.html", "Café".encode("latin-1"), "", "text/html"),
        ("a.txt", TEXT, "--content-type text/csv", "text/csv"),
        ("a.png", TEXT, "", "image/png"),
    ):
        (tmp_path / name).write_bytes(content)
        run_command("put", space, name, "--file", str(tmp_path / name), *options.split())
        found = admin.find(space, name, linearizable=True)
        assert found is not None
        assert found.value == content
        assert found.headers["content-type"].endswith(expected)
