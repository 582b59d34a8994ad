"""The limit of one write per interval to each key: all nodes refuse further writes with 429."""

import pytest
import trio

from tests.system.cluster.rig import exchange, kvp2p_at, running_cluster, until_equal

pytestmark = pytest.mark.long


def test_second_write_to_a_key_is_refused_at_every_node() -> None:
    with running_cluster(settings={"replication.key_write_interval_ms": 600_000}) as cluster:
        kvp2p_at(cluster.node("n1"), "namespace", "create", "things")
        trio.run(until_equal, cluster)
        binding, answers = {"X-KV-Namespace": "things"}, []
        for name, key in (("n2", "k"), ("n3", "k"), ("n1", "k"), ("n3", "other")):
            path = f"/{key}?urlencoded=true"
            answer = exchange(cluster.node(name), "PUT", path, content=b"v", headers=binding)
            answers.append((answer.status_code, answer.reason_phrase))
        refused = (429, "Too Many Requests")
        assert answers == [(200, "OK"), refused, refused, (200, "OK")]
