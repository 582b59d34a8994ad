"""Feature flags for looking at the console: usual ones, and hostile ones."""

import json
from typing import Final

from kvp2p import Client
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.sample_data import ATTACK

_SWITCH: Final = {
    "state": "ENABLED",
    "variants": {"on": True, "off": False},
    "defaultVariant": "off",
}
_MARKUP: Final = f'<img src=x onerror="{ATTACK}">'
USUAL_FLAGS: Final[dict[str, object]] = {
    "button-colour": {
        "state": "ENABLED",
        "variants": {"blue": "#1c5dbb", "green": "#1a7a45", "red": "#b3261e"},
        "defaultVariant": "blue",
        "targeting": {"fractional": [["blue", 2], ["green", 1], ["red", 1]]},
        "description": "An experiment of the web team",
    },
    "dark-mode": True,
    "free-delivery": _SWITCH
    | {
        "state": "DISABLED",
        "targeting": {
            "if": [
                {"and": [{">=": [{"var": "orders"}, 10]}, {"==": [{"var": "plan"}, "plus"]}]},
                "on",
                {"some": [{"var": "cart"}, {">": [{"var": "price"}, 50]}]},
                "on",
            ]
        },
    },
    "new-checkout": _SWITCH
    | {
        "targeting": {
            "if": [
                {"in": [{"var": "city"}, ["Berlin"]]},
                "on",
                {"fractional": [["on", 10], ["off", 90]]},
            ]
        }
    },
    "page-size": 25,
}
HOSTILE_FLAGS: Final[dict[str, object]] = {
    _MARKUP: {
        "state": "ENABLED",
        "variants": {_MARKUP: {"text": _MARKUP}, "W" * 200: ["w" * 2_000]},
        "defaultVariant": "W" * 200,
        "targeting": {
            "if": [
                {"in": [{"var": "W" * 200}, [f"user-{number}" for number in range(1_000)]]},
                {"fractional": [[_MARKUP, 1], ["W" * 200, 2]]},
            ]
        },
        "description": _MARKUP * 20,
    },
    "W" * 512: "w" * 20_000,
}


def create_flags(node: Node, kv: Client, title: str, flags: dict[str, object]) -> None:
    """Make `title` a namespace with these flags."""
    kv.create_namespace(title)
    (namespace,) = node.administer("GET", f"self?title={title}")["namespaces"]
    node.administer("PUT", f"namespaces/{namespace['id']}/flags", has_flags=True)
    for name, flag in flags.items():
        kv.put(title, name, json.dumps(flag))
