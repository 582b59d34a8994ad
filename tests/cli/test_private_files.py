"""Only its owner can read a file that a command creates with values, from its first byte on."""

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.atomic_file import replace_atomically
from tests.system.edges.rig import edge_cluster


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(file: Path) -> int:
    return stat.S_IMODE(file.stat().st_mode)


def test_replaced_file_gets_its_old_permissions_only_when_it_is_complete(tmp_path: Path) -> None:
    (file := tmp_path / "app.conf").touch(0o644)
    with replace_atomically(file) as stream:
        assert stat.S_IMODE(os.fstat(stream.fileno()).st_mode) == 0o600
    assert mode_of(file) == 0o644


@pytest.mark.long
def test_output_of_each_command_is_private(tmp_path: Path) -> None:
    with edge_cluster() as cluster:
        cluster.admin.put("secrets", "password", "hunter2")
        cluster.admin.set_site("shop", queue=["menu"])
        edge = cluster.join_edge("till", site="shop")
        for name, command in {
            "value": ("get", "secrets", "password"),
            "keys": ("export", "secrets"),
            "outbox": ("outbox", "export", "--dir", str(edge.directory)),
        }.items():
            done = cluster.member.command(*command, "--output", str(tmp_path / name))
            assert (done.returncode, done.stdout) == (0, ""), done.stderr
            assert mode_of(tmp_path / name) == 0o600, name
    assert json.loads((tmp_path / "outbox").read_text())["edge"] == "till"
