"""`kvp2p token revoke` demands a choice about the descendants of a token."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvp2p.cli.admin.grants import children_to_decide
from kvp2p.core.data.system_rows import hash_token
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from tests.cli.conftest import Result
from tests.system.cluster.rig import running_cluster

pytestmark = pytest.mark.slow

Revoke = Callable[..., Result]


@pytest.fixture(scope="module")
def member() -> Iterator[Node]:
    with running_cluster(1) as cluster:
        yield cluster.node("n1")


@pytest.fixture
def revoke(member: Node, run_command: Revoke) -> Revoke:
    def run(holder: Node, *options: str, by: Node = member) -> Result:
        token_id = hash_token(holder.token).hex()[:16]
        access = ("--url", by.url, "--token", by.token)
        return run_command("token", "revoke", token_id, *options, *access)

    return run


def child_of(parent: Node, name: str) -> Node:
    return parent.with_token(parent.new_token("admin", name=name))


def works(holder: Node) -> bool:
    return holder.ask("GET", "/admin/v1/tokens").status == 200


@pytest.mark.parametrize("choice", ["--with-children", "--keep-children"])
def test_token_with_a_child_is_revoked_only_with_a_choice(
    member: Node, revoke: Revoke, choice: str
) -> None:
    leaked = child_of(member, "leaked")
    child = child_of(leaked, "of the thief")
    refused = revoke(leaked)
    assert (refused.status, works(leaked)) == (2, True)
    assert "1 descendant: of the thief" in refused.err
    assert choice in refused.err
    assert revoke(leaked, "--with-children", "--keep-children").status == 2
    assert revoke(leaked, choice).status == 0
    assert (works(leaked), works(child)) == (False, choice == "--keep-children")


def test_token_itself_names_a_token_and_is_never_shown(member: Node, run_command: Revoke) -> None:
    leaked, access = child_of(member, "found"), ("--url", member.url, "--token", member.token)
    runs = [
        run_command("token", action, leaked.token, *options, *access)
        for action, *options in (("grant", "--permission", "read"), ("revoke",), ("revoke",))
    ]
    assert ([run.status for run in runs[:2]], works(leaked)) == ([0, 0], False)
    assert "no token has the id" in runs[2].err
    assert not any(leaked.token in run.err + run.out.decode() for run in runs)


def test_trust_rule_counts_as_a_child(member: Node, revoke: Revoke) -> None:
    leaked, signer = child_of(member, "leaked"), JwtSigner()
    trusted = {"issuer": signer.issuer, "keys": signer.key_set, "claims": {"sub": "job"}}
    leaked.administer("POST", "trust", name="back-door", permissions=["admin"], **trusted)
    refused = revoke(leaked)
    assert (refused.status, "back-door" in refused.err) == (2, True)


def test_token_that_replaces_its_parent_needs_no_choice(member: Node, revoke: Revoke) -> None:
    old = child_of(member, "old")
    new = child_of(old, "new")
    grandchild = child_of(new, "grandchild")
    assert revoke(old, by=new).status == 0
    assert [works(holder) for holder in (old, new, grandchild)] == [False, True, True]


@pytest.mark.long
def test_child_that_is_created_during_the_command_is_revoked(
    member: Node, revoke: Revoke, monkeypatch: pytest.MonkeyPatch
) -> None:
    leaked, late = child_of(member, "leaked"), list[Node]()

    def list_and_create(*arguments: Any) -> Any:
        children = children_to_decide(*arguments)
        late.append(child_of(leaked, "late"))
        return children

    monkeypatch.setattr("kvp2p.cli.commands.tokens.children_to_decide", list_and_create)
    assert revoke(leaked).status == 0
    assert not works(late[0])
