"""Namespaces at the leader of a cluster, which may run the code of another checkout.

So this module knows a cluster only by the JSON of `scripts/cluster status`, and by its HTTP APIs.
"""

import json
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from kvp2p.core.limits import BULK_ITEMS_MAX
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.templates import KEY, VALUES, Address, Template, random_numbers
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.descriptions import describe_all

ANSWER_SECONDS_MAX = 120.0
_NAMESPACES = "/client/v4/accounts/%s/storage/kv/namespaces"
Status = Mapping[str, Any]


def ask(host: str, method: str, path: str, body: bytes | None = None, token: str = "") -> bytes:
    """Return the body of the response. Raises CannotMeasure unless its status is 200."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with closing(HTTPConnection(host, timeout=ANSWER_SECONDS_MAX)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json", **headers})
            response = connection.getresponse()
            answer = response.read()
    except (OSError, HTTPException) as error:
        raise CannotMeasure(f"{method} {path}: {error!r}") from error
    if response.status != 200:
        raise CannotMeasure(f"{method} {path}: {response.status} {answer[:300]!r}")
    return answer


def status_of(running: Cluster) -> Status:
    """Return the status of a cluster of this checkout."""
    return describe_all(running, fully=True)


@contextmanager
def cluster_of(checkout: Path, nodes: int) -> Iterator[Status]:
    """Run nodes of a checkout, with one gateway each, and yield their status.

    `Cluster` cannot run a commit before release 0.1.0, and the goal of bulk writes refers to one.
    """
    with tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as parent:

        def run(*words: str) -> subprocess.CompletedProcess[bytes]:
            command = [str(checkout / "scripts" / "cluster"), *words, "--dir", f"{parent}/c"]
            return subprocess.run(command, stdout=subprocess.PIPE, check=False)

        try:
            if run("start", "--nodes", str(nodes), "--gateways", "1").returncode:
                raise CannotMeasure(f"{checkout} could not start a cluster, see above")
            yield json.loads(run("status", "--json").stdout)
        finally:
            run("stop")


def working_processes(pids: Mapping[str, Any]) -> list[int]:
    """Return the processes of a node that work for clients."""
    return [pids["node"], pids["api"], *pids["gateways"]]


def bulk_body(
    numbers: Iterable[int], key: str = KEY, values: Sequence[bytes] = VALUES, **more: object
) -> bytes:
    """Return the body of a bulk write. `more` has further fields of each item."""
    texts = cycle([value.decode() for value in values])
    items = [{"key": key % number, "value": next(texts), **more} for number in numbers]
    return json.dumps(items, ensure_ascii=False, separators=(",", ":")).encode()


class Namespace(NamedTuple):
    """`api_host` serves the REST API. `processes` are those of all nodes."""

    address: Address
    api_host: str
    processes: Sequence[int]

    @classmethod
    def create(cls, status: Status, title: str) -> Namespace:
        leader = next(node for node in status["nodes"] if node["leader"])
        host, api_host = (urlsplit(leader[name]).netloc for name in ("data_url", "api_url"))
        account, token = status["account_id"], status["admin_token"]
        body = json.dumps({"title": title}).encode()
        made = json.loads(ask(api_host, "POST", _NAMESPACES % account, body, token))
        processes = [pid for node in status["nodes"] for pid in working_processes(node["pids"])]
        return cls(Address(host, account, made["result"]["id"], token), api_host, processes)

    def write_bulk(self, body: bytes) -> None:
        """Send a bulk write. Raises CannotMeasure unless all its keys are stored."""
        path = f"{_NAMESPACES % self.address.account}/{self.address.namespace}/bulk"
        answer = ask(self.api_host, "PUT", path, body, self.address.token)
        if json.loads(answer)["result"]["unsuccessful_keys"]:
            raise CannotMeasure(f"a bulk write did not store all keys: {answer[-300:]!r}")

    def fill(self, keys: int, key: str = KEY, **more: Any) -> None:
        """Write the keys with the numbers below `keys`."""
        for first in range(0, keys, BULK_ITEMS_MAX):
            self.write_bulk(bulk_body(range(first, min(keys, first + BULK_ITEMS_MAX)), key, **more))

    def load(self, template: Template, keys: int) -> Load:
        """Return the requests of a client for random keys."""
        host = self.api_host if "/client/v4/" in template.head else self.address.host
        address = self.address._replace(host=host)
        conversation = protocols.kvp2p(template, address, random_numbers(keys))
        return Load(int(host.rpartition(":")[2]), self.processes, conversation)
