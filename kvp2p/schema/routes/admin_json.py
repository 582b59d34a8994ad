"""The responses of /admin/v1 that the Python client does not decode, such as those of the console.

They are apart from `admin_documents.py`, so that a command need not import them. /openapi.json
shows the docstrings, and each name without `Json`.
"""

from msgspec import Struct

from kvp2p.schema import admin_documents as admin
from kvp2p.schema.routes.native_json import NamespaceJson


class MemberListJson(Struct):
    """The members of the cluster."""

    members: list[admin.ListedMember]


class ArchiveJson(Struct):
    """The archive, or null if the cluster has none."""

    archive: admin.ArchiveStatus | None


class BucketJson(Struct):
    """The bucket, or null if the cluster has none."""

    bucket: admin.BucketStatus | None


class RevokedJson(Struct):
    """The id of a revoked join token."""

    revoked: str


class RightsJson(Struct):
    """A token, what it may do, and its namespaces. `account` needs `read` or `write`."""

    token: admin.TokenInfo
    account: admin.AccountInfo | None
    may: dict[str, bool]
    namespaces: list[NamespaceJson]


class IntervalJson(Struct):
    """The requests in each bucket of latency, in the interval that ends at a unix second."""

    end: int
    reads: list[int]
    writes: list[int]


class TrafficJson(Struct):
    """The last hour. `bounds_s` are the upper bounds of all buckets but the last."""

    now: int
    interval_s: int
    bounds_s: list[float]
    intervals: list[IntervalJson]


class ClusterMemberJson(admin.MemberReport, kw_only=True):
    """A member with its row of `kvp2p status`, and what `leader force` at it may lose."""

    cells: dict[str, str]
    lacks_needed_link: bool
    losses_if_forced: list[str] | None


class RemarkJson(Struct):
    """A few sentences of `kvp2p status`. A fault is also a problem."""

    text: str
    is_problem: bool
    is_fault: bool


class ClusterJson(Struct):
    """The status of all members, the numbers of the edges, and what needs attention."""

    state: str
    remarks: list[RemarkJson]
    members: list[ClusterMemberJson]
    edges: admin.EdgeTotals
