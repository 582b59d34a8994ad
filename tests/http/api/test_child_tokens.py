"""A token never has more than its parent, and can be revoked with all its descendants."""

import time
from pathlib import Path
from typing import Any

import httpx
import pytest
from msgspec import structs
from starlette.requests import Request

from kvp2p.core.data.operations import (
    Acknowledge,
    CreateNamespace,
    Delete,
    Put,
    RenameNamespace,
    refused,
)
from kvp2p.core.data.system_rows import Ancestor, Token, encode_token, hash_token, token_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import TOKEN_ADDRESSES_MAX, TOKEN_ANCESTORS_MAX
from kvp2p.http.api.cloudflare_rest.tokens import ACCOUNT_RESOURCE, ADMIN_GROUP
from kvp2p.http.api.json_responses import read_body
from kvp2p.runtime.ipc.messages import LocalOutcome, SubmitWrite
from kvp2p.runtime.tokens.inheritance import child_of
from kvp2p.runtime.tokens.token_limits import SharedRates, TokenRules, is_allowed
from tests.core.logs import Log
from tests.http.api.cloudflare_rest.rig import USER_TOKENS, policy
from tests.http.api.served_api import Served, serving_api
from tests.http.gateway.tokens import limited_token
from tests.runtime.audit.logs import lines_of
from tests.waiting import until

TOKENS = "/admin/v1/tokens"


def token(name: str, **limits: Any) -> Token:
    digest = hash_token(name)
    return structs.replace(
        limited_token(), token_hash=digest, token_id=digest.hex()[:16], name=name, **limits
    )


def child(parent: Token, name: str = "child", log: Log | None = None, **limits: Any) -> Token:
    with (log or Log()).store.read() as txn:
        return child_of(txn, parent, token(name, **limits))


@pytest.mark.parametrize("limit", ["expires_at", "requests_per_second", "bytes_per_second"])
def test_child_inherits_a_limit_and_can_only_lower_it(limit: str) -> None:
    parent = token("parent", **{limit: 50})
    for asked, given in ((0, 50), (50, 50), (49, 49)):
        assert getattr(child(parent, "child", None, **{limit: asked}), limit) == given
    with pytest.raises(RequestError, match="the limit of your own token is 50"):
        child(parent, "child", None, **{limit: 51})


def test_child_may_be_used_only_from_addresses_of_its_parent() -> None:
    parent = token("parent", addresses=("10.0.0.0/8", "!10.1.0.1/32"))
    clients = ("10.1.0.1", "10.1.0.2", "10.2.0.1", "11.0.0.1", "::1")
    for asked, allowed in (
        ((), ["10.1.0.2", "10.2.0.1"]),
        (("10.1.0.0/16",), ["10.1.0.2"]),
        (("!10.1.0.2/32",), ["10.2.0.1"]),
    ):
        ranges = child(parent, addresses=asked).addresses
        assert [address for address in clients if is_allowed(ranges, address)] == allowed
    for wider in ("10.0.0.0/7", "11.0.0.1/32", "::a00:1/128"):
        with pytest.raises(RequestError, match="is not inside one range of your own token"):
            child(parent, addresses=("10.1.0.0/16", wider))
    with pytest.raises(RequestError, match=f"the limit is {TOKEN_ADDRESSES_MAX}"):
        child(parent, addresses=tuple(f"10.0.0.{n}/32" for n in range(TOKEN_ADDRESSES_MAX)))


def admitted(rules: TokenRules, tokens: list[Token]) -> int:
    count = 0
    for asking in tokens:
        try:
            rules.admit(asking, "10.0.0.1")
        except RequestError:
            continue
        count += 1
    return count


