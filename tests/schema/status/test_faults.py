"""The text of `kvp2p status`, its exit code and the alerts agree about each fault of a node."""

import re
from typing import Any

import pytest

from kvp2p.schema.admin_documents import ArchiveStatus, BucketStatus, EncryptionStatus
from kvp2p.schema.status.node_health import PARTS, faults_of
from kvp2p.schema.status.report import State, remarks_about, state_of
from tests.documents.tables.metrics_table import alert_rules
from tests.schema.status.statuses import answered

STUCK = ("process", "log", "disk", "reader", "values", "audit_log", "outbox")
FAULTS: dict[str, dict[str, Any]] = {
    **{part: {"stuck_parts": {part: "it is stuck"}} for part in STUCK},
    "ready": {"ready": False},
    "disk_space": {"disk_full": "free some space"},
    "lag": {"lag_ms": 10_000},
    "data": {"diverged": True},
    "repair": {"repair": "waiting"},
    "master_key": {"encryption": EncryptionStatus(is_encrypted=True, problem="no key")},
    "encryption": {"encryption": EncryptionStatus(is_encrypted=True, bytes_left=1)},
}
# Kvp2pPartFails leaves these parts out.
OWN_ALERTS = {
    "ready": "NodeNotReady",
    "lag": "NodeLags",
    "disk_space": "DiskFull",
    "data": "DataDiffers",
    "master_key": "MasterKeyLost",
    "audit_log": "AuditLogFails",
    "values": "ValuesUnavailable",
    "outbox": "OutboxAlmostFull",
}


def shown(**fields: Any) -> tuple[State, list[str]]:
    """Return the state of three members, and the labels of the remarks. `c` has the fields."""
    members = answered("abc", voters="abc", spare=1, c=fields)
    remarks = [str(remark) for remark in remarks_about(members) if remark.is_problem]
    return state_of(members), [remark.partition(":")[0] for remark in remarks]


def test_sound_cluster_has_no_fault_and_no_warning() -> None:
    assert shown() == (State.WELL, [])


@pytest.mark.long
@pytest.mark.parametrize("part", PARTS)
def test_fault_of_a_node_is_in_the_text_the_exit_code_and_an_alert(part: str) -> None:
    assert shown(**FAULTS[part]) == (State.NOT_WELL, ["Fault"])
    (member,) = answered("c", voters="c", spare=0, c=FAULTS[part])
    assert list(faults_of("c", member.status)) == [part]
    rules = {rule["alert"]: rule["expr"] for rule in alert_rules()}
    (left_out,) = re.findall('part!~"(.*)"', rules["Kvp2pPartFails"])
    assert not re.fullmatch(left_out, part) or f"Kvp2p{OWN_ALERTS[part]}" in rules


@pytest.mark.parametrize(
    "fields",
    [{"archive": ArchiveStatus(problem="c: 503")}, {"bucket": BucketStatus(problem="503")}],
)
def test_failing_object_store_is_a_fault(fields: dict[str, Any]) -> None:
    assert shown(**fields) == (State.NOT_WELL, ["Fault"])


@pytest.mark.parametrize(
    "fields",
    [
        {"logged_problems": ["child_silent"]},
        {"audit_log": "7 lines of the audit log were dropped"},
        {"archive": ArchiveStatus(age_ms=30_000, needs_snapshot=True)},
        {"plain_http": True},
        {"journal_rows": 3},
    ],
)
def test_past_fault_or_advice_is_a_warning_and_stops_no_maintenance(fields: dict[str, Any]) -> None:
    assert shown(**fields) == (State.WELL, ["Warning"])
