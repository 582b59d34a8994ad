"""Edges join real members, and the members replace their signing key."""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.admission import join_token_id, join_token_key
from kvp2p.core.data.edges import (
    EDGE_PREFIX,
    REVOKED_PREFIX,
    SIGNING_KEY,
    EdgeRow,
    SigningRow,
    decode_row_value,
    edge_key,
)
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import hash_token
from kvp2p.core.edges.signatures import PrivateKey, newest_key
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.net.joining import JoinToken, _join, _join_as_edge, parse_join_token
from kvp2p.net.link_security import EdgeRequest
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import Cluster
from tests.runtime.audit.logs import lines_of
from tests.shared_cluster import SharedCluster
from tests.system.cluster.rig import (
    in_thread,
    kvp2p_at,
    let_lead,
    running_cluster,
    until,
    until_equal,
)
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.deadline_s(180)]
NODES = ("n1", "n2", "n3")


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster[Cluster]]:
    with closing(SharedCluster(running_cluster)) as shared:
        yield shared


@pytest.fixture
def cluster(shared: SharedCluster[Cluster]) -> Cluster:
    return shared.get()


def admin(cluster: Cluster, method: str, path: str, **fields: object) -> Any:
    return cluster.node("n1").administer(method, path, **fields)


def new_token(cluster: Cluster, site: str = "shop", **fields: object) -> tuple[JoinToken, str]:
    """Return a join token for edges, and its id."""
    admin(cluster, "PUT", f"sites/{site}", read=["menu-*"])
    made = admin(cluster, "POST", "join-tokens", site=site, **fields)
    return parse_join_token(made["join_token"]), made["id"]


async def answer(
    token: JoinToken, name: str, key: bytes = b"k" * 32, *, replaces: bool = False
) -> str:
    try:
        await _join_as_edge(token, EdgeRequest(name, key, replaces))
    except ConfigError as error:
        return str(error)
    return "joined"


def row_at(cluster: Cluster, name: str, key: bytes) -> bytes | None:
    with Replica(cluster.node(name).directory) as replica, replica.view() as view:
        return view.transaction.row(SYSTEM_NAMESPACE, key)


def signing_at(cluster: Cluster, name: str) -> SigningRow:
    row = decode_row_value(row_at(cluster, name, SIGNING_KEY), SigningRow)
    assert row is not None
    return row


def test_directory_of_an_edge_has_its_enrolment_and_no_secret_of_the_cluster(
    cluster: Cluster, tmp_path: Path
) -> None:
    kvp2p_at(cluster.node("n1"), "site", "set", "berlin", "--write", "menu-*")
    options = ("--site", "berlin", "--forget-after", "600")
    token = kvp2p_at(cluster.node("n1"), "join-token", "create", *options).stdout
    directory = tmp_path / "till-1"
    kvp2p_at(cluster.node("n1"), "init", "--dir", str(directory), "--join", token)
    with Replica(directory) as replica, replica.view() as view:
        txn = view.transaction
        enrolment = txn.enrolment
        own = txn.credentials
        rows = list(txn.all_rows())
    with Replica(cluster.node("n1").directory) as replica, replica.view() as view:
        members = view.transaction.credentials
    assert enrolment is not None
    assert own is not None
    assert members is not None
    assert rows == []
    assert enrolment.key == signing_at(cluster, "n1").keys[-1]
    assert sorted(member.name for member in enrolment.members) == list(NODES)
    assert own.cluster_key != members.cluster_key
    assert own.authority != members.authority
    public_key = PrivateKey(own.cluster_key).public_key
    join_id = join_token_id(join_token_key(parse_join_token(token).secret))
    made_by = Provenance((join_id, hash_token(cluster.token).hex()[:16]))
    assert decode_row_value(row_at(cluster, "n1", edge_key("till-1")), EdgeRow) == EdgeRow(
        public_key, "berlin", forget_after_s=600, provenance=made_by
    )
    refusal = kvp2p_at(
        cluster.node("n1"), "init", "--dir", str(tmp_path / "till-2"), "--join", token, status=3
    ).stderr
    assert "was used already: it works once" in " ".join(refusal.split())
    assert not (tmp_path / "till-2").exists()
    audit_log = cluster.node("n1").directory / "audit.log"
    wait_until(lambda: "till-2" in audit_log.read_text())
    lines = [line for line in lines_of(audit_log) if line["operation"] == "edge.join"][-2:]
    assert [(line["subject"], line["outcome"]) for line in lines] == [
        ("till-1", "done"),
        ("till-2", "refused"),
    ]


@pytest.mark.exhaustive
async def test_token_admits_exactly_its_uses_when_200_edges_join_through_all_members(
    cluster: Cluster,
) -> None:
    token, _ = new_token(cluster, uses=150)
    addresses = [f"127.0.0.1:{cluster.node(name).record.mesh_port}" for name in NODES]
    answers: dict[str, str] = {}

    async def join(name: str, address: str) -> None:
        answers[name] = await answer(token._replace(address=address), name)

    async with trio.open_nursery() as nursery:
        for number in range(200):
            nursery.start_soon(join, f"many-{number}", addresses[number % 3])
    counts = Counter(reply.partition(".")[0] for reply in answers.values())
    used_up = "the cluster refuses: the join token was used already: it works 150 times"
    assert counts == {"joined": 150, used_up: 50}
    await until_equal(cluster)
    with Replica(cluster.node("n2").directory) as replica, replica.view() as view:
        stored = {key for key, _ in system_rows_under(view.transaction, EDGE_PREFIX + b"many-")}
    assert stored == {edge_key(name) for name, reply in answers.items() if reply == "joined"}


