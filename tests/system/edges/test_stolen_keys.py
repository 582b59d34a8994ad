"""Which names real clients accept in a certificate that was made with a stolen key."""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.core.data.admission import decode_authority
from kvp2p.net.tls.authority import unseal
from kvp2p.runtime.config import CONFIG_FILE, load_config
from kvp2p.server.node import certificates
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from scripts.programs.cluster.node import Node
from tests.net.tls.verifiers import (
    Verifier,
    credentials_in,
    curl,
    forged,
    node,
    own_client,
    python,
    showing,
)
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]
BANK = "pay.bank.example"
EACH_CLIENT = pytest.mark.parametrize("accepts", [own_client, python, curl, node])


@pytest.fixture(scope="module")
def edge(cluster: EdgeCluster) -> Node:
    stolen = cluster.join_edge("till", {"certificate_names": ["till.example"]})
    assert python(stolen.directory / "ca.pem", stolen.data_port, "till.example")
    assert stolen.stop() == 0
    return stolen


def stolen_keys(directory: Path) -> Iterator[tuple[str, str]]:
    """Yield each private key on the disk of a node, after its chain."""
    credentials = credentials_in(directory)
    yield credentials.certificate, credentials.private_key
    if authority := decode_authority(credentials.authority):
        yield authority.certificate, unseal(authority, credentials.cluster_key)


@EACH_CLIENT
def test_stolen_edge_can_pose_only_as_itself(edge: Node, accepts: Verifier) -> None:
    ca_file = edge.directory / "ca.pem"
    keys = list(stolen_keys(edge.directory))
    with showing(*keys[0]) as port:
        assert accepts(ca_file, port, "till.example")
    for stolen in keys:
        for name in (BANK, "10.0.0.1"):
            with showing(forged(*stolen, name)) as port:
                assert not accepts(ca_file, port, name)
        with showing(forged(*stolen, "*.bank.example", is_common_name=True)) as port:
            assert not accepts(ca_file, port, BANK)


@EACH_CLIENT
def test_stolen_member_certifies_no_foreign_name(tmp_path: Path, accepts: Verifier) -> None:
    first = create_cluster(tmp_path / "n1", "n1", {"certificate_names": ["shop", "203.0.113.1"]})
    own, authority = stolen_keys(first.directory)
    with showing(*own) as port:
        assert accepts(first.ca_file, port, "shop")
    for name in ("shop", BANK, "bank.shop"):
        with showing(forged(*authority, name)) as port:
            assert accepts(first.ca_file, port, name) is (name == "shop"), name
    with showing(forged(*authority, BANK, is_common_name=True)) as port:
        assert not accepts(first.ca_file, port, BANK)
    # The other clients accept this one, as operations/encryption.md warns.
    with showing(forged(*authority, "*.bank.example", is_common_name=True)) as port:
        assert not own_client(first.ca_file, port, BANK)


def test_edge_gets_a_new_ca_file_only_for_a_new_name_in_its_settings(
    edge: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(edge.directory)
    monkeypatch.setattr("socket.gethostname", lambda: "another-container")
    ca_file = edge.directory / "ca.pem"
    moved = replace(load_config(edge.directory / CONFIG_FILE), host="10.9.9.9")
    before = ca_file.read_text()
    ca_file.unlink()
    with LmdbStore.open(edge.directory / "store") as store:
        certificates.edge_credentials(store, moved, follows_address=True)
        assert ca_file.read_text() == before
        named = replace(moved, certificate_names=("Till.Example.", "10.9.9.9"))
        new = certificates.edge_credentials(store, named, follows_address=True)
        assert certificates.edge_credentials(store, named, follows_address=True) == new
    with showing(new.certificate, new.private_key) as port:
        assert python(ca_file, port, "10.9.9.9")


def test_status_has_the_command_that_adds_a_name(cluster: EdgeCluster, tmp_path: Path) -> None:
    member = cluster.member
    settings, ca_file = member.directory / "kvp2p.toml", member.directory / "ca.pem"
    port = member.data_port
    old = Path(shutil.copy(ca_file, tmp_path))
    assert member.stop() == 0
    settings.write_text('certificate_names = ["kv.example", "10.1.1.1"]\n' + settings.read_text())
    member.start()
    wait_until(lambda: python(old, port, "10.1.1.1"))
    assert not python(old, port, "kv.example")
    (problem,) = member.status()["problems"]
    _, *command = problem.split("`")[1].split()
    assert member.command(*command, "--yes").returncode == 0
    wait_until(lambda: python(ca_file, port, "kv.example"))
    assert not python(old, port, "kv.example")
    assert (
        member.command("cluster", "rotate-ca", "--yes", "--remove-name", "kv.example").returncode
        == 0
    )
    wait_until(lambda: python(old, port, "10.1.1.1"))
    assert not python(ca_file, port, "kv.example")
