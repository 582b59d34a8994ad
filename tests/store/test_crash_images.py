"""Simulated crashes: every rebuilt file has all acknowledged batches and no damage [I4, I5].

`crash_images.py` explains the method, and checks thousands of images with other seeds.
"""

from collections import Counter
from itertools import islice
from pathlib import Path

import pytest

from kvp2p.core.data.log_entry import Tail
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, EpochBatch
from tests.simulator.world.memory_store import MemoryStore
from tests.store.batches import IDENTITY, apply, draw_batches
from tests.store.crash_images import ACKNOWLEDGED, MODES, Recording, draw_images, opener, record
from tests.store.disk_shim import SYNC, WRITE

SEED, BATCHES = 13, 80


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory, disk_shim: Path) -> Recording:
    return record(tmp_path_factory.mktemp("recording"), disk_shim, seed=SEED, batches=BATCHES)


def test_recorded_batches_change_the_tail_in_every_way() -> None:
    store = MemoryStore(IDENTITY)
    before = Tail()
    changes = set()
    for batch in islice(draw_batches(SEED), BATCHES):
        tail = apply(store, batch).state.tail
        has_lost_entries = any(entry not in tail.entries for entry in before.entries)
        changes.add((type(batch), has_lost_entries, bool(tail.entries)))
        before = tail
    assert changes >= {
        (AppendBatch, False, True),  # an append
        (AppendBatch, True, True),  # an append that replaces the end
        (ApplyBatch, True, True),  # a part is applied
        (ApplyBatch, True, False),  # all of it is applied
        (EpochBatch, True, False),  # it moves to the journal
    }


@pytest.mark.long
def test_each_batch_is_synced_before_it_is_acknowledged(recording: Recording) -> None:
    """LMDB writes and syncs the data, and then writes the meta page. The trace must show this."""
    batches: list[list[str]] = [[]]
    for call in recording.calls:
        if call.number == ACKNOWLEDGED:
            batches.append([])
        else:
            word = {WRITE: "meta" if call.is_synced else "write", SYNC: "sync"}[call.number]
            if batches[-1][-1:] != [word]:
                batches[-1].append(word)
    assert batches.pop() == []
    assert len(batches) == len(recording.states) == 1 + BATCHES
    kinds = Counter(tuple(batch) for batch in batches)
    assert set(kinds) <= {("write", "sync", "meta"), ()}, "a batch without changes writes nothing"
    assert kinds[()] < BATCHES // 4


@pytest.mark.slow
@pytest.mark.parametrize("count", [60, pytest.param(200, marks=pytest.mark.long)])
def test_every_crash_image_has_all_acknowledged_batches_and_no_damage(
    recording: Recording, tmp_path: Path, count: int
) -> None:
    faults = []
    kinds = set()
    crash_points = set()
    with opener(tmp_path) as opens:
        for image in draw_images(recording, seed=1, count=count):
            fault = opens.check(recording, image)
            if fault:
                faults.append(fault)
            kinds.add(image.mode)
            crash_points.add(image.crash_at)
    assert faults == []
    assert kinds == set(MODES)
    assert len(crash_points) > count // 2


@pytest.mark.long
def test_crash_images_of_a_disk_that_ignores_syncs_are_found_bad(
    recording: Recording, tmp_path: Path
) -> None:
    """This tests the test: with a disk that ignores syncs, most images are bad."""
    with opener(tmp_path) as opens:
        images = [
            image
            for image in draw_images(recording, 2, 24, honours_sync=False)
            if image.mode != "kept" and image.acked >= 0
        ]
        faults = [opens.check(recording, image) for image in images]
    assert faults.count("") < len(faults) // 2
