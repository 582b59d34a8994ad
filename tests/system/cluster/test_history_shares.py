"""A busy namespace cannot take away the undo of a quiet one, and an upgrade keeps the history."""

import os
import time
from datetime import datetime
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.core.ids import Version, version_ms
from kvp2p.schema.status.wording import format_time
from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.other_commits import checkout_of, has_history
from tests.system.cluster.rig import kvp2p_at, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
HISTORY_BYTES = 1_000_000
SETTINGS = {"store.history_bytes_max": HISTORY_BYTES}


def wrong_price(client: Client) -> int:
    """Write a good price and a wrong one. Return a time between them."""
    good_ms = version_ms(Version(bytes.fromhex(client.put("prices", "tea", "420"))))
    wait_until(lambda: time.time() * 1_000 > good_ms + 10)
    client.put("prices", "tea", "42")
    return good_ms


def write_sessions(client: Client) -> None:
    """Replace twice as much as the history holds."""
    for _ in range(20):
        client.put_many("sessions", {f"user{number}": os.urandom(1_024) for number in range(100)})


def assert_undo_works(node: Node, client: Client, good_ms: int) -> None:
    kvp2p_at(node, "undo", "prices", "--to", format_time(good_ms), "--yes")
    assert client.get("prices", "tea") == b"420"


def test_quiet_namespace_can_be_undone_after_another_has_filled_the_history() -> None:
    with running_cluster(1, settings=SETTINGS) as cluster, cluster.node("n1").client() as client:
        node = cluster.node("n1")
        ids = {title: client.create_namespace(title).id for title in ("prices", "sessions")}
        client.create_namespace('a "title" with \\')
        good_ms = wrong_price(client)
        write_sessions(client)
        for _ in range(4):
            client.put("sessions", "video", os.urandom(400_000))
        assert_undo_works(node, client, good_ms)
        to = ("--to", format_time(good_ms), "--yes")
        assert "reaches back only" in kvp2p_at(node, "undo", "sessions", *to, status=3).stderr

        prices, sessions = map(client.find_namespace, ids)
        since_ms = sessions.history_since_ms or 0
        assert (prices.history_since_ms, since_ms > good_ms) == (0, True)
        assert 490_000 < (prices.history_room_bytes or 0) < HISTORY_BYTES / 2
        assert 990_000 < (sessions.history_room_bytes or 0) < HISTORY_BYTES
        client.list_at("sessions", since_ms)

        lines = kvp2p_at(node, "namespace", "list").stdout.splitlines()
        listed = {line.split("\t")[1]: line.split("\t")[-1] for line in lines}
        assert listed["prices"] == "creation"
        listed_ms = 1_000 * datetime.fromisoformat(listed["sessions"]).timestamp()
        assert 0 <= listed_ms - since_ms < 1_000

        for_console = node.administer("GET", "self")["namespaces"]
        assert {each["history_since_ms"] for each in for_console} == {0, since_ms}

        def sample(name: str, title: str) -> float:
            start = f'kvp2p_namespace_history_{name}{{id="{ids[title]}",title="{title}"}} '
            return float(node.ask("GET", "/metrics").body.decode().split(start)[1].split()[0])

        assert sample("start_timestamp_seconds", "prices") == 0
        assert sample("start_timestamp_seconds", "sessions") == since_ms / 1_000
        assert 800_000 < sample("bytes", "sessions") < HISTORY_BYTES
        assert b'title="a \\"title\\" with \\\\"' in node.ask("GET", "/metrics").body


@pytest.mark.deadline_s(900)  # the first use of a release installs its libraries
def test_encrypted_store_of_the_last_release_keeps_its_history_through_an_upgrade(
    tmp_path: Path,
) -> None:
    old = checkout_of("0.3.0") if has_history() else None  # a plain copy can only rehearse

    def restart(checkout: Path | None) -> None:
        assert node.stop() == 0
        set_checkout(node.directory, checkout)
        node.start()

    with (
        running_cluster(1, settings=SETTINGS, checkout=old) as cluster,
        cluster.node("n1").client(retry_s=60) as client,
    ):
        node = cluster.node("n1")
        key = tmp_path / "master.key"
        key.touch(mode=0o600)
        key.write_text("5e" * 32)
        assert node.stop() == 0
        kvp2p_at(node, "encrypt", "--dir", node.directory, "--master-key", f"file:{key}")
        node.start()
        for title in ("prices", "sessions"):
            client.create_namespace(title)
        good_ms = wrong_price(client)
        restart(None)
        client.put("prices", "tea", "43")
        restart(old)
        client.put("prices", "tea", "44")
        assert len(list(client.history("prices", "tea"))) == 4
        restart(None)
        kvp2p_at(node, "cluster", "finalize", "--yes")
        client.put("prices", "tea", "45")
        write_sessions(client)
        versions = [past.version for past in client.history("prices", "tea")]
        found = [client.find("prices", "tea", version=version) for version in versions]
        assert [each and each.value for each in found] == [b"45", b"44", b"43", b"42", b"420"]
        assert_undo_works(node, client, good_ms)
