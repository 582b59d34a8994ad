"""A voter whose tail is damaged starts, says so, and counts as a voter again later [I2, I5]."""

from pathlib import Path

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.ids import moved_version
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import TAIL
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.system.disks.nodes import running_nodes
from tests.waiting import wait_until

pytestmark = pytest.mark.long


def test_voter_with_a_damaged_tail_takes_a_new_disk_id_and_catches_up(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 3) as nodes:
        wait_until(
            lambda: len(nodes.status(3)["voters"]) == 3 and not nodes.status(3)["next_voters"]
        )
        assert nodes.put("early", b"acknowledged").status == 200
        nodes.stop(3)
        with LmdbStore.open(nodes.data_file(3).parent) as store, store.write() as writer:
            disk = writer.disk
            position = moved_version(writer.tail.last, 1)
            writer.set_tail(writer.tail.appended(LogEntry(writer.tail.last, position)))
        flip_bit(nodes.data_file(3).parent, Flip(TAIL, position, 200))
        assert [damage.what for damage in nodes.damage(3)] == ["record"]
        nodes.restart(3)
        wait_until(lambda: "tail_damaged" in nodes.log(3))
        wait_until(lambda: nodes.put("late", b"value").status == 200)
        wait_until(lambda: nodes.get("late", node=3).body == b"value")
        wait_until(lambda: not nodes.status(3)["restored"])
        assert nodes.get("early", node=3).body == b"acknowledged"
        assert nodes.damage(3) == []
        with LmdbStore.open(nodes.data_file(3).parent, readonly=True) as store, store.read() as txn:
            assert txn.disk != disk
