"""Real members store the last use of a token, and each of them shows it."""

import json

import pytest

from kvp2p.runtime.tokens.last_use import INTERVAL_VARIABLE
from tests.system.cluster.rig import kvp2p_at, running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_use_at_one_member_is_listed_at_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(INTERVAL_VARIABLE, "0.2")
    with running_cluster(2) as cluster:
        n1, n2 = cluster.node("n1"), cluster.node("n2")
        create = ("token", "create", "-p", "read", "--expires-in", "200000")
        token = kvp2p_at(n1, *create, "web").stdout.strip()
        kvp2p_at(n1, *create, "idle")
        wait_until(lambda: n2.with_token(token).ask("GET", "/v1").status == 200)

        def used() -> set[str]:
            tokens = json.loads(n1.ask("GET", "/admin/v1/tokens").body)["tokens"]
            return {listed["name"] for listed in tokens if listed.get("last_used_at")}

        wait_until(lambda: "web" in used())
        assert "idle" not in used()
        listed = kvp2p_at(n1, "token", "list")
        assert "edges" in listed.stderr.lower()
