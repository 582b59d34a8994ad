"""Decides which tests run in the same process when pytest-xdist uses several processes."""

from __future__ import annotations

from xdist.scheduler import LoadScopeScheduling

# All files of one of these folders use the same cluster, or the same S3 server.
FOLDERS_OF_ONE_PROCESS = (
    "tests/system/bad_input",
    "tests/system/cluster",
    "tests/system/conformance",
    "tests/system/seaweedfs",
    "tests/client",
)
# The tests of these folders share nothing, and some take long. So each may run in any process.
FOLDERS_OF_ALL_PROCESSES = ("tests/simulator/tests", "tests/simulator/tests/real_nodes")


def group_of(test: str) -> str:
    """Return the group of a test: a folder, a file or this test alone. One process runs a group."""
    file = test.partition("::")[0]
    folder = file.rpartition("/")[0]
    if folder in FOLDERS_OF_ONE_PROCESS:
        return folder
    return test if folder in FOLDERS_OF_ALL_PROCESSES else file


class SharedClusterScheduling(LoadScopeScheduling):  # type: ignore[misc]  # xdist has no types
    """Run all tests of a group in one process."""

    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)
