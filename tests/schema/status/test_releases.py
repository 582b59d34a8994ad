"""What `status` says about an upgrade, and when `finalize` may raise the cluster version."""

import pytest

from kvp2p.schema.admin_documents import MemberReport
from kvp2p.schema.status.releases import describe_releases, upgrade_state
from tests.schema.status.statuses import members

GO_BACK = "Each member can still go back to the release before."


def test_cluster_of_one_release_has_no_next_step() -> None:
    text = "The release is 0.1.0, and the cluster version is 1."
    assert describe_releases(members(1, a=1, b=1)) == (text, False)


def test_members_that_lack_the_new_release_are_named() -> None:
    text = (
        "The releases are 0.1.0 on b and c; 0.2.0 on a, and the cluster version is 1. "
        f"{GO_BACK} The upgrade is not complete: b and c do not support cluster version 2. "
        "Install the new release there, and restart one member at a time."
    )
    assert describe_releases(members(1, a=2, b=1, c=1)) == (text, False)


def test_finalize_is_the_next_step_when_all_members_are_upgraded() -> None:
    text, is_problem = describe_releases(members(1, a=2, b=2))
    assert text.endswith(f"{GO_BACK} To complete the upgrade, run `kvp2p cluster finalize`.")
    assert not is_problem


def test_no_way_back_is_promised_if_a_new_epoch_has_dropped_a_finalize() -> None:
    reports = members(1, a=2, b=2)
    assert reports[1].status is not None
    reports[1].status.store_format = 2
    assert describe_releases(reports)[0].endswith(
        "is 1. To complete the upgrade, run `kvp2p cluster finalize`."
    )


def test_no_way_back_is_promised_while_a_finalize_may_wait_for_its_majority() -> None:
    reports = members(1, a=2, b=2, c=2)[:1]
    assert reports[0].status is not None
    assert GO_BACK in describe_releases(reports)[0]
    reports[0].status.takes_writes = False
    assert GO_BACK not in describe_releases(reports)[0]


def test_member_that_is_too_old_for_the_version_in_force_is_a_problem() -> None:
    text, is_problem = describe_releases(members(2, a=2, b=2) + members(1, c=1))
    assert "the cluster version is 2. c does not support cluster version 2. Install" in text
    assert is_problem


@pytest.mark.parametrize(
    ("newest", "target", "too_old"),
    [({"a": 3, "b": 2}, 2, []), ({"a": 3, "b": 3}, 3, []), ({"a": 3, "b": 1}, 3, ["b"])],
)
def test_target_is_the_greatest_version_that_all_members_support(
    newest: dict[str, int], target: int, too_old: list[str]
) -> None:
    assert upgrade_state(members(1, **newest)) == (1, target, too_old, [])


def test_member_that_does_not_answer_is_an_obstacle() -> None:
    silent = MemberReport(node_id="c", name="c", error="no answer")
    obstacle = upgrade_state([*members(1, a=2, b=2), silent]).obstacle
    assert obstacle.startswith("there is no answer from c. Start each member")


def test_member_that_only_another_member_knows_is_an_obstacle() -> None:
    reports = members(1, a=2, b=2, c=2)[:2]
    assert len(upgrade_state(reports).silent) == 1
