"""Data directories as `kvp2p init` creates them."""

from pathlib import Path

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.row import decode_row
from kvp2p.core.data.voters import VoterId
from kvp2p.core.errors import ConfigError, MasterKeyError
from kvp2p.core.ids import SYSTEM_NAMESPACE, version_stamp
from kvp2p.core.state.apply import summarize
from kvp2p.core.state.store_port import TermVote
from kvp2p.net.joining import JoinToken
from kvp2p.runtime.config import load_config
from kvp2p.server.offline import data_directory
from kvp2p.server.offline.data_directory import create_cluster, create_member, make_token
from kvp2p.store.lmdb_store import LmdbStore
from tests.server.offline.members import member_of


def values_of(store: LmdbStore) -> dict[bytes, bytes]:
    with store.read() as txn:
        return {
            key: decode_row(SYSTEM_NAMESPACE, key, row).value
            for key, row in txn.rows(SYSTEM_NAMESPACE)
        }


def test_first_node_is_the_leader_of_its_cluster(tmp_path: Path) -> None:
    settings = {
        "data_port": 20_001,
        "mesh.dial_from": "127.0.0.5",
        "host": "127.0.0.1",
        "advertise": None,
    }
    created = create_cluster(tmp_path / "d", "n1", settings)
    with LmdbStore.open(created.directory / "store", readonly=True) as store:
        with store.read() as txn:
            summary = summarize(txn)
        values = values_of(store)
    assert summary.state.bootstrapped
    assert (summary.identity.cluster, summary.identity.node) == (
        created.cluster_id,
        created.node_id,
    )
    assert (summary.identity.account, summary.identity.name) == (created.account_id, "n1")
    assert summary.term_vote == TermVote(1, created.node_id)
    assert summary.voters.sets == (frozenset({VoterId(created.node_id)}),)
    assert summary.state.tail.entries == ()
    assert system_rows.account_key(created.account_id) in values
    config = load_config(created.directory / "kvp2p.toml")
    assert (config.data_port, config.mesh_port, config.join) == (20_001, 8789, ())
    assert config.mesh.dial_from == "127.0.0.5"


def test_first_admin_token_is_the_first_entry_of_the_log(tmp_path: Path) -> None:
    created = create_cluster(tmp_path / "d", "n1")
    assert created.admin_token.startswith("kv_")
    with LmdbStore.open(created.directory / "store", readonly=True) as store, store.read() as txn:
        rows = list(txn.rows(SYSTEM_NAMESPACE))
        first_key, first_row = min(
            rows, key=lambda row: version_stamp(decode_row(SYSTEM_NAMESPACE, *row).version)
        )
    token = system_rows.decode_token(
        first_key, decode_row(SYSTEM_NAMESPACE, first_key, first_row).value
    )
    assert token.token_hash == system_rows.hash_token(created.admin_token)
    assert token.allows(system_rows.Permission.ADMIN, None, created.account_id)
    for path in created.directory.rglob("*"):
        assert not path.is_file() or created.admin_token.encode() not in path.read_bytes(), (
            f"{path} contains the token"
        )


def test_new_member_is_empty_and_knows_the_keys_of_its_cluster(tmp_path: Path) -> None:
    first = create_cluster(tmp_path / "n1", "n1")
    member = member_of(first, tmp_path / "n2", {"mesh_port": 20_002})
    assert (member.cluster_id, member.account_id) == (first.cluster_id, first.account_id)
    assert member.node_id != first.node_id
    assert member.admin_token == ""
    assert member.ca_file.read_text() == first.ca_file.read_text()
    with LmdbStore.open(first.directory / "store", readonly=True) as store, store.read() as txn:
        known = txn.credentials
    with LmdbStore.open(member.directory / "store", readonly=True) as store:
        with store.read() as txn:
            summary, own = summarize(txn), txn.credentials
        assert values_of(store) == {}
    assert known is not None
    assert own is not None
    assert own.cluster_key == known.cluster_key
    assert own.private_key != known.private_key
    assert not summary.state.bootstrapped
    assert summary.term_vote == TermVote()
    assert summary.identity.cluster == first.cluster_id


def test_new_directory_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    created = create_cluster(tmp_path / "d", "n1")
    assert created.directory.stat().st_mode & 0o777 == 0o700


def test_existing_files_are_refused_and_not_changed(tmp_path: Path) -> None:
    created = create_cluster(tmp_path / "d", "n1")
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(
        ConfigError, match=r"already has a node \(\.gitignore, ca\.pem, kvp2p\.toml, store\)"
    ):
        create_cluster(created.directory, "n1")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "notes").touch()
    with pytest.raises(ConfigError, match="is not empty: it contains notes"):
        member_of(created, tmp_path / "mine")
    with pytest.raises(ConfigError, match="is a file"):
        create_cluster(tmp_path / "mine" / "notes", "n1")
    assert sorted(tmp_path.rglob("*")) == sorted(
        [*before, tmp_path / "mine", tmp_path / "mine" / "notes"]
    )


def test_empty_directory_is_used(tmp_path: Path) -> None:
    (tmp_path / "d").mkdir()
    assert create_cluster(tmp_path / "d", "n1").directory == tmp_path / "d"
    assert (tmp_path / "d" / "kvp2p.toml").is_file()


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("", {}, "invalid node name"),
        ("a/b", {}, "invalid node name"),
        ("n1", {"data_port": 0}, "data_port must be from 1"),
        ("n1", {"dataport": 1}, "unknown setting 'dataport'"),
    ],
)
def test_invalid_name_or_setting_leaves_no_directory(
    tmp_path: Path, name: str, settings: dict[str, object], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        create_cluster(tmp_path / "d", name, settings)
    assert list(tmp_path.iterdir()) == []


def test_join_token_is_not_used_when_the_master_key_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_directory, "join_cluster", None)  # a call would fail
    token = JoinToken("127.0.0.1:1", bytes(32), bytes(32)).text
    with pytest.raises(MasterKeyError, match="cannot be read"):
        create_member(tmp_path / "n2", "n2", token, {"master_key": f"file:{tmp_path}/missing"})


def test_unfinished_directory_is_removed_when_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(LmdbStore, "create", fail)
    with pytest.raises(ConfigError, match=r"cannot be created: .*No space left"):
        create_cluster(tmp_path / "d", "n1")
    assert list(tmp_path.iterdir()) == []


def test_tokens_have_256_random_bits() -> None:
    tokens = {make_token() for _ in range(100)}
    assert len(tokens) == 100
    assert {len(token) for token in tokens} == {len("kv_") + 43}
