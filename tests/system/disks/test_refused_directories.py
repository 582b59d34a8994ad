"""`kvp2p serve` exits with 3 for a data directory that it cannot use, and names the next step."""

import errno
import os
from pathlib import Path

import msgspec
import pytest

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.row import encode_plain_row
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.supervisor.startup_checks import lock_directory
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.store_format import FORMAT_KEY, StoreFormat
from kvp2p.version import CLUSTER_VERSIONS, __version__
from tests.programs import KVP2P, run_program
from tests.store.disk_shim import shim_environment
from tests.system.cluster.rig import free_ports

pytestmark = pytest.mark.slow


@pytest.fixture
def directory(short_tmp_path: Path) -> Path:
    """Return the data directory of a leader that was never started."""
    return create_cluster(short_tmp_path / "n1", "n1", free_ports()).directory


def serve(directory: Path, environment: dict[str, str] | None = None) -> str:
    """Run `kvp2p serve`, which must exit with 3, and return its stderr."""
    done = run_program([*KVP2P, "serve", "--dir", directory], env=environment)
    assert done.returncode == 3, done.stderr
    assert done.stdout == ""
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.mark.long
@pytest.mark.parametrize("is_upgraded", [True, False])
def test_newer_cluster_version_is_refused_and_no_file_changes(
    directory: Path, *, is_upgraded: bool
) -> None:
    with LmdbStore.open(directory / "store") as store, store.write() as txn:
        txn.put_row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, encode_plain_row(b"99", txn.position))
        if is_upgraded:
            txn.tables.put(META, FORMAT_KEY, msgspec.json.encode(StoreFormat(99, 1, "7.1.0", 99)))

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}

    before = files()
    wanted = "kvp2p 7.1.0 or newer" if is_upgraded else "a newer kvp2p"
    assert serve(directory) == (
        f"kvp2p: the store in {directory / 'store'} has cluster version 99, but kvp2p {__version__}"
        f" supports only {CLUSTER_VERSIONS}. Upgrade to {wanted}; nothing was changed\n"
    )
    assert files() == before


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
