"""`kvp2p serve` exits with 3 for a data directory that it cannot use, and names the next step."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.supervisor.startup_checks import lock_directory
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.meta import FORMAT_KEY
from scripts.programs.cluster.ports import choose_ports
from tests.store.disk_shim import shim_environment

pytestmark = pytest.mark.slow


@pytest.fixture
def directory(short_tmp_path: Path) -> Path:
    """Return the data directory of a leader that was never started."""
    names = ("data_port", "mesh_port")
    return create_cluster(
        short_tmp_path / "n1", "n1", dict(zip(names, choose_ports(2), strict=True))
    ).directory


def serve(directory: Path, environment: dict[str, str] | None = None) -> str:
    """Run `kvp2p serve`, which must exit with 3, and return its stderr."""
    command = [
        sys.executable,
        "-c",
        "from kvp2p.cli.main import main; main()",
        "serve",
        "--dir",
        str(directory),
    ]
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=90, check=False
    )
    assert done.returncode == 3, done.stderr
    assert done.stdout == ""
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.mark.long
def test_other_format_is_refused_with_the_next_step(directory: Path) -> None:
    with lmdb.open(str(directory / "store"), max_dbs=16, lib_version=0) as environment:
        table = environment.open_db(META.encode())
        with environment.begin(write=True) as transaction:
            transaction.put(FORMAT_KEY, b'{"format":99,"made_by":"7.1.0"}', db=table)
    stderr = serve(directory)
    assert "child_cannot_start" in stderr
    assert "store has format 99, made by kvp2p 7.1.0" in stderr
    assert "Use the kvp2p that made it" in stderr


def test_directory_of_a_running_node_is_refused_with_the_process_id(directory: Path) -> None:
    lock = lock_directory(directory / "lock")
    try:
        stderr = serve(directory)
    finally:
        os.close(lock)
    assert stderr == (
        f"kvp2p: {directory} is in use by the node of process {os.getpid()}; stop that node first\n"
    )


@pytest.mark.parametrize(
    "number", [errno.EROFS, pytest.param(errno.EACCES, marks=pytest.mark.long)]
)
def test_read_only_directory_is_refused_before_any_process_starts(
    directory: Path, disk_shim: Path, number: int
) -> None:
    # The shim lets the node fail to open its lock file, as in a read-only directory. Removing
    # permissions would not stop root, and not every user may mount a read-only file system.
    faults = directory.with_name("faults")
    faults.write_text(f"open {number}\n")
    stderr = serve(directory, shim_environment(disk_shim, "/lock", faults=faults))
    assert stderr.startswith(
        f"kvp2p: {directory} cannot be written ({os.strerror(number)}). Make it writable"
    )
    assert "child_started" not in stderr
