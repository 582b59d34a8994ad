"""Runs the Worker of `probe.js` in workerd and in Miniflare, with namespaces of a cluster.

Keeps true: workerd and Miniflare run with the configuration that a user would write. Each program
ends with its `with` block.
"""

import json
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import httpx
import msgspec

from kvp2p import Client
from kvp2p.tools.workers.release import MANIFEST, MODULES, WorkerModule, WorkerRelease
from scripts.programs.third_party.installing import node_folder, workerd_program
from tests.programs import KVP2P, is_listening, running_program
from tests.system.conformance.binding_cases import BINDING_GROUPS
from tests.waiting import WAIT_S, wait_until

HERE: Final = Path(__file__).resolve().parent
COMPATIBILITY_DATE: Final = "2025-05-01"


class Place(NamedTuple):
    """A namespace at a node, and a token that may use it."""

    data_port: int
    namespace: str
    token: str


def write_worker(folder: Path) -> None:
    """Write the Worker, with a function for each case, to a folder."""
    shutil.copy(HERE / "probe.js", folder)
    variables = "{ kv, far, other, empty, until, errorOf, bytes, text, names, now, chunks }"
    cases = [case for group in BINDING_GROUPS.values() for case in group]
    functions = [
        f"  {json.dumps(case.name)}: async ({variables}) => {{{case.does}}},\n" for case in cases
    ]
    (folder / "cases.js").write_text(
        f"export default {{\n{''.join(functions)}}};\n", encoding="utf-8"
    )


@contextmanager
def running_workerd(
    modules: Path,
    folder: Path,
    port: int,
    places: Mapping[str, Place],
    sources: Sequence[str] = ("probe.js", "cases.js"),
    headers: Mapping[str, str] | None = None,
) -> Iterator[str]:
    """Run the Worker in workerd. Its `sources` are in the folder, the main one first.

    workerd sends the requests for each namespace to a node, and adds headers with the token and the
    id of the namespace, and `headers`.
    """
    more = "".join(
        f'(name = "{name}", value = "{text}"),' for name, text in (headers or {}).items()
    )
    embedded = ", ".join(f'(name = "{name}", esModule = embed "{name}")' for name in sources)
    services = [
        f"""
    (name = "{name}", external = (
      address = "127.0.0.1:{place.data_port}",
      http = (injectRequestHeaders = [
        (name = "Authorization", value = "Bearer {place.token}"),
        (name = "X-KV-Namespace", value = "{place.namespace}"),
        {more}
      ]),
    )),"""
        for name, place in places.items()
    ]
    bindings = ", ".join(f'(name = "{name}", kvNamespace = "{name}")' for name in places)
    config = folder / "config.capnp"
    config.write_text(
        f"""using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  services = [
    (name = "main", worker = .probe),{"".join(services)}
  ],
  sockets = [(name = "http", address = "127.0.0.1:{port}", http = (), service = "main")],
);

const probe :Workerd.Worker = (
  modules = [{embedded}],
  compatibilityDate = "{COMPATIBILITY_DATE}",
  bindings = [{bindings}],
);
""",
        encoding="utf-8",
    )
    with running([workerd_program(modules), "serve", str(config)], port) as url:
        yield url


@contextmanager
def running_worker_serve(
    modules: Path, folder: Path, port: int, places: Mapping[str, Place]
) -> Iterator[str]:
    """Run the Worker with `kvp2p worker serve`. All bindings use the node of the first one."""
    first = next(iter(places.values()))
    url = f"http://127.0.0.1:{first.data_port}"
    sources = ("probe.js", "cases.js")
    release = WorkerRelease(
        compatibility_date=COMPATIBILITY_DATE,
        compatibility_flags=[],
        modules=[WorkerModule(name, "esModule") for name in sources],
        bindings={},
    )
    files = {f"{MODULES}/{name}": (folder / name).read_bytes() for name in sources}
    options = ["--url", url, "--token", first.token, "--workerd", workerd_program(modules)]
    options += ["--listen", f"127.0.0.1:{port}", "--state-dir", str(folder / "state")]
    options += [f"--bind={name}={place.namespace}" for name, place in places.items()]
    with Client(url, first.token) as kv:
        kv.create_namespace("probe")
        kv.put_many("probe", {**files, MANIFEST: msgspec.json.encode(release)})
    with running([*KVP2P, "worker", "serve", "probe", *options], port) as worker_url:
        wait_until(lambda: httpx.get(worker_url, trust_env=False, timeout=WAIT_S).is_success)
        yield worker_url


def running_miniflare(
    modules: Path, folder: Path, port: int, places: Mapping[str, Place]
) -> AbstractContextManager[str]:
    """Run the Worker in Miniflare 5. It has only one URL, so all bindings use the first node."""
    first = next(iter(places.values()))
    query = urlencode({name: place.namespace for name, place in places.items()})
    url = f"http://127.0.0.1:{first.data_port}/proxy/{first.token}?{query}"
    return _miniflare(modules / "miniflare", folder, port, dict.fromkeys(places, url))


def running_miniflare_4(
    modules: Path, folder: Path, port: int, places: Mapping[str, Place]
) -> AbstractContextManager[str]:
    """Run the Worker in Miniflare 4, which has a URL for each binding."""
    urls = {
        name: f"http://127.0.0.1:{place.data_port}/proxy/{place.token}?"
        + urlencode({name: place.namespace})
        for name, place in places.items()
    }
    return _miniflare(modules / "miniflare-4", folder, port, urls)


def _miniflare(
    package: Path, folder: Path, port: int, urls: Mapping[str, str]
) -> AbstractContextManager[str]:
    program = (node_folder() / "node", HERE / "miniflare.cjs", package, folder, port)
    return running([*map(str, program), COMPATIBILITY_DATE, json.dumps(urls)], port)


@contextmanager
def running(command: Sequence[str], port: int, **options: Any) -> Iterator[str]:
    """Run a program that listens on a port, and return its URL."""
    listens = partial(is_listening, port)
    with running_program(
        command, is_ready=listens, ending=signal.SIGTERM, stdin=subprocess.PIPE, **options
    ) as process:
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            with suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=2)  # without stdin, Miniflare stops its workerd


def wrangler_variables(home: Path) -> dict[str, str]:
    """Return the variables with which wrangler stays offline, and stores its files in `home`."""
    return {
        "WRANGLER_SEND_METRICS": "false",
        "WRANGLER_HIDE_BANNER": "true",  # the banner asks the npm registry for a newer version
        "CI": "1",
        "HOME": str(home),
        "XDG_CONFIG_HOME": str(home),
    }
