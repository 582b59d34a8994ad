"""The last use of tokens, and the warning before one expires."""

import json
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import edge_key
from kvp2p.core.data.operations import Delete, Put, refused
from kvp2p.core.data.row import is_value
from kvp2p.core.data.system_rows import USED_PREFIX
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import TOKEN_IN_USE_DAYS
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.runtime.tokens import last_use
from kvp2p.runtime.tokens.last_use import DAY_S, expiring_tokens
from kvp2p.schema.admin_documents import ExpiringToken
from kvp2p.schema.status.tokens import describe_expiring
from tests.http.api.cloudflare_rest.rig import TITLE
from tests.http.api.sign_in.rig import Member, bearer, running_member
from tests.waiting import until


class Calendar:
    """A member whose gateway and leader live on a day that the test sets."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.rest = member.rest
        self.first = int(time.time()) // DAY_S * DAY_S
        self.now_s = self.first
        self.rest.gateway.token_checker._wall_s = lambda: self.now_s

    def go_to(self, day: int) -> None:
        self.now_s = self.first + day * DAY_S
        self.rest.writer.wall_ms = 1_000 * self.now_s
        self.rest.gateway._tick()

    async def create(self, name: str, days: float = 0) -> Any:
        expires_at = int(time.time() + days * DAY_S) if days else None
        return (await self.member.create_token(name=name, expires_at=expires_at)).json()

    async def use(self, token: str) -> None:
        response = await self.member.client.get(f"/v1/{TITLE}/k", headers=bearer(token))
        assert response.status_code == 404, response.text

    async def stored(self, name: str) -> int | str:
        """Let the gateway write, and return the day that the list has for a token."""
        await self.rest.gateway.used_tokens.store()
        tokens = (await self.member.client.get("/admin/v1/tokens")).json()["tokens"]
        (token,) = (token for token in tokens if token["name"] == name)
        if "last_used_at" in token:
            return int(token["last_used_at"] - self.first) // DAY_S
        return "never" if token.get("is_unused") else "unknown"

    def rows(self) -> dict[bytes, bytes]:
        with self.rest.replica.view() as view:
            rows = system_rows_under(view.transaction, USED_PREFIX)
            return {key: row for key, row in rows if is_value(row)}


@asynccontextmanager
async def calendar(directory: Path) -> AsyncIterator[Calendar]:
    async with running_member(directory) as member:
        yield Calendar(member)


async def test_use_is_stored_once_a_day_also_for_repeated_gets(short_tmp_path: Path) -> None:
    async with calendar(short_tmp_path) as days:
        token = (await days.create("web"))["token"]
        assert await days.stored("web") == "never"
        await days.use(token)
        assert await days.stored("web") == 0
        rows = days.rows()
        days.rest.gateway.used_tokens._seen.clear()  # as at another gateway
        for _ in range(2):
            await days.use(token)
        assert (await days.stored("web"), days.rows()) == (0, rows)
        days.go_to(1)
        await days.use(token)
        assert await days.stored("web") == 1
        days.go_to(5)
        assert await days.stored("web") == 1


async def test_token_that_only_an_edge_may_have_seen_is_not_called_unused(
    short_tmp_path: Path,
) -> None:
    async with calendar(short_tmp_path) as days:
        await days.create("till")
        days.rest.writer.write(Put(SYSTEM_NAMESPACE, edge_key("till-1"), b"{}"))
        assert await days.stored("till") == "unknown"


async def test_use_without_a_leader_is_stored_later_with_its_own_day(short_tmp_path: Path) -> None:
    async with calendar(short_tmp_path) as days:
        await days.use((await days.create("web"))["token"])
        answer, days.rest.node.answer = days.rest.node.answer, lambda _: refused("no_leader", "")
        assert await days.stored("web") == "never"
        days.rest.node.answer = answer
        days.go_to(2)
        assert await days.stored("web") == 0


async def test_wrong_clock_of_a_gateway_hides_no_later_use(short_tmp_path: Path) -> None:
    async with calendar(short_tmp_path) as days:
        token = (await days.create("web"))["token"]
        days.now_s += 1_000 * DAY_S
        days.rest.gateway._tick()
        await days.use(token)
        assert await days.stored("web") in {1, 2}  # 2 if midnight has just passed
        days.go_to(5)
        await days.use(token)
        assert await days.stored("web") == 5


async def test_use_of_a_token_from_before_the_count_is_unknown(short_tmp_path: Path) -> None:
    async with calendar(short_tmp_path) as days:
        token = (await days.create("old"))["token"]
        days.go_to(2)
        days.rest.writer.write(Put(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, b"3"))
        assert await days.stored("old") == "unknown"
        await days.use(token)
        assert await days.stored("old") == 2


async def test_row_appears_by_itself_and_goes_after_its_token(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(last_use.INTERVAL_VARIABLE, "0.05")
    async with calendar(short_tmp_path) as days:
        created = await days.create("web")
        await days.use(created["token"])
        await until(lambda: len(days.rows()) == 2)  # also that of the admin token
        await days.member.client.delete(f"/admin/v1/tokens/{created['id']}")
        await until(lambda: len(days.rows()) == 1)
        assert created["id"].encode() not in next(iter(days.rows()))


async def test_only_lasting_tokens_and_rules_that_are_in_use_count_as_expiring(
    short_tmp_path: Path,
) -> None:
    async with calendar(short_tmp_path) as days:
        member = days.member
        await days.create("unused", 2)
        for name, life in (("brief", 0.5), ("endless", 0), ("late", 90)):
            await days.use((await days.create(name, life))["token"])
        token = (await days.create("soon", 3))["token"]
        for rule in ("ci", "idle"):
            await member.add(rule, token)
        await days.use(await member.sign_in())
        await days.rest.gateway.used_tokens.store()
        assert len(days.rows()) == 6  # with the admin token and the rule, and none for the job

        def expiring(after_days: int) -> list[ExpiringToken]:
            with days.rest.replica.view() as view:
                return expiring_tokens(view.transaction, time.time() + after_days * DAY_S)

        async def query(what: str, _: object = None) -> bytes:
            await trio.lowlevel.checkpoint()
            return json.dumps({"name": "n1"} if what == "status" else {}).encode()

        days.rest.api._node.query = query
        assert {token.name for token in expiring(0)} == {"ci", "soon", "late"}
        assert [token.name for token in expiring(4)] == ["late"]
        assert expiring(TOKEN_IN_USE_DAYS + 1) == []
        metrics = (await member.client.get("/metrics")).text.splitlines()
        (line,) = (line for line in metrics if line.startswith("kvp2p_cluster_token_expiry"))
        assert float(line.split()[-1]) == expiring(0)[0].expires_at
        warnings = sorted(describe_expiring((await days.rest.api._status()).expiring_tokens))
        assert [text[:17] for text in warnings] == ["The token 'soon' ", "The trust rule ci"]


async def test_token_that_no_member_has_seen_counts_as_expiring_while_an_edge_exists(
    short_tmp_path: Path,
) -> None:
    async with calendar(short_tmp_path) as days:
        for name, life in (("brief", 0.5), ("endless", 0), ("till", 2)):
            await days.create(name, life)
        await days.use(token := (await days.create("web", 3))["token"])
        await days.member.add("idle", token)
        await days.rest.gateway.used_tokens.store()

        def warnings() -> list[str]:
            with days.rest.replica.view() as view:
                tokens = expiring_tokens(view.transaction, time.time())
            return [
                re.sub(r" \(\w+\)|, and expires.*", "", text) for text in describe_expiring(tokens)
            ]

        seen = "The token 'web' is in use"
        assert warnings() == [seen]
        days.rest.writer.write(Put(SYSTEM_NAMESPACE, edge_key("till-1"), b"{}"))
        assert warnings() == ["The token 'till' may be in use at an edge", seen]
        days.rest.writer.write(Delete(SYSTEM_NAMESPACE, edge_key("till-1")))
        assert warnings() == [seen]
