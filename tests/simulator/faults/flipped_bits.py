"""The fault that flips bits in any key or value of any table, on a minority of the disks [I12].

The node finds the damage when a process reads it, or else by a scrub. All checkers go on judging
what clients see. `damaged_file.py` also compares all rows before and after the salvage.
"""

from functools import partial
from itertools import islice
from random import Random
from typing import Final

from kvp2p.core.ids import VERSION_BYTES, Version
from kvp2p.core.member.raft.log import chunks_of_entry
from kvp2p.store.tables.layout import CHUNKS, JOURNAL, TAIL
from scripts.programs.cluster.bit_flips import Flip
from tests.simulator.exemptions import Exemption
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host

_POLL_S: Final = 0.5  # how often a node looks for a report of damage


def flip_bits(nemesis: Nemesis, random: Random) -> None:
    """Flip some bits on a disk that may be lost. Often it is the leader's."""
    cluster = nemesis.cluster
    leader = nemesis.cluster.leader()
    victim = leader if leader and random.random() < 0.4 else random.choice(cluster.hosts)
    store = victim.disk.store
    if nemesis.kept_down or store.file or not cluster.has_one_epoch():
        return
    # The only voter is no minority, and its peers may fall behind. It gets one flip at a time.
    is_only_voter = any(
        {voter.node for voter in ids} == {victim.node} for ids in cluster.voters_of(victim)
    )
    if not nemesis.may_lose_disk(victim) or (is_only_voter and store.is_damaged):
        return
    alarm = partial(cluster.recorder.alarm, victim, "I12")
    file = store.move_to_file(alarm, is_encrypted=random.random() < 0.3)
    for flip in islice(file.flip_some_bits(random), 1 if is_only_voter else None):
        victim.on_flipped(file, flip)
        if flip.table == JOURNAL:  # its keys begin with the version
            cluster.recorder.ledger.on_journal_damage(store, Version(flip.key[:VERSION_BYTES]))
        nemesis.count_effect("flip_bits")

    def before_salvage() -> None:
        is_cut = any(_is_in_tail(victim, flip) for flip in file.flips)
        if Exemption.CUT_TAIL_OF_THE_ONLY_VOTER.applies(is_cut and cluster.is_only_voter(victim)):
            cluster.recorder.on_fork()

    def poll() -> None:
        if victim.disk.store.file is file and victim in cluster.hosts:
            if file.is_reported and victim.is_alive and not victim.is_paused:
                victim.end_at_damage()
            nemesis.after(_POLL_S, poll)

    file.before_salvage = before_salvage
    nemesis.after(_POLL_S, poll)
    nemesis.repair_after(6 * random.random(), file.scrub)


def _is_in_tail(host: Host, flip: Flip) -> bool:
    """Return whether a bit has flipped in the tail, or in a chunk that the tail names."""
    if flip.table != CHUNKS:
        return flip.table == TAIL
    with host.disk.store.read() as txn:
        chunks = (chunk for entry in txn.tail.entries for chunk in chunks_of_entry(entry))
        return any(flip.key.startswith(chunk) for chunk in chunks)
