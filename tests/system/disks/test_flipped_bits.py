"""A bit flips in the file of a running node. No answer is wrong, and no other node is harmed."""

from pathlib import Path

import pytest

from kvp2p.core.data.bucket_row import BUCKET_KEY
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables import meta
from kvp2p.store.tables.layout import META, ROWS
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from scripts.programs.cluster.bucket import set_storage
from scripts.programs.cluster.node import Node
from tests.system.disks.nodes import cluster_with_things, damage_of, get, put
from tests.system.disks.scrubs import scrub
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

STAMP_BYTE = 17  # of a row; a flip there moves its version by weeks or years


def flip_row(node: Node, key: str, byte: int) -> None:
    """Flip a bit of a row. A negative `byte` is one of its key."""
    store = node.data_file.parent
    with Replica(store) as replica:
        full_key = replica.resolve("things") + key.encode()
    flip_bit(store, Flip(ROWS, full_key, 8 * (len(full_key) + byte) + 1))


@pytest.mark.exhaustive
def test_voter_that_catches_up_takes_nothing_from_a_damaged_version() -> None:
    with cluster_with_things(3) as cluster:
        n1, n2, n3 = cluster.members
        wait_until(lambda: n3.status()["spare_voters"] == 1)
        n3.stop()
        assert put(n1, "key", b"value").status == 200
        wait_until(lambda: get(n2, "key").status == 200)
        n2.stop()
        flip_row(n1, "key", STAMP_BYTE)
        n3.launch()  # it cannot become ready while only n1 answers
        wait_until(lambda: "store_salvaged" in n1.log.read_text())
        assert get(n1, "key").status == 503
        n2.start()
        wait_until(lambda: all(get(node, "key").body == b"value" for node in (n1, n2, n3)))
        wait_until(lambda: n1.ask("DELETE", "/v1/things/key").status < 300)
        wait_until(lambda: all(get(node, "key").status == 404 for node in (n1, n2, n3)))
        n1.stop()
        wait_until(lambda: put(n3, "later", b"value").status == 200)
        assert [damage_of(node) for node in (n1, n2, n3)] == [[], [], []]


def test_read_of_a_damaged_key_gets_503_and_starts_the_repair() -> None:
    with cluster_with_things(2) as cluster:
        n1, n2 = cluster.members
        assert put(n1, "lock", b"mine").status == 200
        wait_until(lambda: get(n2, "lock").status == 200)
        flip_row(n1, "lock", -1)
        assert get(n1, "lock").status == 503
        wait_until(lambda: get(n1, "lock").status != 503)
        assert get(n1, "lock").body == b"mine"
        wait_until(lambda: n1.status()["repair"] == "none")
        flip_row(n1, "lock", -2)
        wait_until(lambda: put(n1, "lock", b"yours", If_None_Match="*").status < 500)
        assert [get(node, "lock").body for node in (n1, n2)] == [b"mine", b"mine"]
        assert "diverged" not in n2.log.read_text()


def test_only_member_loses_no_more_than_the_damaged_value() -> None:
    with cluster_with_things(1) as cluster:
        n1 = cluster.node("n1")
        assert [put(n1, key, b"value").status for key in "ab"] == [200, 200]
        flip_row(n1, "a", STAMP_BYTE)
        status, document = scrub(n1)
        assert (status, [damage["key"] for damage in document["damage"]]) == (1, ["a"])
        assert "Write or delete each key" in document["repair"]["message"]
        assert [get(n1, key).status for key in "abc"] == [503, 200, 404]
        wait_until(lambda: put(n1, "a", b"again").status == 200)
        assert (get(n1, "a").body, damage_of(n1)) == (b"again", [])


def test_damaged_url_of_the_bucket_is_not_written_again(short_tmp_path: Path) -> None:
    with cluster_with_things(2) as cluster:
        n1, n2 = cluster.members
        (short_tmp_path / "objects").mkdir()
        n1.administer("PUT", "bucket", url=(short_tmp_path / "objects").as_uri())
        with Replica(n1.data_file.parent) as replica:
            set_storage(cluster, replica.resolve("things").hex(), "bucket")
        value = bytes(range(256)) * 1_000
        wait_until(lambda: put(n1, "before", value).status == 200)
        store = n1.data_file.parent
        full_key = SYSTEM_NAMESPACE + BUCKET_KEY
        with Replica(store) as replica, replica.view() as view:
            row = view.stored_row(SYSTEM_NAMESPACE, BUCKET_KEY) or b""
        flip_bit(store, Flip(ROWS, full_key, 8 * (len(full_key) + row.index(b"/objects") + 1)))
        wait_until(lambda: "store_salvaged" in n1.log.read_text())
        wait_until(lambda: put(n1, "after", value).status == 200)
        wait_until(lambda: get(n2, "before").body == get(n2, "after").body == value)
        assert b"nbjects" not in n2.data_file.read_bytes()
        assert damage_of(n1) == []


def test_damaged_vote_stops_the_node_with_advice() -> None:
    with cluster_with_things(1) as cluster:
        n1 = cluster.node("n1")
        flip_bit(n1.data_file.parent, Flip(META, meta.TERM_VOTE.name, 80))
        assert scrub(n1)[0] == 1
        wait_until(lambda: not n1.is_alive())
        assert not (n1.directory / "pids.json").exists()
        assert "replace this node by a new one" in n1.log.read_text()
