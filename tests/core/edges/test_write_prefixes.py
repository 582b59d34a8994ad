"""A site and a token write only below their prefixes, whatever the edge checks itself [E6]."""

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Delete, Ending, Put, RenameNamespace
from kvp2p.core.data.row import row_body
from kvp2p.core.data.sites import Rights, prefix_lists, prefix_pairs
from kvp2p.core.data.system_rows import Permission, StoredNamespace, Token, decode_token
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import EDGE_PATTERNS_MAX, KEY_BYTES_MAX
from tests.core.edges.outbox.leader_of_till import LeaderOfTill
from tests.core.edges.outbox.tills import begin, new_till, queue, state
from tests.core.edges.steps import till_with, upload
from tests.core.edges.world import ACCOUNT, MENU, SECRETS, World, large_put

BERLIN = (("menu", "berlin/"),)
OWN, FOREIGN = (Put(MENU, key, b"v", is_atomic=True) for key in (b"berlin/1", b"paris/1"))
THEFT = Delete(MENU, b"paris/1", is_atomic=True)


def test_name_of_the_site_replaces_its_mark_only_before_a_final_slash() -> None:
    rights = Rights(write=("a",), write_prefixes=(("a", "in/{site}/"), ("a", "all")))
    assert prefix_lists(rights.of_site("oslo").write_prefixes) == {"a": ["all", "in/oslo/"]}
    with pytest.raises(ValueError, match="must end with /"):
        Rights(write_prefixes=prefix_pairs({"a": ["{site}"]})).of_site("oslo")


@pytest.mark.parametrize(
    ("prefixes", "why"),
    [
        ({"a": ["x" * KEY_BYTES_MAX]}, ""),
        ({"read": ["x"]}, "'read' has a write prefix, but no right to write"),
        ({"a": [""]}, "1 to 512 bytes"),
        ({"a": ["é" * KEY_BYTES_MAX]}, "1 to 512 bytes"),
        ({"a": ["\ud800"]}, "must be printable"),
        ({"a": [f"{number}" for number in range(EDGE_PATTERNS_MAX // 2)]}, "each write prefix as"),
    ],
)
def test_invalid_prefix_of_a_site_has_a_reason(prefixes: dict[str, list[str]], why: str) -> None:
    reason = Rights(("read",), ("a",), write_prefixes=prefix_pairs(prefixes)).why_invalid()
    assert (why in reason, bool(reason)) == (True, bool(why))


def test_further_rights_lift_no_prefix_of_a_site() -> None:
    rights = Rights(write=("menu",), write_prefixes=BERLIN).joined(Rights(queue=("*", "menu")))
    menu = StoredNamespace(MENU, ACCOUNT, "menu", 0)
    assert rights.certified().prefixes_in(menu, ACCOUNT) == (b"berlin/",)
    assert rights.prefixes_in(structs.replace(menu, title="other"), ACCOUNT) == ()


def test_write_prefix_of_a_token_limits_only_the_writes_to_its_namespace() -> None:
    both = frozenset({Permission.READ, Permission.WRITE})
    token = Token(b"", "", "", ACCOUNT, both, None, 0, 0, write_prefixes=((MENU, b"a/b"),))
    assert token.allows(Permission.READ, MENU, None)
    assert token.allows(Permission.WRITE, SECRETS, None)
    assert not token.allows(Permission.WRITE, MENU, None), "a caller that names no keys"
    narrower = structs.replace(token, prefixes=(b"a/b/", b"c"))
    for keys, of_token, of_narrower in (
        ([b"a/b/1"], True, True),
        ([b"a/b1"], True, False),
        ([b"a/b/1", b"c"], False, False),
    ):
        assert token.allows(Permission.WRITE, MENU, None, keys) == of_token
        assert narrower.allows(Permission.WRITE, MENU, None, keys) == of_narrower


@pytest.mark.parametrize("owner", ["site", "write-only site", "token"])
def test_member_refuses_a_direct_write_with_one_key_outside_a_prefix(owner: str) -> None:
    world = World()
    world.add_token("till", write_prefixes=((MENU, b"berlin/"),) if owner == "token" else ())
    rights = Rights(
        write=("*",),
        write_only=("menu",) if owner == "write-only site" else (),
        write_prefixes=() if owner == "token" else (("m*", "berlin/"),),
    )
    edge = till_with(world, rights)
    world.member.submitted.clear()
    large, contents = large_put(FOREIGN.key, bytes(100_000))
    assert {edge.outcome(request).ending for request in upload(edge, contents)} == {Ending.ACKED}
    for write in ((large,), (FOREIGN,), (THEFT,), (OWN, FOREIGN)):
        assert edge.outcome(edge.write(*write, token=b"till")).code == "forbidden"
    assert not world.member.submitted
    elsewhere = structs.replace(FOREIGN, namespace=SECRETS)
    assert edge.outcome(edge.write(OWN, elsewhere, token=b"till")).ending is Ending.ACKED


def test_edge_gets_only_the_write_prefixes_of_its_own_namespaces() -> None:
    world = World()
    key = world.add_token("till", write_prefixes=((MENU, b"berlin/"), (SECRETS, b"hidden/")))
    with till_with(world, Rights(write_only=("menu",))).store.read() as txn:
        token = decode_token(key, row_body(txn.row(SYSTEM_NAMESPACE, key) or b""))
    assert token.write_prefixes == ((MENU, b"berlin/"),)


def test_leader_rejects_only_the_queued_writes_outside_the_prefix_of_the_site() -> None:
    leader = LeaderOfTill()
    leader.set_site("shop", Rights(queue=("menu",), write_prefixes=BERLIN))
    leader.put(FOREIGN.key, b"of paris")
    assert leader.send(1, OWN, FOREIGN, OWN, THEFT) == ["", "forbidden", "", "forbidden"]
    leader.write(RenameNamespace(MENU, "renamed"))
    assert leader.send(5, THEFT) == ["forbidden"]
    with leader.store.read() as txn:
        assert row_body(txn.row(MENU, FOREIGN.key) or b"") == b"of paris"


def test_new_prefix_rejects_a_waiting_write_and_the_edge_then_queues_no_such_write() -> None:
    world = World()
    till = new_till(world)
    world.cut([till], world.members)
    own, foreign = queue(till, OWN), queue(till, FOREIGN)
    world.set_site("till", Rights(queue=("menu",), write_prefixes=BERLIN))
    world.cuts.clear()
    world.run_until(lambda: not till.machine.outbox.stored.waiting, 90)
    assert (state(till, own), state(till, foreign)) == ("applied", "forbidden")
    refusal = till.outcome(begin(till, THEFT))
    assert (refusal.code, "begin with 'berlin/'" in refusal.message) == ("forbidden", True)
    assert till.outcome(begin(till, structs.replace(OWN, namespace=SECRETS))).code == (
        "member_required"
    )
