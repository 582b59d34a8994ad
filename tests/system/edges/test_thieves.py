"""Each thief of SECURITY.md uses what has leaked, and the operator takes the documented steps."""

import json
import re
import secrets
import shlex
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kvp2p import Client, Replica
from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.data.system_rows import hash_token
from kvp2p.core.errors import ConfigError, KvError
from kvp2p.server.offline.data_directory import create_edge, create_member
from kvp2p.store.reads.replica import Replica as StoreReader
from kvp2p.testing.ports import choose_ports
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from tests.http.api.sign_in.rig import signer
from tests.system.cluster.rig import kvp2p_at
from tests.system.disks.nodes import new_key
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]
TABLE = (ROOT / "SECURITY.md").read_text().partition("| leaked | do |\n| --- | --- |\n")[2]
STEPS = dict(re.findall(r"^\| (.*) \| (.*) \|$", TABLE, re.MULTILINE))
ASKS_FIRST = (
    *("member remove", "edge remove", "site remove", "trust remove"),
    *("archive stop", "cluster rotate-ca"),
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as cluster:
        cluster.admin.set_site("shop", read=["menu*"])
        yield cluster


@pytest.fixture(autouse=True)
def no_access_is_left(cluster: EdgeCluster) -> Iterator[None]:
    before = cluster.admin.admin("GET", "/access")
    yield
    assert cluster.admin.admin("GET", "/access") == before


def run(cluster: EdgeCluster, command: str) -> str:
    consent = ["--yes"] if command.startswith(ASKS_FIRST) else []
    done = kvp2p_at(cluster.member, *shlex.split(command), *consent)
    return done.stdout + done.stderr


def follow(cluster: EdgeCluster, leaked: str, **values: object) -> str:
    """Run the commands of a row, and those that they list. Return what they print."""
    printed = ""
    for step in re.findall(r"`kvp2p (.*?)`", STEPS[leaked]):
        said = run(cluster, re.sub(r"[A-Z]+", lambda found: str(values[found[0]]), step))
        for listed in re.findall(r"^    kvp2p (.*)", said, re.MULTILINE):
            run(cluster, listed)
        printed += said
    return printed


def id_of(token: str) -> str:
    return hash_token(token).hex()[:16]


def is_refused(cluster: EdgeCluster, token: str) -> bool:
    return cluster.member.with_token(token).ask("GET", "/v1/menu").status == 401


def assert_cut_off(cluster: EdgeCluster, *stolen: Node) -> None:
    key = secrets.token_hex(8)
    cluster.admin.put("menu", key, "later")
    for node in stolen:
        wait_until(lambda: b"removed" in node.ask("GET", "/readyz").body)  # noqa: B023
        assert node.stop() == 0
        with StoreReader(node.directory) as replica:  # a thief ignores the removal
            assert replica.get("menu", key) is None


def assert_not_trusted(cluster: EdgeCluster, impostor: Node) -> None:
    """Check that a client with the present `ca.pem` accepts the cluster, and not the impostor."""
    context = ssl.create_default_context(cadata=run(cluster, "cluster ca"))

    def is_trusted(node: Node) -> bool:
        with socket.create_connection(("127.0.0.1", node.data_port)) as connected:
            try:
                context.wrap_socket(connected, server_hostname="127.0.0.1").close()
            except ssl.SSLCertVerificationError:
                return False
        return True

    wait_until(lambda: is_trusted(cluster.member))
    assert not is_trusted(impostor)


def assert_archive_is_useless(cluster: EdgeCluster, place: Path) -> None:
    """Restore the archive as its thief: it has no later write, and cannot pose as the cluster."""
    cluster.admin.put("menu", place.name, "later")
    copied = cluster.directory / f"copy-{secrets.token_hex(4)}"
    ports = "--data-port {} --mesh-port {}".format(*choose_ports(2))
    run(cluster, f"restore file://{place}/archive {copied} --key file:{place}/key {ports}")
    copy = cluster.adopt(copied.name).with_token(cluster.limited_token)
    copy.start()
    assert copy.ask("GET", f"/v1/menu/{place.name}").code == "key_not_found"
    assert_not_trusted(cluster, copy)
    assert copy.stop() == 0


def start_archive(caller: Node, place: Path) -> None:
    kvp2p_at(caller, "archive", "start", f"file://{place}/archive", f"--key=file:{place}/key")


def add_rule(cluster: EdgeCluster, name: str, claim: str, place: Path) -> str:
    """Let each JWT with this claim read the menu. Return the URL at which it signs in."""
    (place / "keys").write_text(signer().key_set)
    issuer = f"--issuer {signer().issuer} --audience kv --jwks-file {place}/keys"
    run(cluster, f"trust add {name} {issuer} --claim {claim} --read menu")
    return f"{cluster.member.url}/sign-in/{name}"


def test_each_row_of_the_table_is_played() -> None:
    source = Path(__file__).read_text()
    assert [leaked for leaked in STEPS if f'"{leaked}"' not in source] == []


def test_thief_of_a_token_loses_it_and_its_url_tokens(cluster: EdgeCluster) -> None:
    stolen = cluster.member.new_token("read")
    with Client(cluster.member.url, stolen) as thief:
        url = f"{thief.url}/v1/menu?token={thief.url_token('menu').token}"
    assert httpx.get(url, trust_env=False).status_code == 200
    assert follow(cluster, "a token", ID=id_of(stolen)) == "Revoked.\n"
    assert is_refused(cluster, stolen)
    assert httpx.get(url, trust_env=False).status_code == 401


def test_thief_of_a_jwt_loses_its_tokens_and_gets_no_more(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    url, form = add_rule(cluster, "ci", "sub=job", tmp_path), jwt_form(signer().sign("kv"))
    stolen = httpx.post(url, data=form, trust_env=False).json()["access_token"]
    assert not is_refused(cluster, stolen)
    follow(cluster, "a JWT, or the key of an issuer", RULE="ci")
    assert is_refused(cluster, stolen)
    assert httpx.post(url, data=form, trust_env=False).status_code == 404


def test_thief_of_an_account_loses_its_tokens_and_others_keep_theirs(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    url = add_rule(cluster, "staff", "team=web", tmp_path)

    def sign_in(person: str) -> str:
        form = jwt_form(signer().sign("kv", sub=person, team="web"))
        return str(httpx.post(url, data=form, trust_env=False).json()["access_token"])

    stolen, of_colleague = [sign_in("ben"), sign_in("ben")], sign_in("ana")
    assert not any(is_refused(cluster, token) for token in stolen)
    follow(cluster, "the account of a person", SUBJECT="ben")
    assert all(is_refused(cluster, token) for token in stolen)
    assert not is_refused(cluster, of_colleague)
    run(cluster, "trust remove staff")


def test_thief_of_an_admin_token_loses_all_that_it_has_added(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    stolen = cluster.member.new_token("admin")
    widened = cluster.join_edge("widened")
    with Client(cluster.member.url, stolen) as thief:
        fields = {"name": "backup", "permissions": ["admin"]}
        kept, used = (thief.admin("POST", "/tokens", fields) for _ in range(2))
        as_child = cluster.member.with_token(used["token"])
        with as_child.client() as child:
            edge = cluster.join_edge("planted", admin=child)
            child.admin("PUT", "/sites/widened", {"read": ["*"]})
        member = cluster.join_member("planted", as_child)
        start_archive(as_child, tmp_path)
        thief.admin("DELETE", f"/tokens/{used['id']}")  # to hide who has done all this
        unused = thief.admin("POST", "/join-tokens", {})["join_token"]
    cluster.admin.admin("PUT", "/sites/widened", {"write": ["*"]})
    assert f"edge\tplanted (the rights of the site planted)\t{used['id']}\t-\n" in run(
        cluster, "access"
    )

    follow(cluster, "an admin token", ID=id_of(stolen))
    assert is_refused(cluster, kept["token"])
    with pytest.raises(ConfigError):
        create_member(tmp_path / "late", "late", unused)
    assert_not_trusted(cluster, member)
    assert_cut_off(cluster, edge, widened, member)
    assert_archive_is_useless(cluster, tmp_path)


def test_thief_of_a_join_token_loses_its_machines(cluster: EdgeCluster, tmp_path: Path) -> None:
    for create, options in ((create_member, ""), (create_edge, "--site shop")):
        stolen = json.loads(run(cluster, f"join-token create --uses 2 --json {options}"))
        create(tmp_path / create.__name__, "sleeper", stolen["join_token"])
        assert " remove " in follow(cluster, "a join token", ID=stolen["id"])
        with pytest.raises(ConfigError, match="revoked"):
            create(tmp_path / "late", "late", stolen["join_token"])


def test_thief_of_an_edge_gets_no_more_data(cluster: EdgeCluster) -> None:
    edge = cluster.join_edge("till", site="shop")
    seen = cluster.member.new_token("read")
    follow(cluster, "the disk of an edge", NAME="till", ID=id_of(seen))
    assert is_refused(cluster, seen)
    assert_cut_off(cluster, edge)


@pytest.mark.exhaustive
def test_thief_of_a_member_and_the_key_of_the_archive_gets_no_more_data(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    start_archive(cluster.member, tmp_path)
    member = cluster.add_member()
    follow(cluster, "the disk or a backup of a member, not encrypted", NODE=member.name)
    follow(cluster, "the key of the archive")
    assert_not_trusted(cluster, member)
    assert_cut_off(cluster, member)
    assert_archive_is_useless(cluster, tmp_path)


@pytest.mark.exhaustive
def test_thief_cannot_block_the_steps_by_asking_for_a_lost_voter() -> None:
    with edge_cluster() as cluster:
        second, lost = cluster.add_member(), cluster.add_member()
        join_token = json.loads(run(cluster, "join-token create --json"))
        url = f"{cluster.member.url}/v1/menu?token={cluster.admin.url_token('menu').token}"
        stolen = cluster.member.token
        run(cluster, "leader voters n1 n2 n3")
        run(cluster, "leader acknowledge all")
        assert lost.stop() == 0
        recovered = json.loads(
            run(cluster, f"token recover --json --dir {cluster.member.directory}")
        )
        cluster.member = cluster.member.with_token(recovered["token"])
        follow(cluster, "a join token", ID=join_token["id"])
        run(cluster, "cluster rotate-ca")
        wait_until(lambda: httpx.get(url, trust_env=False).status_code == 401)  # a new signing key
        assert "member remove" in run(cluster, f"token revoke {id_of(stolen)} --with-children")
        assert second.stop() == 0  # without a majority, the list could lack a grant
        assert cluster.member.ask("GET", "/admin/v1/access").status == 503


def test_thief_of_a_master_key_cannot_open_the_disk(cluster: EdgeCluster, tmp_path: Path) -> None:
    directory = cluster.member.directory
    stolen, new = new_key(tmp_path / "stolen"), new_key(tmp_path / "new")
    assert cluster.member.stop() == 0
    run(cluster, f"encrypt --dir {directory} --master-key file:{stolen}")
    cluster.member.start()
    follow(cluster, "a master key", DIR=directory, NEW=f"file:{new}")
    assert (
        cluster.member.stop() == 0
    )  # until a restart, its processes may read the new file at any time
    cluster.member.start()
    own = new.read_text()
    new.write_text(stolen.read_text())
    with pytest.raises(KvError, match="master key"), Replica(directory) as replica:
        replica.namespaces()
    new.write_text(own)
