"""`kvp2p worker serve` gives each new token to workerd, without a restart of the command."""

from pathlib import Path

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.http.api.sign_in.rig import AUDIENCE, signer
from tests.system.workers.rig import Machine, Site, release
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def wait_for_new_process(machine: Machine, earlier: list[int]) -> None:
    """Read and write until workerd was replaced. No call may fail."""

    def is_replaced() -> bool:
        machine.call("put", "other", "x")
        assert machine.call("get", "key") == "value"
        return not set(earlier) & set(machine.workerd_ids())

    wait_until(is_replaced)


def test_bindings_and_deployments_go_on_after_a_rotation(
    site: Site, cluster: Cluster, tmp_path: Path
) -> None:
    def rotate() -> str:
        made = cluster.leader().administer(
            "POST", "tokens", name="web", permissions=["read", "write"]
        )
        (tmp_path / "token").write_text(made["token"])
        return str(made["id"])

    old = rotate()
    cluster.wait_until_current()
    site.use_variables(KVP2P_TOKEN="", KVP2P_TOKEN_FILE=str(tmp_path / "token"))
    follower = cluster.followers()[0]
    machine = site.serve(urls=[follower.url])
    earlier = machine.workerd_ids()
    with cluster.partition(follower):  # it knows only the old token
        rotate()
        wait_until(lambda: not set(earlier) & set(machine.workerd_ids()))
        assert [machine.call("get", "key") for _ in range(3)] == ["value"] * 3
    site.kv.admin("DELETE", f"/tokens/{old}")
    cluster.wait_until_current()
    machine.call("put", "other", "x")
    assert machine.call("get", "key") == "value"
    site.use_variables(KVP2P_TOKEN=cluster.token)
    site.deploy(release("second"))
    machine.wait_for("second")


def test_no_call_fails_when_a_signed_in_token_is_renewed(site: Site, tmp_path: Path) -> None:
    rule = {"name": "web", "issuer": signer().issuer, "audience": AUDIENCE, "lifetime_s": 20}
    rule |= {"claims": {"sub": "job"}, "keys": signer().key_set, "permissions": ["read", "write"]}
    site.kv.admin("POST", "/trust", rule)
    (tmp_path / "jwt").write_text(signer().sign(AUDIENCE))
    site.use_variables(KVP2P_TOKEN="", KVP2P_JWT_FILE=str(tmp_path / "jwt"), KVP2P_TRUST_RULE="web")
    machine = site.serve()
    wait_for_new_process(machine, machine.workerd_ids())
