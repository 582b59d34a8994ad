"""Keys and values for looking at the console: usual ones, hostile ones, and very many."""

import json
from typing import Final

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


def many_keys(count: int) -> dict[str, str]:
    """Return values of which half are in one folder, and half in folders of 100 keys."""
    numbers = range(count // 2)
    sessions = {f"sessions/{number:07}": "open" for number in numbers}
    return sessions | {f"users/{number // 100:05}/{number % 100:02}": "{}" for number in numbers}
