"""All kinds of faults by name. For each kind: how often it strikes in a run, and how many runs have
it.
"""

from functools import partial
from typing import Final

from tests.simulator.faults.clock_faults import boot_with_wrong_clock, most_clocks_ahead
from tests.simulator.faults.disk_faults import (
    disk_full,
    disk_stall,
    failed_sync,
    lose_leader_disk,
    restore,
    wipe,
)
from tests.simulator.faults.elections import cut_off_leader, disturb_election, regroup
from tests.simulator.faults.flipped_bits import flip_bits
from tests.simulator.faults.forced_leaders import force_leader, force_two_leaders, move_leader
from tests.simulator.faults.link_faults import datagrams, drop, reset, slow
from tests.simulator.faults.nemesis import FaultKind
from tests.simulator.faults.network_partitions import (
    bridge,
    chain,
    cut,
    flap,
    isolate,
    one_way_cut,
    swizzle,
)
from tests.simulator.faults.process_faults import (
    clock,
    crash_leader,
    crash_replica,
    join,
    pause,
    replace_node,
)
from tests.simulator.faults.scenarios.damage_scenarios import rows_are_damaged
from tests.simulator.faults.scenarios.election_scenarios import (
    lagging_node_stands,
    last_writes_arrive_after_vote,
    leaders_take_turns,
    old_leader_returns_during_election,
    voter_forgets_its_acks,
    votes_are_split,
)
from tests.simulator.faults.scenarios.leader_scenarios import (
    leader_rolled_back,
    successor_dies,
    two_epochs,
)
from tests.simulator.faults.scenarios.purge_scenarios import (
    position_without_row,
    purge_overtakes_log,
    return_after_purge,
)
from tests.simulator.faults.scenarios.scenario import play
from tests.simulator.faults.scenarios.transit_scenarios import members_without_leader_link
from tests.simulator.faults.scenarios.write_scenarios import crash_during_bulk_write, late_entries
from tests.simulator.faults.voter_faults import change_voters, thin_links

# Most runs combine several of these faults.
FAULTS: Final[dict[str, FaultKind]] = {
    kind.strike.__name__: kind
    for kind in (
        FaultKind(crash_replica, chance=0.6),
        FaultKind(crash_leader, chance=0.8, nodes_min=1),
        FaultKind(pause, nodes_min=1),
        FaultKind(join, nodes_min=3),
        FaultKind(replace_node, every_s=10.0, chance=0.3, nodes_min=3),
        FaultKind(clock, every_s=4.0, nodes_min=1),
        FaultKind(boot_with_wrong_clock, every_s=20.0, nodes_min=1),
        FaultKind(most_clocks_ahead, every_s=20.0),
        FaultKind(cut),
        FaultKind(one_way_cut),
        FaultKind(isolate),
        FaultKind(bridge, nodes_min=3),
        FaultKind(chain, every_s=14.0, nodes_min=3),
        FaultKind(flap),
        FaultKind(swizzle),
        FaultKind(slow),
        FaultKind(thin_links, every_s=14.0),
        FaultKind(change_voters, every_s=16.0, chance=0.8, nodes_min=3),
        FaultKind(reset, every_s=3.0),
        FaultKind(drop, every_s=4.0),
        FaultKind(datagrams, every_s=10.0, chance=0.2),
        FaultKind(disk_full, nodes_min=1),
        FaultKind(disk_stall, nodes_min=1),
        FaultKind(failed_sync, nodes_min=1),
        FaultKind(flip_bits, every_s=3.0, chance=0.9),
        FaultKind(restore, every_s=10.0, chance=0.6),
        FaultKind(wipe, chance=0.25),
        FaultKind(lose_leader_disk, every_s=12.0, chance=0.25),
        FaultKind(regroup, every_s=10.0, chance=0.6, nodes_min=3),
        FaultKind(cut_off_leader, every_s=10.0, chance=0.8, nodes_min=3),
        FaultKind(disturb_election, every_s=10.0, chance=0.6, nodes_min=3),
        FaultKind(move_leader, every_s=4.0, chance=0.5),
        FaultKind(force_leader, every_s=12.0, chance=0.3),
        FaultKind(force_two_leaders, every_s=14.0, chance=0.15, nodes_min=3),
    )
}


# A run has at most one of these scenarios. Its other faults strike afterwards.
SCENARIOS: Final[dict[str, FaultKind]] = {
    steps.__name__: FaultKind(partial(play, steps.__name__, steps), every_s=8.0, is_scenario=True)
    for steps in (
        return_after_purge,
        late_entries,
        lagging_node_stands,
        leaders_take_turns,
        last_writes_arrive_after_vote,
        purge_overtakes_log,
        leader_rolled_back,
        old_leader_returns_during_election,
        two_epochs,
        position_without_row,
        crash_during_bulk_write,
        successor_dies,
        votes_are_split,
        voter_forgets_its_acks,
        members_without_leader_link,
        rows_are_damaged,
    )
}
