"""A shop whose edges may queue writes."""

import json
from typing import Any, NamedTuple

from scripts.programs.cluster.node import Node
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

ASYNC: dict[str, Any] = {"Prefer": "respond-async"}
RIGHTS = {"read": ["secrets"], "queue": ["menu*", "sales"], "write_only": ["sales"]}


class QueuingShop(NamedTuple):
    cluster: EdgeCluster
    till: Node

    def queue(self, method: str, path: str, body: object = None, **headers: Any) -> str:
        """Queue a write, and return the address of its state."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        answer = self.till.ask(method, path, data, **ASYNC, **headers)
        assert answer.status == 202, answer.body
        assert answer.document["edge"] == self.till.name
        return f"/outbox/{answer.document['id']}"

    def increment(self, key: str) -> str:
        return self.queue("POST", "/v1/menu", [{"op": "increment", "key": key}])

    def settled(self, address: str) -> Any:
        wait_until(lambda: self.till.ask("GET", address).document["state"] != "waiting")
        return self.till.ask("GET", address).document

    def value(self, path: str) -> bytes:
        return self.cluster.member.ask("GET", f"/v1/{path}").body

    def with_token(self, *permissions: str, **fields: Any) -> QueuingShop:
        till = self.till.with_token(self.cluster.member.new_token(*permissions, **fields))
        wait_until(lambda: till.ask("GET", "/outbox").status != 401)
        return QueuingShop(self.cluster, till)


def logged(node: Node, key: str = "audited-") -> list[Any]:
    lines = (node.directory / "audit.log").read_text().splitlines()
    return [json.loads(line) for line in lines if f'"key":"{key}' in line]
