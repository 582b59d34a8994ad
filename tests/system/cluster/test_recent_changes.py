"""`?changes` at a real member, together with encryption, the bucket and a rename."""

import secrets
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.core.limits import CHANGES_MERGED_KEYS_MAX
from tests.system.cluster.rig import kvp2p_at, running_cluster

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_encrypted_member_lists_values_in_the_bucket_after_a_rename(short_tmp_path: Path) -> None:
    old, new = b"1" * 100_000, b"2" * 200_000
    with running_cluster(1) as cluster:
        node = cluster.node("n1")
        key = short_tmp_path / "master.key"
        key.touch(0o600)
        key.write_text(secrets.token_hex(32))
        kvp2p_at(node, "encrypt", "--dir", node.directory, "--master-key", f"file:{key}", status=9)
        kvp2p_at(node, "bucket", "set", (short_tmp_path / "bucket").as_uri())
        kvp2p_at(node, "namespace", "create", "drafts", "--storage", "bucket")
        with Client(node.url, node.token) as kv:
            kv.put("drafts", "poster", old, metadata="a clear note")
            kvp2p_at(node, "namespace", "rename", "drafts", "media", "--yes")
            kv.put("media", "poster", new)
            assert len(list(short_tmp_path.glob("bucket/*/objects/*/*"))) == 2

            def changes_of_the_poster() -> list[dict[str, dict[str, object]]]:
                page = node.ask("GET", "/v1/media?changes&prefix=poster").document
                changes = page["keys"]
                while not page["list_complete"]:
                    query = f"changes&prefix=poster&cursor={page['cursor']}"
                    page = node.ask("GET", f"/v1/media?{query}").document
                    changes += page["keys"]
                return list(changes)

            replaced, created = changes_of_the_poster()
            assert (replaced["before"], "before" in created) == (created["after"], False)
            assert created["after"]["metadata"] == "a clear note"
            for side, value in (("before", old), ("after", new)):
                path = f"/v1/media/poster?version={replaced[side]['version']}"
                assert node.ask("GET", path).body == value
            # With so many keys, the node reads its log instead.
            kv.put_many("media", {f"{number}": "" for number in range(CHANGES_MERGED_KEYS_MAX)})
            assert changes_of_the_poster() == [replaced, created]
        assert b"poster" in (stored := (node.directory / "store/data.mdb").read_bytes())
        assert b"a clear note" not in stored
