"""A voter whose tail is damaged starts, says so, and counts as a voter again later [I2, I5]."""

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.ids import moved_version
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import TAIL
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.system.disks.nodes import cluster_with_things, damage_of, get, put
from tests.waiting import wait_until

pytestmark = pytest.mark.long


def test_voter_with_a_damaged_tail_takes_a_new_disk_id_and_catches_up() -> None:
    with cluster_with_things(3) as cluster:
        n1, _, n3 = cluster.members
        wait_until(lambda: len(n3.status()["voters"]) == 3 and not n3.status()["next_voters"])
        assert put(n1, "early", b"acknowledged").status == 200
        n3.stop()
        with LmdbStore.open(n3.data_file.parent) as store, store.write() as writer:
            disk = writer.disk
            position = moved_version(writer.tail.last, 1)
            writer.set_tail(writer.tail.appended(LogEntry(writer.tail.last, position)))
        flip_bit(n3.data_file.parent, Flip(TAIL, position, 200))
        assert [damage.what for damage in damage_of(n3)] == ["record"]
        n3.start()
        wait_until(lambda: "tail_damaged" in n3.log.read_text())
        wait_until(lambda: put(n1, "late", b"value").status == 200)
        wait_until(lambda: get(n3, "late").body == b"value")
        wait_until(lambda: not n3.status()["restored"])
        assert get(n3, "early").body == b"acknowledged"
        assert damage_of(n3) == []
        with LmdbStore.open(n3.data_file.parent, readonly=True) as store, store.read() as txn:
            assert txn.disk != disk