async def test_refused_and_repeated_requests_use_nothing(cluster: Cluster) -> None:
    token, token_id = new_token(cluster, uses=2)
    assert [await answer(token, "a"), await answer(token, "a")] == ["joined"] * 2
    assert "has an edge with the name a already" in await answer(token, "a", b"o" * 32)
    assert "has a member with the name n2 already" in await answer(token, "n2")
    with pytest.raises(ConfigError, match="the join token admits only edges"):
        await _join(token._replace(is_for_edges=False), NodeId(b"x" * 16), b"key")
    for_members = parse_join_token(admin(cluster, "POST", "join-tokens")["join_token"])
    assert "admits only members" in await answer(for_members, "b")
    listed = await in_thread(kvp2p_at, cluster.node("n1"), "join-token", "list")
    assert f"{token_id}\tedges\t1/2" in listed.stdout
    assert [await answer(token, "b"), await answer(token, "b")] == ["joined"] * 2
    assert "it works 2 times" in await answer(token, "c")
    assert token_id not in str(admin(cluster, "GET", "join-tokens"))


async def test_join_token_replaces_only_an_edge_of_its_site_and_ends_with_the_site(
    cluster: Cluster,
) -> None:
    (own, _), (other, _) = new_token(cluster, "rome", uses=2), new_token(cluster, "oslo")
    new_key = b"n" * 32
    assert await answer(own, "till") == "joined"
    assert "an edge of another site" in await answer(other, "till", new_key, replaces=True)
    assert "has a member" in await answer(own, "n2", new_key, replaces=True)
    assert "with --replace" in await answer(own, "till", new_key)
    assert row_at(cluster, "n1", REVOKED_PREFIX + b"till") is None
    for _ in range(2):  # the answer may be lost
        assert await answer(own, "till", new_key, replaces=True) == "joined"
    row, revoked = (row_at(cluster, "n1", key + b"till") for key in (EDGE_PREFIX, REVOKED_PREFIX))
    assert row_version(row or b"") == row_version(revoked or b"")
    edge = decode_row_value(row, EdgeRow)
    assert edge is not None
    assert (edge.public_key, edge.site) == (new_key, "rome")
    assert "it works 2 times" in await answer(own, "till", replaces=True)
    admin(cluster, "DELETE", "sites/oslo")
    admin(cluster, "PUT", "sites/oslo", read=["*"])
    assert "the join token is revoked" in await answer(other, "late")


async def test_revoked_and_expired_tokens_say_so(cluster: Cluster) -> None:
    (revoked, token_id), (brief, brief_id) = new_token(cluster), new_token(cluster, expires_in=1)
    await in_thread(kvp2p_at, cluster.node("n1"), "join-token", "revoke", token_id)
    assert "the join token is revoked" in await answer(revoked, "late")
    await until(lambda: brief_id not in str(admin(cluster, "GET", "join-tokens")))
    await trio.sleep(1)  # the leader counts whole seconds
    assert "the join token has expired" in await answer(brief, "late")


async def test_new_authority_ends_join_tokens_and_the_signing_key(cluster: Cluster) -> None:
    (token, _), before = new_token(cluster), signing_at(cluster, "n1")
    fingerprint = bytes.fromhex(admin(cluster, "POST", "authority/rotate")["fingerprint"])
    await until(lambda: all(signing_at(cluster, name) != before for name in NODES))
    assert signing_at(cluster, "n1").keys[:-1] == before.keys
    ca_file = cluster.node("n1").directory / "ca.pem"
    await until(lambda: admin(cluster, "GET", "authority")["certificate"] == ca_file.read_text())
    await until(lambda: "certificate_issued" in cluster.node("n1").log.read_text())
    assert "from before `kvp2p cluster rotate-ca`" in await answer(token, "old")
    # A removed member has posed as the old authority, got the secret, and knows the new one.
    refusal = await answer(token._replace(fingerprint=fingerprint), "old")
    assert "refuses: the join token is from before" in refusal


def test_removed_voter_never_gets_the_next_signing_key(shared: SharedCluster[Cluster]) -> None:
    """It runs, and takes part until the voters have changed."""
    cluster = shared.use_up()
    let_lead(cluster, "n1")
    wait_until(lambda: len(cluster.node("n1").status()["voters"]) == 3)
    before = signing_at(cluster, "n1")
    kvp2p_at(cluster.node("n1"), "member", "remove", "n3", "--yes")
    wait_until(lambda: signing_at(cluster, "n2") != before)
    after = signing_at(cluster, "n2")
    wait_until(lambda: "an operator has removed this node" in cluster.node("n3").log.read_text())
    with Replica(cluster.node("n3").directory) as replica, replica.view() as view:
        txn = view.transaction
        in_tail = [key for entry in txn.tail.entries for _, key, _ in entry.rows]
        assert newest_key(txn.identity.cluster, before.keys[-1], after.keys) == after.keys[-1]
    assert after.keys[:-1] == before.keys
    assert signing_at(cluster, "n3") == before
    assert SIGNING_KEY not in in_tail
