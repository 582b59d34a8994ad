"""A bit flips in the file of a running node. No answer is wrong, and no other node is harmed."""

from pathlib import Path

import pytest

from kvp2p.core.data.bucket_row import BUCKET_KEY
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables import meta
from kvp2p.store.tables.layout import META, ROWS
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from scripts.programs.cluster.bucket import set_bucket, set_storage
from scripts.programs.cluster.start_nodes import launch
from tests.system.disks.nodes import Nodes, running_nodes
from tests.system.disks.test_scrub_of_a_running_node import scrub
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

STAMP_BYTE = 17  # of a row; a flip there moves its version by weeks or years


def flip_row(nodes: Nodes, key: str, byte: int) -> None:
    """Flip a bit of a row at n1. A negative `byte` is one of its key."""
    store = nodes.data_file().parent
    with Replica(store) as replica:
        full_key = replica.resolve("things") + key.encode()
    flip_bit(store, Flip(ROWS, full_key, 8 * (len(full_key) + byte) + 1))


@pytest.mark.exhaustive
def test_voter_that_catches_up_takes_nothing_from_a_damaged_version(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 3) as nodes:
        wait_until(lambda: nodes.status(3)["spare_voters"] == 1)
        nodes.stop(3)
        assert nodes.put("key", b"value").status == 200
        wait_until(lambda: nodes.get("key", 2).status == 200)
        nodes.stop(2)
        flip_row(nodes, "key", STAMP_BYTE)
        launch(nodes.directory, "n3")  # it cannot become ready while only n1 answers
        wait_until(lambda: "store_salvaged" in nodes.log())
        assert nodes.get("key").status == 503
        nodes.restart(2)
        wait_until(lambda: all(nodes.get("key", node).body == b"value" for node in (1, 2, 3)))
        wait_until(lambda: nodes.ask("DELETE", "/v1/things/key").status < 300)
        wait_until(lambda: all(nodes.get("key", node).status == 404 for node in (1, 2, 3)))
        nodes.stop(1)
        wait_until(lambda: nodes.put("later", b"value", 3).status == 200)
        assert [nodes.damage(node) for node in (1, 2, 3)] == [[], [], []]


def test_read_of_a_damaged_key_gets_503_and_starts_the_repair(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 2) as nodes:
        assert nodes.put("lock", b"mine").status == 200
        wait_until(lambda: nodes.get("lock", 2).status == 200)
        flip_row(nodes, "lock", -1)
        assert nodes.get("lock").status == 503
        wait_until(lambda: nodes.get("lock").status != 503)
        assert nodes.get("lock").body == b"mine"
        wait_until(lambda: nodes.status()["repair"] == "none")
        flip_row(nodes, "lock", -2)
        wait_until(lambda: nodes.put("lock", b"yours", If_None_Match="*").status < 500)
        assert [nodes.get("lock", node).body for node in (1, 2)] == [b"mine", b"mine"]
        assert "diverged" not in nodes.log(2)


def test_only_member_loses_no_more_than_the_damaged_value(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 1) as nodes:
        assert [nodes.put(key, b"value").status for key in "ab"] == [200, 200]
        flip_row(nodes, "a", STAMP_BYTE)
        status, document = scrub(nodes.directory / "n1")
        assert (status, [damage["key"] for damage in document["damage"]]) == (1, ["a"])
        assert "Write or delete each key" in document["repair"]["message"]
        assert [nodes.get(key).status for key in "abc"] == [503, 200, 404]
        wait_until(lambda: nodes.put("a", b"again").status == 200)
        assert (nodes.get("a").body, nodes.damage()) == (b"again", [])


def test_damaged_url_of_the_bucket_is_not_written_again(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 2) as nodes:
        (short_tmp_path / "objects").mkdir()
        set_bucket(nodes.directory, (short_tmp_path / "objects").as_uri())
        with Replica(nodes.data_file().parent) as replica:
            set_storage(nodes.directory, replica.resolve("things").hex(), "bucket")
        value = bytes(range(256)) * 1_000
        wait_until(lambda: nodes.put("before", value).status == 200)
        store = nodes.data_file().parent
        full_key = SYSTEM_NAMESPACE + BUCKET_KEY
        with Replica(store) as replica, replica.view() as view:
            row = view.stored_row(SYSTEM_NAMESPACE, BUCKET_KEY) or b""
        flip_bit(store, Flip(ROWS, full_key, 8 * (len(full_key) + row.index(b"/objects") + 1)))
        wait_until(lambda: "store_salvaged" in nodes.log())
        wait_until(lambda: nodes.put("after", value).status == 200)
        wait_until(lambda: nodes.get("before", 2).body == nodes.get("after", 2).body == value)
        assert b"nbjects" not in nodes.data_file(2).read_bytes()
        assert nodes.damage(1) == []


def test_damaged_vote_stops_the_node_with_advice(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 1) as nodes:
        flip_bit(nodes.data_file().parent, Flip(META, meta.TERM_VOTE.name, 80))
        assert scrub(nodes.directory / "n1")[0] == 1
        wait_until(lambda: not (nodes.directory / "n1" / "pids.json").exists())
        assert "replace this node by a new one" in nodes.log()
