"""What `finalize` says about edges, and what it writes. The reports of nodes are made up."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvp2p.core.data.operations import not_applied, unknown
from kvp2p.http.api.admin import finalize
from kvp2p.http.api.admin.other_nodes import AdminNodes
from kvp2p.schema.admin_documents import MemberReport
from kvp2p.schema.status.edges import describe_edges
from kvp2p.version import CLUSTER_VERSIONS
from tests.http.api.two_members import N2, two_members
from tests.schema.status.statuses import members

NOW = CLUSTER_VERSIONS.newest
NEXT = NOW + 1
FINALIZE = "/admin/v1/cluster/finalize"


@pytest.fixture(autouse=True)
def _upgraded_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AdminNodes, "reports", AsyncMock(return_value=members(NOW, a=NEXT, b=NEXT)))


async def test_finalize_names_the_edges_that_are_older_or_have_not_reported(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        for name in ("old", "new", "silent"):
            mesh.add(name)
        mesh.report(N2, "old", version="0.1.0", newest_cluster_version=NOW)
        mesh.report(N2, "new", version="0.2.0", newest_cluster_version=NEXT)
        answer = await mesh.rest.client.post(FINALIZE, json={"dry_run": True})
        assert answer.json() == {
            "previous_cluster_version": NOW,
            "cluster_version": NEXT,
            "older_edges": ["old"],
            "unknown_edges": ["silent"],
        }
        _, summary = await mesh.rest.api.edges.survey(waits=False)
        releases = "Their releases are 0.1.0 on 1 edge, 0.2.0 on 1 edge."
        assert (releases, False) in describe_edges(summary)


async def test_finalize_that_loses_a_race_says_to_try_again(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = not_applied("precondition_failed", "the key has another version")
    monkeypatch.setattr(finalize, "submit_write", AsyncMock(return_value=lost))
    async with two_members(short_tmp_path) as mesh:
        answer = await mesh.rest.client.post(FINALIZE, json={})
    error = answer.json()["error"]
    assert (answer.status_code, error["code"]) == (409, "upgrade_incomplete")
    assert error["message"].endswith("meanwhile; try again")


async def test_finalize_with_an_unknown_outcome_warns_against_going_back(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(finalize, "submit_write", AsyncMock(return_value=unknown("no majority")))
    async with two_members(short_tmp_path) as mesh:
        answer = await mesh.rest.client.post(FINALIZE, json={})
    assert answer.status_code == 504
    assert "Do not go back" in answer.json()["error"]["message"]


@pytest.mark.parametrize("answers", [0, 1])
async def test_finalize_is_refused_if_only_silent_members_have_the_new_release(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: int
) -> None:
    reports = members(NOW, a=NOW, b=NEXT)
    reports[answers:] = [
        MemberReport(node_id=name, name=name, error="no answer") for name in "ab"[answers:]
    ]
    monkeypatch.setattr(AdminNodes, "reports", AsyncMock(return_value=reports))
    async with two_members(short_tmp_path) as mesh:
        answer = await mesh.rest.client.post(FINALIZE, json={})
    assert answer.status_code == 409
    assert f"stays at version {NOW}: there is no answer from" in answer.json()["error"]["message"]
