"""The cluster version: the one committed number that says which formats and rules are in force.

During a rolling upgrade, members of two releases share a cluster. So a member writes no row, field
or message of a version above the committed one, and can go back to the release before [I13]. A new
cluster begins with the newest version of its release. Only `kvp2p cluster finalize` raises it.

Data from an earlier release may have a version on which this release does not run. It counts as
the oldest supported one. The row itself stays until `finalize`: a node that changed it alone would
have another state hash than its peers, and an edge has only rows that a member has signed.

Source: the cluster versions of etcd (2.1, 2015) and CockroachDB (1.1, 2017).

    _version    the number, in decimal digits. Members and edges have this row. Its key is the
                first of all rows, so a snapshot brings it before any row that depends on it.
"""

from typing import Final

from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.errors import StoreVersionError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.version import CLUSTER_VERSIONS, __version__

CLUSTER_VERSION_KEY: Final = b"_version"
FIRST_CLUSTER_VERSION: Final = 1
# It divides the history of each store among the namespaces.
SHARES_CLUSTER_VERSION: Final = 4
_DIGITS_MAX: Final = 9


def stored_cluster_version(row: bytes | None) -> int:
    """Return the number in a row. A missing or invalid row counts as the first version."""
    digits = row_body(row) if row is not None and is_value(row) else b""
    is_valid = digits.isdigit() and len(digits) <= _DIGITS_MAX
    return max(int(digits) if is_valid else 0, FIRST_CLUSTER_VERSION)


def decode_cluster_version(row: bytes | None) -> int:
    """Return the version that is in force with a row: at least the oldest supported one."""
    return max(stored_cluster_version(row), CLUSTER_VERSIONS.oldest)


def encode_cluster_version(version: int) -> bytes:
    """Return the value of the row."""
    return b"%d" % version


def cluster_version_put(version: int, replaced: bytes | None) -> Put:
    """Return the write that sets the version, if the cluster still has the row `replaced`."""
    return Put(
        SYSTEM_NAMESPACE,
        CLUSTER_VERSION_KEY,
        encode_cluster_version(version),
        condition=Condition.ABSENT if replaced is None else Condition.VERSION_IS,
        if_version=None if replaced is None else row_version(replaced),
    )


def require_applicable(version: int) -> None:
    """Raise StoreVersionError if a member of this release must not apply rows of this version."""
    if version > CLUSTER_VERSIONS.newest:
        raise StoreVersionError(
            f"the cluster was finalized at version {version}, but kvp2p {__version__} supports "
            f"only cluster version {CLUSTER_VERSIONS}, and has not applied that write. Install "
            f"a release that supports version {version}, and try again"
        )
