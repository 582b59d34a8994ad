"""Creates tokens at the api process, uses them, and reads the audit log."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from kvp2p.core.data.operations import Put
from kvp2p.core.ids import NamespaceId
from tests.http.api.cloudflare_rest.rig import NAMESPACE, Rest
from tests.http.api.every_route import Example
from tests.runtime.audit.logs import lines_of
from tests.waiting import WAIT_S

TOKENS = "/admin/v1/tokens"
OTHER = NamespaceId(b"o" * 16)


async def logged(rest: Rest, count: int) -> list[dict[str, Any]]:
    """Wait until the log of the node has this many lines, and return them."""
    file = Path(rest.node.path).parent / "audit.log"
    with trio.move_on_after(WAIT_S):
        while len(lines_of(file)) < count:  # noqa: ASYNC110  the log has no event
            await trio.sleep(0.01)
    lines = lines_of(file)
    assert len(lines) == count, lines
    return lines


async def new_token(rest: Rest, *permissions: str, **fields: Any) -> str:
    wanted = {"name": "test", "permissions": permissions, **fields}
    return str((await rest.client.post(TOKENS, json=wanted)).json()["token"])


async def status_of(rest: Rest, example: Example, token: str, key: str) -> int:
    """Send a valid request for a key, or for it as a prefix. Bodies also have an allowed key."""
    version = b"\0" * 20
    if example.parameters & {"key", "version"}:
        version = rest.writer.write(Put(NAMESPACE, key.encode(), b"1")).version or version
    target, keys = example.headers.get("MF-URL", example.target), ["also.", key]
    body: object = None
    if target.endswith("/bulk/get"):
        body = {"keys": keys}
    elif "/bulk" in target:
        body = [{"key": name, "value": "1"} for name in keys] if example.method == "PUT" else keys
    elif (example.method, target) == ("POST", "/v1/{namespace}"):
        body = [{"op": "delete", "key": name} for name in keys]
    elif "namespace" in example.parameters and "key" not in example.parameters:
        target += ("&" if "?" in target else "?") + "prefix={key}"
        is_wrapped = "MF-URL" in example.headers
        example = (
            replace(example, headers={**example.headers, "MF-URL": target})
            if is_wrapped
            else replace(example, target=target)
        )
    content = b"" if body is None else json.dumps(body).encode()
    response, _ = await example.send(rest, token, {"key": key, "version": version.hex()}, content)
    return response.status_code
