"""Keys and values for looking at the console: usual ones, hostile ones, and very many."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final
from urllib.parse import quote

import httpx

from kvp2p.net.tls.contexts import client_context

WRITE_KEYS_MAX: Final = 256
# If any hostile text runs as code, it sets this variable.
ATTACK: Final = "window.hacked=1"
LOGO: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" width="240" height="120">'
    '<rect width="240" height="120" rx="16" fill="#1f62c4"/>'
    '<circle cx="120" cy="60" r="36" fill="#fff"/>'
    f"<script>{ATTACK}</script></svg>"
)
USUAL: Final[dict[str, str | bytes]] = {
    "banner": "Winter sale: 20 % off until Sunday",
    "flags/checkout": json.dumps(
        {"enabled": True, "rollout": 0.25, "regions": ["eu", "us"], "owner": {"team": "payments"}}
    ),
    "flags/dark-mode": "true",
    "flags/search/fuzzy": "false",
    "flags/search/ranking": "v2",
    "images/logo.svg": LOGO,
    "keys/signing.bin": bytes(range(256)),
    "texts/de/greeting": "Grüß dich",
    "texts/en/greeting": "Hello",
    "theme": "dark",
}
HOSTILE: Final[dict[str, str | bytes]] = {
    f'<img src=x onerror="{ATTACK}">': f"<script>{ATTACK}</script><h1>Not a heading</h1>",
    "a/../b?c=d&e#f %2F+": "dots and signs",
    "/": "only a slash",
    "//twice//": "slashes",
    "line\nbreak\x00\u202eright-to-left": "control characters",
    "long-" + "W" * 503 + "-end": "w" * 20_000,
    "deep/" * 40 + "key": "[" * 200 + "]" * 200,
    "broken.json": '{"a": 1,}',
    "empty": "",
    "日本語/🔑": "مرحبا بالعالم",
}


class Node:
    """A node, used with one token. Each method raises unless it succeeds."""

    def __init__(self, data_url: str, token: str, ca_file: str | None = None) -> None:
        self.data_url = data_url
        self.token = token
        headers = {"Authorization": f"Bearer {token}"}
        self.http = httpx.Client(
            base_url=data_url,
            headers=headers,
            timeout=60,
            verify=client_context(ca_file),
            trust_env=False,
        )

    def close(self) -> None:
        self.http.close()

    def create_namespace(self, title: str, values: Mapping[str, str | bytes] | None = None) -> None:
        self.http.put(f"/v1/{quote(title, safe='')}").raise_for_status()
        self.put_many(title, (values or {}).items())

    def put(self, namespace: str, key: str, value: str | bytes, **headers: str) -> None:
        """Store a value. `metadata` and `expires_in` become the headers with these names."""
        named = {f"KV-{name.replace('_', '-')}": text for name, text in headers.items()}
        self.http.put(_path(namespace, key), content=value, headers=named).raise_for_status()

    def put_many(self, namespace: str, pairs: Iterable[tuple[str, str | bytes]]) -> None:
        puts = (
            {"op": "put", "key": key, "value": value}
            if isinstance(value, str)
            else {
                "op": "put",
                "key": key,
                "value": base64.b64encode(value).decode(),
                "base64": True,
            }
            for key, value in pairs
        )
        while batch := list(islice(puts, WRITE_KEYS_MAX)):
            self.http.post(f"/v1/{quote(namespace, safe='')}", json=batch).raise_for_status()

    def get(self, namespace: str, key: str) -> httpx.Response:
        """Return the response, which may be 404."""
        return self.http.get(_path(namespace, key))

    def delete(self, namespace: str, key: str) -> None:
        self.http.delete(_path(namespace, key)).raise_for_status()

    def keys(self, namespace: str) -> list[str]:
        """Return the first thousand keys."""
        page = self.http.get(f"/v1/{namespace}").raise_for_status().json()
        return [key["name"] for key in page["keys"]]

    def admin(self, method: str, path: str, document: object = None) -> Any:
        answer = self.http.request(method, f"/admin/v1/{path}", json=document)
        return answer.raise_for_status().json() if answer.status_code != 204 else None

    def create_token(self, name: str, *permissions: str, **more: object) -> str:
        fields = {"name": name, "permissions": permissions, **more}
        return str(self.admin("POST", "tokens", fields)["token"])


def _path(namespace: str, key: str) -> str:
    return f"/v1/{quote(namespace, safe='')}/{quote(key, safe='')}"


def many_keys(count: int) -> Iterable[tuple[str, str]]:
    """Yield keys of which half are in one folder, and half in folders of 100 keys."""
    for number in range(count // 2):
        yield f"sessions/{number:07}", "open"
    for number in range(count // 2):
        yield f"users/{number // 100:05}/{number % 100:02}", "{}"