def test_descendants_share_the_rates_of_each_ancestor() -> None:
    rules = TokenRules(SharedRates(), lambda: 10**10)
    root = token("root", requests_per_second=10, bytes_per_second=1_000)
    slow, other = child(root, "slow", requests_per_second=4), child(root, "other")
    assert admitted(rules, [child(slow, f"s{n}") for n in range(20)]) == 4
    assert admitted(rules, [child(other, f"o{n}") for n in range(20)]) == 6
    with pytest.raises(RequestError, match=f"together with the token {root.token_id}"):
        rules.admit(other, "10.0.0.1")
    assert admitted(rules, [root]) == 0

    rules = TokenRules(SharedRates(), lambda: 10**10)
    rules.add_bytes(child(slow), 2_000)
    assert rules.has_used_its_bytes(other)
    assert admitted(rules, [root, slow, other]) == 0


def test_ancestors_are_limited_but_admin_tokens_can_replace_each_other_without_end() -> None:
    log = Log()
    newest = first = token("first", requests_per_second=5)
    for number in range(TOKEN_ANCESTORS_MAX):
        log.write(Put(SYSTEM_NAMESPACE, *encode_token(newest)))
        log.write(Delete(SYSTEM_NAMESPACE, token_key(newest.token_hash)))
        newest = child(newest, f"t{number}", log)
    with pytest.raises(RequestError, match=f"the limit is {TOKEN_ANCESTORS_MAX}"):
        child(newest, log=log)
    log.purge()
    assert child(newest, log=log).ancestors == (
        Ancestor(first.token_id, 5),
        Ancestor(newest.token_id),
    )


def by(made: dict[str, Any]) -> dict[str, str]:
    return {"Authorization": f"Bearer {made['token']}"}


async def create(served: Served, name: str, parent: Any = None, **fields: Any) -> dict[str, Any]:
    document = {"name": name, "permissions": ["admin"], **fields}
    answer = await served.client.post(TOKENS, json=document, headers=parent and by(parent))
    assert answer.status_code == 201, answer.text
    return dict(answer.json())


async def revoke(served: Served, token_id: str, caller: Any = None) -> httpx.Response:
    path = f"{TOKENS}/{token_id}?with_children=true"
    return await served.client.delete(path, headers=caller and by(caller))


async def listed(served: Served, caller: Any = None) -> dict[str, dict[str, Any]]:
    answer = await served.client.get(TOKENS, headers=caller and by(caller))
    return {token["name"]: token for token in answer.json()["tokens"]}


