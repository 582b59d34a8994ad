"""Status documents of invented nodes."""

from collections.abc import Mapping
from typing import Any

import msgspec

from kvp2p.schema.admin_documents import MemberReport
from kvp2p.schema.status.members import Answer

_POSITION = "00000001" + "22" * 8 + "00" * 8
# The fields about the log and the epoch, of a node that has everything.
PLACE: dict[str, Any] = {
    "position": _POSITION,
    "last": _POSITION,
    "uncovered": None,
    "bootstrapped": True,
    "restored": False,
    "has_room": True,
    "next_voters": None,
    "epoch": "00" * 4,
    "other_epochs": [],
    "journal_rows": 0,
}


def answered(
    names: str, *, voters: str, spare: int, leader: str = "a", **more: Mapping[str, Any]
) -> list[Answer]:
    """Return the status of nodes with one letter each. `more` has other fields for some of them."""
    documents = [
        {
            "name": name,
            "node_id": name,
            "status": {
                **PLACE,
                "leader": name == leader,
                "leader_node_id": leader,
                "ready": True,
                "takes_writes": True,
                "write_refusal": "",
                "ready_reason": "",
                "voters": list(voters),
                "spare_voters": spare,
                "members": [{"node_id": voter, "linked": voter in names} for voter in voters],
                **more.get(name, {}),
            },
        }
        for name in names
    ]
    return msgspec.convert(documents, list[Answer])


def members(in_force: int, **newest: int) -> list[MemberReport]:
    """Return the reports of members, of which each supports up to a cluster version."""
    fields = {
        name: {
            "release": f"0.{version}.0",
            "cluster_version": in_force,
            "newest_cluster_version": version,
        }
        for name, version in newest.items()
    }
    names = "".join(newest)
    return [*answered(names, voters=names, spare=1, leader="a", **fields)]
