"""What `kvp2p status` says about nodes in different epochs."""

from kvp2p.schema.status.leadership import describe_epochs, describe_leadership
from tests.schema.status.statuses import answered

NAMES = {"a": "n1", "b": "n2", "c": "n3"}


def test_one_epoch_is_not_mentioned() -> None:
    assert list(describe_epochs(answered("abc", voters="abc", spare=1), NAMES)) == []


def test_status_names_the_leader_of_each_epoch_and_the_commands() -> None:
    alone = {"epoch": "e" * 8, "leader": True, "leader_node_id": "a", "voters": ["a"]}
    where, advice = describe_epochs(
        answered("abc", voters="abc", spare=0, leader="c", a=alone), NAMES
    )
    assert where == (
        "The members are in 2 different epochs, which exchange no data. Epoch 00000000 has n2 and "
        "n3; n3 leads. Epoch eeeeeeee has n1; n1 leads."
    )
    assert advice.startswith("More than one epoch takes writes")
    assert "To keep the epoch of n3, run `kvp2p leader rejoin n1 --with n3`." in advice


def test_status_advises_rejoin_instead_of_force_if_a_silent_peer_has_a_leader() -> None:
    peer = {"node_id": "c", "epoch": "e" * 8, "has_leader": True, "would_lose_rows": True}
    left = {"takes_writes": False, "leader": False, "other_epochs": [peer]}
    nodes = answered("a", voters="abc", spare=-1, a=left)
    where, advice = describe_epochs(nodes, NAMES)
    assert where.endswith("has n3; a member leads. Epoch 00000000 has n1; none leads.")
    assert advice.startswith("To keep the epoch of n3, run `kvp2p leader rejoin n1 --with n3`.")
    assert list(describe_leadership(nodes, NAMES)) == []
