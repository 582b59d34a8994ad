"""Exemptions are used and counted, and those on safety excuse no more than they must."""

from random import Random

import pytest

from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.row import chunk_id
from kvp2p.store.tables.layout import CHUNKS, CONTENT_MARK, LOG, ROWS
from scripts.programs import ROOT
from scripts.programs.cluster.bit_flips import Flip
from tests.simulator.clients.chunked_uploads import CHUNK_BYTES
from tests.simulator.exemptions import Exemption, recording_exemptions
from tests.simulator.faults.flipped_bits import _is_in_tail
from tests.simulator.run_plan import plan_with
from tests.simulator.seeds import Seeds
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster


@pytest.mark.slow
def test_each_exemption_is_used_by_a_check() -> None:
    folder = ROOT / "tests/simulator"
    files = (path for path in folder.rglob("*.py") if folder / "tests" not in path.parents)
    code = "".join(path.read_text() for path in files)
    assert [kind.name for kind in Exemption if f"Exemption.{kind.name}" not in code] == []


def test_exemption_is_recorded_only_where_it_applies() -> None:
    with recording_exemptions() as applied:
        assert not Exemption.AFTER_A_FORK.applies(condition=False)
        assert Exemption.COPIED_OUTBOX.applies(["a copy"])
    Exemption.TWO_THIN_LINES.applies()
    assert applied == {Exemption.COPIED_OUTBOX}


def test_plan_names_the_exemptions_that_restrict_it() -> None:
    assert plan_with(Seeds(0), ["join"]).exemptions == set()
    restricted = plan_with(Seeds(0), ["rows_are_damaged"])
    assert restricted.exemptions == {Exemption.WRONG_ROWS_MEET_NO_ARCHIVE}


@pytest.mark.long
@pytest.mark.parametrize(
    ("table", "has_peer", "ending"),
    [(LOG, False, Ending.ACKED), (ROWS, False, Ending.REFUSED), (ROWS, True, Ending.ACKED)],
)
def test_damaged_node_is_forced_unless_rows_would_stay_lost(
    table: str, has_peer: bool, ending: Ending
) -> None:
    sim = SimulatedCluster(nodes=4)
    leader, damaged, peer, _ = sim.cluster.hosts
    for number in range(200):
        assert sim.put(leader, b"key %d" % number, b"value") is Ending.ACKED
    sim.run(1)
    sim.connect_only([damaged, peer] if has_peer else [])
    sim.run(8)
    file = damaged.disk.store.move_to_file(pytest.fail, is_encrypted=False)
    assert list(file.flip_some_bits(Random(1), [table]))
    assert sim.force_leader(damaged) is ending
    file.scrub()
    damaged.end_at_damage()
    sim.run(20)
    assert damaged.serves is (ending is Ending.ACKED)
    assert damaged.disk.store.is_damaged is (ending is Ending.REFUSED)


def test_flipped_chunk_cuts_the_tail_only_if_the_tail_names_it() -> None:
    sim = SimulatedCluster(voters=3)
    leader = sim.cluster.running_leader()
    assert leader is not None
    old, new = (Random(seed).randbytes(2 * CHUNK_BYTES) for seed in range(2))
    sim.write(leader, Put(NAMESPACE, b"old", old, is_chunked=True))
    sim.cluster.write(leader, Put(NAMESPACE, b"new", new, is_chunked=True))
    in_old, in_new = (
        Flip(CHUNKS, chunk_id(value[:CHUNK_BYTES]) + CONTENT_MARK, 0) for value in (old, new)
    )
    sim.until(lambda: _is_in_tail(leader, in_new))
    assert not _is_in_tail(leader, in_old)
