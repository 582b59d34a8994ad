"""Sign-ins at members that are far from the leader, and tokens with very many namespaces."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from kvp2p import Client
from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.core.limits import NAMESPACES_PER_ACCOUNT_DEFAULT
from kvp2p.runtime.tokens.token_index import token_index, whole_token
from kvp2p.store.reads.replica import Replica
from kvp2p.testing import LocalCluster
from scripts.programs.jwt_signer import JwtSigner
from tests.system.sign_in.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive, pytest.mark.deadline_s(300)]


def add_rule(cluster, **fields):
    """Return a function that signs ben in at a node, and returns the response."""
    signer = JwtSigner()
    rule = {"name": "staff", "issuer": signer.issuer, "audience": "kv", "keys": signer.key_set}
    cluster.client().admin("POST", "/trust", rule | {"claims": {"sub": "7"}} | fields)
    form = jwt_form(signer.sign("kv", sub="7", email="Ben@Example.com"))
    return lambda node: httpx.post(
        f"{node.url}/sign-in/staff", data=form, trust_env=False, timeout=60
    )


def test_limit_holds_across_members_and_one_that_lags_signs_out_all(short_tmp_path):
    with LocalCluster(3) as cluster:
        sign_in = add_rule(cluster, permissions=["read"], tokens_max=10)
        leader = cluster.leader()
        far = next(node for node in cluster.members if node != leader)
        cluster.wait_until_current()
        with cluster.delay(far, ms=75), ThreadPoolExecutor(30) as pool:
            answers = list(pool.map(sign_in, [*cluster.members] * 10))
        assert sorted(answer.status_code for answer in answers) == [200] * 10 + [403] * 20
        admin = cluster.client(far)
        assert len(admin.admin("POST", "/sign-out", {"name": "7"})["revoked"]) == 10

        assert sign_in(far).is_success
        with cluster.delay(far, ms=400):
            missed = sign_in(leader).json()["access_token"]
            revoked = admin.admin("POST", "/sign-out", {"name": "ben@example.com"})["revoked"]
        assert len(revoked) == 2
        headers = {"Authorization": f"Bearer {missed}"}
        assert httpx.get(f"{leader.url}/v1", headers=headers, trust_env=False).status_code == 401


def test_token_for_all_namespaces_of_the_quota_works_at_an_edge_and_after_a_restore(short_tmp_path):
    with LocalCluster(1) as cluster:
        admin = cluster.client()
        for title in (
            "config",
            *(f"tenant-{at}" for at in range(1, NAMESPACES_PER_ACCOUNT_DEFAULT)),
        ):
            admin.create_namespace(title)
        admin.put("config", "key", "value")
        only_in = {"read": ["tenant-*", "config"], "write": ["tenant-*"]}
        rights = {"only_in": only_in, "write_prefixes": {"tenant-*": ["app/"]}}
        sign_in = add_rule(cluster, permissions=["read", "write"], **rights)
        token = sign_in(cluster.members[0]).raise_for_status().json()["access_token"]
        edge = cluster.add_edge(read=["config"], write=["tenant-*"])
        cluster.wait_until_current()
        with Client(edge.url, token) as client:
            client.put("tenant-999", "app/key", "mine")
            assert client.get("config", "key") == b"value"
        shell = Shell(short_tmp_path / "admin", cluster.environment)
        assert "config,tenant-1," in shell.run("kvp2p token list --signed-in")
        shell.run(f"kvp2p backup {cluster.members[0].directory} saved")
    shell.run("kvp2p restore saved restored --lead-alone --yes")
    with Replica(short_tmp_path / "admin/restored") as replica, replica.view() as view:
        txn = view.transaction
        restored = whole_token(txn, token_index(txn).heads[token_key(hash_token(token))])
    assert len(restored.write_prefixes) == NAMESPACES_PER_ACCOUNT_DEFAULT - 1
