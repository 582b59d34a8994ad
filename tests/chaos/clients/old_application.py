"""A program: an application that uses `kvp2p.Client` and `kvp2p.Replica` of an earlier release.

It runs with the Python of that release. So it imports nothing from this checkout, and uses only
the public names that the release before has.
In and out: each line of stdin is a call, as JSON: the name of a method of `Application`, and its
parameters. A line of stdout answers it. Values are in hex. Any error that is not one of kvp2p ends
the program. The token is in KVP2P_TOKEN.
"""

import json
import sys
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

from kvp2p import Client, Replica
from kvp2p.client import KeyDelete, KeyPut, KvError, OutcomeUnknown, RequestFailed


@cache
def _client(url: str) -> Client:
    """Return a client that asks one node once, so that the checkers know who has answered."""
    return Client(url, timeout_s=8, retry_s=0)


class Application:
    """The calls, on one namespace."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._replicas: dict[str, Replica] = {}
        self._mirror: Mapping[str, bytes] = {}

    def find(self, url: str, key: str, **options: Any) -> object:
        found = _client(url).find(self._namespace, key, **options)
        return found and [found.value.hex(), found.version, found.metadata]

    def put(self, url: str, key: str, value: str, **options: Any) -> object:
        version = _client(url).put(self._namespace, key, bytes.fromhex(value), **options)
        return [version, version.is_visible]

    def delete(self, url: str, key: str, **options: Any) -> object:
        version = _client(url).delete(self._namespace, key, **options)
        return [version, version.is_visible]

    def write(self, url: str, operations: list[dict[str, str]]) -> object:
        parts = [
            KeyPut(part["key"], part["value"]) if "value" in part else KeyDelete(part["key"])
            for part in operations
        ]
        version = _client(url).write(self._namespace, parts)
        return [version, version.is_visible]

    def list_page(self, url: str, prefix: str, **options: Any) -> object:
        page = _client(url).list_page(self._namespace, prefix, **options)
        return [[[key.name, key.version] for key in page.keys], page.cursor]

    def start_mirror(self, urls: list[str], prefix: str) -> None:
        self._mirror = Client(urls).mirror(self._namespace, prefix)

    def stale_in_mirror(self, url: str, keys: list[str]) -> object:
        read = partial(_client(url).get, self._namespace, linearizable=True)
        return [key for key in keys if read(key) != self._mirror.get(key)]

    def find_in_replica(self, directory: str, key: str) -> object:
        """Read from a store. It stays open across upgrades, until its file is replaced."""
        if directory not in self._replicas:
            self._replicas[directory] = Replica(directory)
        replica = self._replicas[directory]
        try:
            replica.check()
        except KvError:
            self._replicas.pop(directory).close()
            raise
        found = replica.find(self._namespace, key)
        return found and [(found.value or b"").hex(), found.version, found.metadata]


def main() -> None:
    application = Application(sys.argv[1])
    for line in sys.stdin:
        method, parameters = json.loads(line)
        try:
            answer = {"result": getattr(application, method)(**parameters)}
        except OutcomeUnknown as error:
            answer = {"unknown": error.reason}
        except RequestFailed as error:
            answer = {"failed": [error.code, error.message, error.status]}
        except KvError as error:
            answer = {"failed": [type(error).__name__, str(error), 0]}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
