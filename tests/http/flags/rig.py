"""A gateway with a namespace of flags, and rules that are costly to evaluate."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import Permission, StoredNamespace, encode_namespace
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.runtime.config import HttpSettings
from tests.core.data.samples import DEEP, X, around_quotes, flag
from tests.http.gateway.rig import ACCOUNT, NAMESPACE, TITLE, Reply, Rig, rig

ITEM = {"var": ""}
SO_FAR = {"var": "accumulator"}
HOSTILE: dict[str, Any] = {
    "escapes": around_quotes("cat"),
    "ids": {"in": [X, [f"{number:036}" for number in range(800)]]},
    "a text that doubles": {"reduce": [X, {"cat": [SO_FAR, SO_FAR]}, "a"]},
    "a list that doubles": {"reduce": [X, {"merge": [SO_FAR, SO_FAR]}, 1]},
    "a tree that doubles": {"reduce": [[1] * 100, [SO_FAR, SO_FAR], 1]},
    "a deep list": {"reduce": [X, [SO_FAR], 1]},
    "near matches": {"in": ["0" * 90 + "100", {"cat": [X, X, X]}]},
    "deep constants": {"merge": [DEEP] * 46},
    "copies as the result": {"if": [[X] * 60]},
    "copies as text": {"cat": [[X] * 60]},
    "many copies": {"cat": [[X] * 2_000]},
    "copies of copies": {"cat": {"map": [{"map": [X, [ITEM] * 20]}, [ITEM] * 20]}},
    "a constant for each item": {"cat": {"map": [X, [1.5] * 2_000]}},
    "a search for each item": {"some": [X, {"in": [ITEM, list(range(2, 4_000))]}]},
    "a test for each item": {"some": [X, {"starts_with": [ITEM, "b"]}]},
    "copies for a test": {"starts_with": [[X] * 60, "b"]},
    "a split for each item": {"some": [X, {"fractional": [ITEM, [False]]}]},
    "comparisons": {"all": [X, {"==": [ITEM, ITEM]}]},
    "huge numbers": {"cat": [{"map": [X, {"*": [ITEM, "1e280"]}]}] * 4},
    "versions": {"or": [{"sem_ver": [X, "<", X]}] * 30},
}
ALL = "/flags/words/ofrep/v1/evaluate/flags"
BROWSER = "browser-token"
STAFF = flag({"if": [{"ends_with": [{"var": "email"}, "@secret.example"]}, "on"]})


@asynccontextmanager
async def flags_rig(directory: Path, settings: HttpSettings | None = None) -> AsyncIterator[Rig]:
    async with rig(directory, settings) as r:
        r.writer.put(b"old", b'{"targeting": "secret"}')
        marked = StoredNamespace(NAMESPACE, ACCOUNT, TITLE, 1, has_flags=True)
        r.writer.write(Put(SYSTEM_NAMESPACE, *encode_namespace(marked)))
        r.writer.add_token(BROWSER, Permission.EVALUATE)
        r.writer.put(b"web/staff", STAFF, b'{"owner":"ann"}')
        yield r


async def evaluate(r: Rig, path: str = "", context: Any = None, **options: Any) -> Reply:
    body = json.dumps({"context": context or {}}).encode()
    return await r.ask("POST", ALL + path, body, **{"token": BROWSER, **options})
