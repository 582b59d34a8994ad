"""Runs the cases of an SDK: python sdk_probe.py FOLDER '{"near": URL, "far": URL, ...}'.

This program runs in the virtual environment of the SDK, so it cannot import kvp2p. FOLDER contains
`cases.py`, with a function for each case. The program prints one JSON object with the result of
each case.
"""

import json
import sys
import time
import uuid
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

TRIES = 4_000


def report(sdk: Any, act: Callable[[], object]) -> dict[str, object]:
    """Return the result of a case, or the class, code and text of its error."""
    try:
        return {"gives": act()}
    except sdk.APIStatusError as error:
        first = error.body["errors"][0]
        return {"throws": f"{type(error).__name__} {first['code']} {first['message']}"}


class CaughtUp:
    """The API of the far node, for calls that need all earlier writes of the near node. Before each
    call, it writes a random value at the near node, and waits until the far node returns that
    value.
    """

    def __init__(self, near: Any, far: Any, at: dict[str, str]) -> None:
        self._near = near
        self._far = far
        self._at = at

    def __getattr__(self, name: str) -> Any:
        mark = str(uuid.uuid4())
        self._near.bulk_update(**self._at, body=[{"key": "~mark", "value": mark}])
        for _ in range(TRIES):
            if self._far.bulk_get(**self._at, keys=["~mark"]).to_dict()["values"]["~mark"] == mark:
                return getattr(self._far, name)
            time.sleep(0.005)
        raise TimeoutError("the far node does not get the writes of the near node")


def main() -> None:
    folder, given = sys.argv[1:]
    sys.path.insert(0, folder)
    place = json.loads(given)
    sdk: Any = import_module("cloudflare")
    # Do not retry requests, because a retry would hide a wrong first response.
    near, far = (
        sdk.Cloudflare(api_token=place["token"], base_url=place[node], max_retries=0)
        for node in ("near", "far")
    )
    kv = near.kv.namespaces
    at = {"account_id": place["account"], "namespace_id": place["namespace"]}
    words = {
        "client": near,
        "kv": kv,
        "far": CaughtUp(kv, far.kv.namespaces, at),
        "at": at,
        "store": lambda pairs: kv.bulk_update(
            **at, body=[{"key": key, "value": value} for key, value in pairs.items()]
        ),
        "title": lambda name: f"{place['titles']} {name}",
        "json": json,
    }
    functions: dict[str, Callable[..., object]] = import_module("cases").CASES
    sys.stdout.write(
        json.dumps({name: report(sdk, partial(act, **words)) for name, act in functions.items()})
    )


if __name__ == "__main__":
    main()
