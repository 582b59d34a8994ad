"""Sign-ins do not wait for each other, and work with many tokens and many namespaces."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from msgspec import structs
from trio.testing import wait_all_tasks_blocked

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.system_rows import Quota, account_key, encode_account
from kvp2p.core.data.trust import trust_put
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import NAMESPACES_PER_ACCOUNT_DEFAULT
from kvp2p.core.state import system_changes
from kvp2p.http.api.admin import tokens
from kvp2p.http.api.sign_in import exchange
from kvp2p.runtime.ipc.messages import LocalOutcome
from kvp2p.runtime.tokens import inheritance, signed_in
from kvp2p.schema.status.trust import remarks_about_rules
from tests.http.api.sign_in.rig import (
    AUDIENCE,
    STAFF,
    TRUST,
    bearer,
    code_of,
    copies_of,
    jwt_of,
    running_member,
    signer,
)
from tests.waiting import until

TOKENS = "/admin/v1/tokens"


def add_tenants(member, numbers):
    ids = {number: NamespaceId(b"tenant%10d" % number) for number in numbers}
    account = member.rest.account
    member.rest.writer.write(*(CreateNamespace(ids[at], account, f"tenant-{at}") for at in ids))


async def remarks(member):
    rules = await member.rest.api._rules.refusing()
    return [str(remark) for remark in remarks_about_rules(rules)]


@pytest.mark.long
async def test_sign_in_does_not_wait_for_the_write_of_another(short_tmp_path):
    async with running_member(short_tmp_path) as member, trio.open_nursery() as nursery:
        await member.add()
        node, writer = member.rest.node, member.rest.writer
        node.submitted.clear()
        node.answer = lambda write: None if write.operations else writer.write()
        for _ in range(20):
            nursery.start_soon(member.exchange)
        await until(lambda: sum(bool(write.operations) for write in node.submitted) == 20)
        nursery.cancel_scope.cancel()


async def test_callers_share_only_a_round_to_the_leader_that_begins_after_them():
    rounds, outcomes = [], []

    async def read_index():
        rounds.append(ended := trio.Event())
        await ended.wait()
        return rounds.index(ended)

    async def call():
        outcomes.append(await shared.read_index())

    shared = exchange._SharedRounds(SimpleNamespace(read_index=read_index))
    async with trio.open_nursery() as nursery:
        for callers in (1, 3):
            for _ in range(callers):
                nursery.start_soon(call)
            await wait_all_tasks_blocked()
        for number in range(2):
            rounds[number].set()
            await wait_all_tasks_blocked()
    assert outcomes == [0, 1, 1, 1]


async def test_caller_that_has_left_gets_no_token(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add()
        node, api = member.rest.node, member.rest.api
        node.submitted.clear()
        node.gate = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(member.exchange)
            await until(lambda: node.submitted)
            nursery.cancel_scope.cancel()
        await until(lambda: api.endpoints._answered["/sign-in/{rule}", 400])
        node.gate.set()
        await member.sign_in()
        assert (await member.client.get(TRUST)).json()["rules"][0]["live_tokens"] == 1


async def test_limit_holds_if_another_member_issues_the_last_token_meanwhile(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add(tokens_max=2)
        theirs = copies_of(member, await member.sign_in(), ["theirs"])

        def answer(write):
            if write.operations and theirs:
                member.rest.writer.write(theirs.pop())
            return member.rest.writer.write(*write.operations)

        member.rest.node.answer = answer
        assert code_of(await member.exchange()) == "quota_exceeded"
        assert (await member.client.get(TRUST)).json()["rules"][0]["live_tokens"] == 2
        (remark,) = await remarks(member)
        assert remark.startswith("Warning: The trust rule ci refuses sign-ins: the subject 'job'")


async def test_limit_also_holds_for_children_that_are_created_at_once(short_tmp_path):
    codes = []

    async def create():
        codes.append(code_of(await member.create_token(admin)))

    async with running_member(short_tmp_path) as member:
        await member.add(permissions=["admin"], namespaces=None, tokens_max=2)
        admin = await member.sign_in()
        held, node, writer = [], member.rest.node, member.rest.writer
        node.answer = held.append
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(create)
            await until(lambda: len(held) == 3)
            node.answer = None
            outcomes = [LocalOutcome(each.request, writer.write(*each.operations)) for each in held]
            for stream in node._streams:
                await node._send(stream, *outcomes)
    assert sorted(codes) == ["ok", "quota_exceeded", "quota_exceeded"]


async def test_status_names_a_rule_whose_tokens_would_have_too_many_ancestors(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add()
        with patch.object(inheritance, "TOKEN_ANCESTORS_MAX", 1):
            assert "ancestors" in (await member.exchange()).text
            (remark,) = await remarks(member)
        assert remark.startswith("Fault: The trust rule ci refuses sign-ins: the new token would")


async def test_stranger_with_the_same_unverified_address_has_a_limit_of_its_own(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add(**STAFF, tokens_max=1)
        texts = [jwt_of(sub, email="ben@b") for sub in ("stranger", "stranger", "ben")]
        codes = [code_of(await member.exchange(text)) for text in texts]
        assert codes == ["ok", "quota_exceeded", "ok"]


@pytest.mark.long
async def test_sign_in_reads_no_row_of_another_token(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add()
        member.rest.writer.write(*copies_of(member, await member.sign_in(), map(str, range(300))))
        await member.sign_in()
        hashing = system_changes.row_state_hash
        with patch.object(system_changes, "row_state_hash", wraps=hashing) as hashed:
            await member.sign_in()
        assert hashed.call_count == 1


@pytest.mark.long
async def test_rule_works_up_to_the_default_quota_and_status_names_it_beyond(short_tmp_path):
    rights = {
        "permissions": ["read", "write", "evaluate"],
        "namespaces": None,
        "only_in": {"read": ["tenant-*"], "write": ["tenant-*"], "evaluate": ["*"]},
        "write_prefixes": {"tenant-*": ["app/"]},
    }
    async with running_member(short_tmp_path) as member:
        await member.add(**rights)
        last = NAMESPACES_PER_ACCOUNT_DEFAULT - len(member.rest.replica.namespaces())
        add_tenants(member, range(1, last + 1))
        own = bearer(await member.sign_in())
        for path, code in ((f"tenant-{last}/app/k", "ok"), (f"tenant-{last}/k", "forbidden")):
            assert code_of(await member.client.put(f"/v1/{path}", headers=own)) == code
        assert await remarks(member) == []
        account = encode_account("first", Quota(namespaces=2_000))
        member.rest.writer.write(Put(SYSTEM_NAMESPACE, account_key(member.rest.account), account))
        add_tenants(member, [0])
        reason = "the rule ci cannot issue a token, because the token would name 1001 namespaces"
        assert reason in (await member.exchange()).text
        (remark,) = await remarks(member)
        assert remark.startswith(f"Fault: The trust rule ci refuses sign-ins: {reason}")


async def test_status_names_each_kind_of_rule_that_refuses_sign_ins(short_tmp_path, monkeypatch):
    monkeypatch.setattr(signed_in, "RULE_TOKENS_MAX", 1)
    prefixes = {"tenant-*": [letter * 500 for letter in "abcdefgh"]}
    async with running_member(short_tmp_path) as member:
        await member.add("early", namespaces=["none-*"])
        await member.add("full")
        await member.sign_in(rule="full")
        add_tenants(member, range(50))
        await member.add("huge", permissions=["write"], namespaces=["*"], write_prefixes=prefixes)
        await member.add("open")
        with member.rest.replica.view() as view:  # as release 0.3.0 has accepted it
            stored = signed_in.find_rule(view.transaction, "open")
        rule = structs.replace(stored.rule, issuer="https://gitlab.com", claims={"ref": "main"})
        member.rest.writer.write(trust_put("open", rule, stored.version))
        stranger = signer().sign(AUDIENCE, iss="https://gitlab.com", ref="main")
        assert code_of(await member.exchange(stranger, "open")) == "forbidden"
        expected = [
            ("Fault: The trust rule huge", "bytes; the limit is"),
            ("Fault: The trust rule open", "project_id"),
            ("Warning: The trust rule early", "no namespace matches"),
            ("Warning: The trust rule full", "the rule full has reached its limit of 1"),
        ]
        for remark, (start, reason) in zip(await remarks(member), expected, strict=True):
            assert (remark.startswith(start), reason in remark) == (True, True), remark


@pytest.mark.long
@pytest.mark.parametrize(("limit", "value"), [("TOKENS_MAX", 2), ("TOKENS_BYTES_MAX", 1)])
async def test_pages_have_each_token_once_and_the_titles_of_its_namespaces(
    short_tmp_path, monkeypatch, limit, value
):
    monkeypatch.setattr(tokens, f"LISTED_{limit}", value)
    async with running_member(short_tmp_path) as member:
        await member.add()
        member.rest.writer.write(*copies_of(member, await member.sign_in(), "abcd"))
        query, seen = {"signed_in": "true"}, []
        while query.get("cursor", "") is not None:
            page = (await member.client.get(TOKENS, params=query)).json()
            assert 1 <= len(page["tokens"]) <= value
            assert list(page["titles"].values()) == ["words"]
            seen += [token["id"] for token in page["tokens"]]
            await member.client.delete(f"{TOKENS}/{seen[-1]}")  # the cursor outlives its token
            query["cursor"] = page["cursor"]
        assert len(seen) == len(set(seen)) == 5
        for name in ("cursor", "related_to", "signed_in"):
            assert code_of(await member.client.get(TOKENS, params={name: "1"})) == "bad_query"


async def test_list_selects_the_descendants_of_a_token_and_those_of_its_subject(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add(**STAFF, permissions=["admin"], namespaces=None)
        first, *_ = [await member.sign_in(jwt_of(sub)) for sub in ("ben", "ben", "ana")]
        await member.create_token(first)
        query = {"related_to": (await member.described(first))["id"]}
        found = (await member.client.get(TOKENS, params=query)).json()["tokens"]
        assert sorted(token["name"] for token in found) == ["child", "ci: ben", "ci: ben"]