async def test_both_routes_give_a_child_the_limits_of_its_parent(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        limits = {
            "expires_at": int(time.time()) + 600,
            "requests_per_second": 500,
            "bytes_per_second": 10**6,
            "addresses": ["127.0.0.1/32"],
        }
        parent = await create(served, "parent", **limits)
        await create(served, "native", parent)
        whole = ACCOUNT_RESOURCE + served.identity.account.hex()
        fields = {"name": "rest", "policies": [policy(ADMIN_GROUP, whole)]}
        made = await served.client.post(USER_TOKENS, json=fields, headers=by(parent))
        assert made.json()["result"]["parent"] == parent["id"]
        tokens = await listed(served)
        for name in ("native", "rest"):
            assert tokens[name].items() >= limits.items()
            assert tokens[name]["ancestors"] == [tokens["first admin token"]["id"], parent["id"]]
        for more in (
            {"expires_on": "2100-01-01T00:00:00Z"},
            {"condition": {"request_ip": {"in": ["127.0.0.0/8"]}}},
        ):
            answer = await served.client.post(USER_TOKENS, json=fields | more, headers=by(parent))
            assert (answer.status_code, "your own token" in answer.text) == (400, True)
        path = f"{USER_TOKENS}/{parent['id']}?with_children=true"
        assert (await served.client.delete(path, headers=by(parent))).status_code == 200
        assert list(await listed(served)) == ["first admin token"]


@pytest.mark.long
async def test_revocation_takes_along_all_descendants_also_those_created_meanwhile(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        stolen, _ = await create(served, "stolen"), await create(served, "sibling")
        middle = await create(served, "middle", stolen)
        last = await create(served, "last", middle)
        assert (await served.client.delete(f"{TOKENS}/{middle['id']}")).status_code == 204
        assert "last" in await listed(served), "children stay unless the request says otherwise"
        ancestors = tuple(Ancestor(ancestor["id"]) for ancestor in (stolen, middle, last))
        late = [token(f"late {n}", ancestors=ancestors) for n in range(1_600)]

        def write_after_late_children(write: SubmitWrite) -> LocalOutcome:
            if Delete(SYSTEM_NAMESPACE, token_key(hash_token(last["token"]))) in write.operations:
                served.node.apply(
                    tuple(Put(SYSTEM_NAMESPACE, *encode_token(descendant)) for descendant in late)
                )
            return LocalOutcome(write.request, served.node.apply(write.operations))

        served.node.script = write_after_late_children
        assert (await revoke(served, stolen["id"])).status_code == 204
        assert set(await listed(served)) == {"first admin token", "sibling"}
        audit = short_tmp_path / "n1" / "audit.log"
        await until(lambda: audit.exists() and audit.read_text().count("token.revoke") == 1_603)
        assert {line.get("subject") for line in lines_of(audit)} >= {
            descendant.token_id for descendant in late
        }


@pytest.fixture
def _one_token_per_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.http.api.admin.revocation._REVOKED_PER_WRITE", 1)


@pytest.mark.usefixtures("_one_token_per_write")
async def test_revocation_that_fails_halfway_says_so_and_can_be_repeated(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        stolen = await create(served, "stolen")
        await create(served, "child", stolen)
        served.node.script = lambda write: LocalOutcome(
            write.request,
            served.node.apply(write.operations) if write.operations else refused("no_leader", ""),
        )
        answer = await revoke(served, stolen["id"])
        assert (answer.status_code, "descendants may still work" in answer.text) == (504, True)
        served.node.script = None
        assert [(await revoke(served, stolen["id"])).status_code for _ in range(2)] == [204, 404]
        assert list(await listed(served)) == ["first admin token"]


async def test_successor_of_the_first_admin_token_survives_its_revocation(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        first = (await listed(served))["first admin token"]["id"]
        successor, _ = await create(served, "successor"), await create(served, "old program")
        await create(served, "new program", successor)
        assert (await revoke(served, first)).json()["error"]["code"] == "last_admin_token"
        assert (await revoke(served, first, successor)).status_code == 204
        assert set(await listed(served, successor)) == {"successor", "new program"}


@pytest.mark.usefixtures("_one_token_per_write")
async def test_revocations_ask_only_for_a_majority_whatever_the_settings_say(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        stolen = await create(served, "stolen")
        await create(served, "child", stolen)
        served.node.writes.clear()
        assert (await revoke(served, stolen["id"])).status_code == 204
        asked = [write.acknowledge for write in served.node.writes if write.operations]
        assert asked == [Acknowledge.MAJORITY] * 2


@pytest.mark.parametrize("command", ["move", "rejoin"])
async def test_token_that_is_revoked_while_the_body_arrives_commands_nothing(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    async with serving_api(short_tmp_path) as served:
        stolen = await create(served, "stolen")

        async def read_and_revoke(request: Request) -> object:
            served.node.apply((Delete(SYSTEM_NAMESPACE, token_key(hash_token(stolen["token"]))),))
            return await read_body(request)

        monkeypatch.setattr("kvp2p.http.api.admin.bodies.read_body", read_and_revoke)
        path, body = f"/admin/v1/leader/{command}", {"node_id": "2" * 32}
        assert (await served.client.post(path, json=body, headers=by(stolen))).status_code == 401
        assert served.node.admin_commands == []


async def test_new_token_gets_the_namespace_that_has_the_title_at_the_leader(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        old, new = NamespaceId(b"1" * 16), NamespaceId(b"2" * 16)
        served.node.apply((CreateNamespace(old, served.identity.account, "live"),))

        def catch_up(write: SubmitWrite) -> LocalOutcome:
            served.node.apply((RenameNamespace(old, "former"),))
            served.node.apply((CreateNamespace(new, served.identity.account, "live"),))
            return LocalOutcome(write.request, served.node.apply(write.operations))

        served.node.script = catch_up
        fields = {"name": "reader", "permissions": ["read"], "namespaces": ["live"]}
        assert (await served.client.post(TOKENS, json=fields)).json()["namespaces"] == [new.hex()]
