"""A person leaves: `kvp2p trust sign-out` at real members."""

import re
from pathlib import Path

import pytest

from kvp2p.client.tokens.sign_in import jwt_form
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from tests.system.cluster.rig import exchange, kvp2p_at, running_cluster

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(120)]


def test_sign_out_revokes_each_token_of_one_person_and_no_other(tmp_path: Path) -> None:
    signer = JwtSigner()
    (tmp_path / "keys").write_text(signer.key_set)
    with running_cluster(1) as cluster:
        node = cluster.node("n1")

        def add_rule(admin: Node, rule: str, permission: str) -> None:
            kvp2p_at(
                admin,
                *("trust", "add", rule, "--issuer", signer.issuer, "--claim", "team=shop"),
                *("--audience", "kvp2p", "-p", permission, "--jwks-file", tmp_path / "keys"),
            )

        def signed_in(subject: str, rule: str) -> Node:
            form = jwt_form(signer.sign("kvp2p", sub=subject, team="shop"))
            answer = exchange(node, "POST", f"/sign-in/{rule}", data=form)
            return node.with_token(answer.json()["access_token"])

        add_rule(node, "ops", "admin")
        add_rule(node, "staff", "read")
        add_rule(signed_in("ana", "ops"), "guests", "read")
        bens = [signed_in("ben", rule) for rule in ("ops", "ops", "staff", "guests", "ops")]
        children = [ben.with_token(ben.new_token("read")) for ben in (bens[1], bens[-1])]
        benno = signed_in("benno", "staff")

        def revoke(caller: Node) -> str:
            token_id = caller.ask("GET", "/admin/v1/self").document["token"]["id"]
            return kvp2p_at(node, "token", "revoke", token_id).stderr

        assert "ben still has 5 other tokens" in revoke(bens[-1])
        # The subject of this token is "ana as ben".
        printed = revoke(signed_in("ben", "guests"))
        assert "ben still has 5 other tokens" in printed
        assert "kvp2p trust sign-out ben\n" in printed
        # The command's own token is among them, and is the oldest.
        printed = kvp2p_at(bens[0], "trust", "sign-out", "BEN").stderr
        assert "Revoked 5 tokens of ana as ben and ben." in printed
        callers = [*bens, *children, benno]
        assert [caller.ask("GET", "/v1").status for caller in callers] == [401] * 7 + [200]
        assert "'ben' has no token" in kvp2p_at(node, "trust", "sign-out", "ben", status=1).stderr

        node.ask("PUT", "/v1/prices")
        kvp2p_at(node, "token", "create", "till", "--read", "prices")
        assert re.search(r"till\s+read\s+prices\s", kvp2p_at(node, "token", "list").stdout)

        rule = {"issuer": signer.issuer, "keys": signer.key_set, "claims": {"sub": "job"}}
        rule |= {"permissions": ["write"], "namespaces": ["shop-*"]}
        prefixes = {"shop-*": [letter * 500 for letter in "abcdefghijklmnop"]}
        node.administer("POST", "trust", name="shops", write_prefixes=prefixes, **rule)
        for number in range(20):
            node.ask("PUT", f"/v1/shop-{number}")
        printed = kvp2p_at(node, "status", status=1)
        assert "Fault: The trust rule shops refuses sign-ins" in printed.stdout + printed.stderr
