"""`kvp2p scrub` checks the store of a running node without false alarms, and finds damage."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.shared_cluster import SharedCluster
from tests.system.disks.nodes import cluster_with_things, get, overwrite, put
from tests.system.disks.scrubs import KEYS, Writer, scrub
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster[Cluster]]:
    """Run one node."""
    with closing(SharedCluster(lambda: cluster_with_things(1))) as shared:
        yield shared


@pytest.mark.long
def test_scrub_reports_no_damage_while_the_node_is_written_to(
    shared: SharedCluster[Cluster],
) -> None:
    node = shared.get().node("n1")
    writer = Writer(node)
    writer.start()
    try:
        wait_until(lambda: len(writer.shown) == KEYS)
        slow, fast = (scrub(node, "--mib-per-second", str(rate)) for rate in (1, 0))
        at_once = scrub(node, "--consistent")
    finally:
        writer.stop()
    assert writer.wrong == []
    for status, document in (slow, fast, at_once):
        assert (status, document["damage"]) == (0, [])
        assert document["rows"] > KEYS / 2
    assert slow[1]["not_compared"], "no row was written during the scrub"
    assert at_once[1]["not_compared"] == []
    for key, value in writer.shown.items():
        answer = get(node, key)
        assert (answer.status, answer.body if value is not None else b"") == (
            404 if value is None else 200,
            value or b"",
        )


@pytest.mark.long
def test_scrub_finds_damage_in_the_file_of_a_running_node(shared: SharedCluster[Cluster]) -> None:
    node = shared.use_up().node("n1")
    value = b"a value whose bytes occur nowhere else in the file"
    assert put(node, "sound", b"good").status == 200
    assert put(node, "spoilt", value).status == 200
    overwrite(node, value, b"A")
    for options in ((), ("--consistent",)):
        status, document = scrub(node, *options)
        assert (status, [damage["key"] for damage in document["damage"]]) == (1, ["spoilt"])
        assert "no other member to repair from" in document["repair"]["message"]
    assert get(node, "sound").body == b"good"
