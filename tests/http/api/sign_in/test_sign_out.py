"""One request ends all tokens of a person, also those that the asked member has missed."""

from unittest.mock import patch

import pytest

from kvp2p.core.data.operations import refused
from kvp2p.core.data.system_rows import hash_token
from kvp2p.http.api.admin import revocation
from kvp2p.runtime.audit.settings import EXCHANGES_FILE
from kvp2p.runtime.tokens import token_index
from tests.http.api.sign_in.rig import STAFF, bearer, code_of, copies_of, jwt_of, running_member
from tests.runtime.audit.logs import lines_of
from tests.waiting import until

ADMINS = STAFF | {"permissions": ["admin"], "namespaces": None}


async def sign_out(member, name, token=""):
    headers = bearer(token or member.rest.token)
    return await member.client.post("/admin/v1/sign-out", json={"name": name}, headers=headers)


def miss(member, writes):
    """Let the member get these writes only with the answer to its next request to the leader."""

    def answer(message):
        member.rest.node.answer = None
        member.rest.writer.write(*writes)
        return member.rest.writer.write(*message.operations)

    member.rest.node.answer = answer


async def test_token_that_the_member_has_missed_is_revoked_too(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add(**STAFF)
        first, other = [await member.sign_in(jwt_of(sub)) for sub in ("ben", "benno")]
        miss(member, copies_of(member, first, ["second"]))
        assert len((await sign_out(member, "ben")).json()["revoked"]) == 2
        assert [await member.described(token) for token in (first, "second")] == [None, None]
        assert await member.described(other) is not None
        assert code_of(await sign_out(member, "ben")) == "token_not_found"


async def test_missed_token_can_be_revoked_by_its_id(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add()
        first = await member.sign_in()
        for api in ("/admin/v1", "/client/v4/user"):
            miss(member, copies_of(member, first, [api]))
            revoked = await member.client.delete(f"{api}/tokens/{hash_token(api).hex()[:16]}")
            assert (revoked.is_success, await member.described(api)) == (True, None)


async def test_sign_out_fails_without_a_leader_and_without_admin(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add()
        token = await member.sign_in()
        assert code_of(await sign_out(member, "job", token)) == "forbidden"
        member.rest.node.answer = lambda _: refused("no_leader", "there is no leader")
        for name in ("job", "unknown"):
            assert code_of(await sign_out(member, name)) == "no_leader"


async def test_unverified_address_names_a_person_but_matches_no_rule(short_tmp_path):
    text = jwt_of("x7Qp", email="Ben@Example.com")
    file = short_tmp_path / "n1" / EXCHANGES_FILE
    async with running_member(short_tmp_path) as member:
        await member.add("by-address", claims={"email": "Ben@Example.com"})
        assert "not verified" in (await member.exchange(text, "by-address")).text
        await member.add(**STAFF)
        token = await member.sign_in(text)
        (revoked,) = (await sign_out(member, "ben@example.com")).json()["revoked"]
        assert revoked["subject"] == "unverified:Ben@Example.com"
        assert await member.described(token) is None
        await until(lambda: "Ben@Example.com sub=x7Qp" in str(lines_of(file)))


async def test_admin_who_signs_out_ends_what_it_has_created_and_sees_what_goes_on(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add(**ADMINS)
        ana = await member.sign_in(jwt_of("7", preferred_username="ana", email="a@b"))
        child = (await member.create_token(ana)).json()["token"]
        await member.add("guests", child, **STAFF)
        guest = await member.sign_in(jwt_of("ben"), "guests")
        ben = await member.sign_in(jwt_of("ben"))
        site = {"read": ["words"]}
        await member.client.put("/admin/v1/sites/oslo", json=site, headers=bearer(child))
        revoked = (await sign_out(member, "ana", ana)).json()["revoked"]
        assert [[grant["id"] for grant in token["access_left"]] for token in revoked] == [
            ["oslo"],
            ["oslo"],
            [],
        ]
        assert [await member.described(token) for token in (ana, child, guest)] == [None] * 3
        assert code_of(await member.exchange(jwt_of("ben"), "guests")) == "rule_not_found"
        assert await member.described(ben) is not None
        file = short_tmp_path / "n1/audit.log"

        def logged():
            return {line["subject"] for line in lines_of(file) if "sign_out" in line["operation"]}

        await until(lambda: logged() > {"ana", *(token["id"] for token in revoked)})


@pytest.mark.long
@pytest.mark.parametrize("in_first_write", [1, 2])
async def test_interrupted_sign_out_says_how_to_end_the_rest(short_tmp_path, in_first_write):
    async with running_member(short_tmp_path) as member:
        await member.add(**ADMINS)
        ana = await member.sign_in(jwt_of("7", email="ana@b"))
        await member.add("hers", ana, **ADMINS)
        guest = await member.sign_in(jwt_of("guest"), "hers")
        with (
            patch.object(revocation, "_REVOKED_PER_WRITE", in_first_write),
            patch.object(revocation.Revocation, "_revoke_the_rest", return_value=False),
        ):
            error = (await sign_out(member, "7")).json()["error"]
        assert error["code"] == "outcome_unknown"
        assert error["message"].endswith("`kvp2p trust sign-out unverified:ana@b`")
        repeated = (await sign_out(member, "unverified:ana@b")).json()
        assert repeated["rules"] == ["hers"] * (in_first_write == 1)
        assert [await member.described(token) for token in (ana, guest)] == [None, None]
        assert code_of(await member.exchange(jwt_of("guest"), "hers")) == "rule_not_found"


@pytest.mark.long
async def test_many_tokens_of_a_subject_take_few_writes_and_are_decoded_once(short_tmp_path):
    async with running_member(short_tmp_path) as member:
        await member.add()
        texts = [f"pod {number}" for number in range(1_200)]
        member.rest.writer.write(*copies_of(member, await member.sign_in(), texts))
        member.rest.node.submitted.clear()
        with patch.object(token_index, "decode_token", wraps=token_index.decode_token) as decoded:
            assert len((await sign_out(member, "job")).json()["revoked"]) == 1_201
        sizes = [len(write.operations) for write in member.rest.node.submitted if write.operations]
        assert (sizes, decoded.call_count) == ([1_000, 201], 1_200)
