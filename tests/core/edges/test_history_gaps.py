"""An edge knows from when on its history is whole. Tokens get older values only by that."""

import pytest

from kvp2p.core.ids import version_stamp
from tests.core.edges.world import MENU, World


@pytest.mark.parametrize("member_keeps_history", [True, False])
def test_edge_notes_a_gap_only_if_a_delta_lacks_a_replaced_row(member_keeps_history: bool) -> None:
    world = World()
    edge = world.add_edge("till")
    world.put(b"key", b"secret")
    world.run_until(lambda: edge.value(b"key") == b"secret")
    edge.stop()
    if not member_keeps_history:
        world.store.history_bytes_max = 0
    replaced = world.put(b"key", b"first")
    world.put(b"key", b"second")
    edge.start()
    world.run_until(lambda: edge.value(b"key") == b"second")
    with edge.store.read() as txn:
        assert (txn.history_start(MENU) < version_stamp(replaced)) == member_keeps_history
