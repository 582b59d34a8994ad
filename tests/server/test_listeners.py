"""Unix listeners: their file mode, and files at their path."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from kvp2p.server.listeners import open_unix_listener


def test_listener_replaces_an_old_socket_and_sets_the_file_mode(
    short_tmp_path: Path,
) -> None:
    path = short_tmp_path / "s"
    open_unix_listener(str(path), backlog=1, mode=0o666).close()
    with open_unix_listener(str(path), backlog=1, mode=0o600):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_listener_keeps_a_regular_file_at_its_path(short_tmp_path: Path) -> None:
    path = short_tmp_path / "s"
    path.write_text("mine")
    with pytest.raises(OSError, match="in use"):
        open_unix_listener(str(path), backlog=1, mode=0o600)
    assert path.read_text() == "mine"
