"""The releases of the members, and the next step of an upgrade.

Decides: to which version `kvp2p cluster finalize` may raise the cluster, and what `status` says.
Keeps true: the version rises only if every member has answered, and supports it. A member that does
not support it would get no links any more [I13].
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from kvp2p.schema.admin_documents import MemberReport
from kvp2p.schema.status.leadership import are_writes_possible
from kvp2p.schema.status.members import answers_in
from kvp2p.schema.status.wording import listed


class UpgradeState(NamedTuple):
    """How far an upgrade has come.

    in_force   the greatest cluster version that a member has applied
    target     the greatest one that all answering members support. If that is no more than
               `in_force`, the greatest one that any supports
    too_old    the members that do not support `target`
    silent     the members that have not answered
    """

    in_force: int
    target: int
    too_old: list[str]
    silent: list[str]

    @property
    def obstacle(self) -> str:
        """Why the cluster version cannot rise to `target` now, and what to do, or ""."""
        if self.too_old:
            verb = "does" if len(self.too_old) == 1 else "do"
            return (
                f"{listed(self.too_old)} {verb} not support cluster version {self.target}. "
                "Install the new release there, and restart one member at a time"
            )
        if self.silent:
            return (
                f"there is no answer from {listed(self.silent)}. Start each member, or remove one "
                "that is lost with `kvp2p member remove NODE`"
            )
        return ""


def upgrade_state(reports: Sequence[MemberReport]) -> UpgradeState:
    """Return the state of the upgrade, by the reports of all members."""
    answered = answers_in(reports)
    supported = {answer.node_id: answer.status.newest_cluster_version for answer in answered}
    in_force = max((answer.status.cluster_version for answer in answered), default=0)
    common = min(supported.values(), default=0)
    target = common if common > in_force else max(supported.values(), default=0)
    # The member that was asked may not have heard of a new one yet.
    known = {member.node_id: member.name for answer in answered for member in answer.status.members}
    known |= {report.node_id: report.name for report in reports}
    return UpgradeState(
        in_force=in_force,
        target=max(target, in_force),
        too_old=[known[node] for node, newest in supported.items() if newest < target],
        silent=[name for node, name in known.items() if node not in supported],
    )


def describe_releases(reports: Sequence[MemberReport]) -> tuple[str, bool]:
    """Return sentences about the releases and the next step, and whether they name a problem.

    At least one member must have answered.
    """
    names: defaultdict[str, list[str]] = defaultdict(list)
    answered = answers_in(reports)
    for answer in answered:
        names[answer.status.release].append(answer.name)
    state = upgrade_state(reports)
    if len(names) == 1:
        releases = f"The release is {next(iter(names))}"
    else:
        parts = (f"{release} on {listed(nodes)}" for release, nodes in sorted(names.items()))
        releases = f"The releases are {'; '.join(parts)}"
    text = f"{releases}, and the cluster version is {state.in_force}."
    if state.target == state.in_force:
        return (f"{text} {state.obstacle}.", True) if state.too_old else (text, False)
    # A new epoch can take back `finalize`, but not the upgrade of a store.
    has_old_stores = all(answer.status.store_format <= state.in_force for answer in answered)
    # While nothing commits, a voter may have a `finalize` in its tail, which commits later.
    if has_old_stores and are_writes_possible(answered):
        text += " Each member can still go back to the release before."
    if state.obstacle:
        return f"{text} The upgrade is not complete: {state.obstacle}.", False
    return f"{text} To complete the upgrade, run `kvp2p cluster finalize`.", False
