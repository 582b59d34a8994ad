"""Runs the Worker of `probe.js` in workerd and in Miniflare, with namespaces of a cluster.

Keeps true: workerd and Miniflare run with the configuration that a user would write. Each program
ends with its `with` block.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from scripts.programs.third_party.installing import workerd_program
from tests.system.conformance.binding_cases import BINDING_GROUPS

HERE: Final = Path(__file__).resolve().parent
COMPATIBILITY_DATE: Final = "2025-05-01"
START_SECONDS_MAX: Final = 30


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
    modules: Path, folder: Path, port: int, places: Mapping[str, Place]
) -> Iterator[str]:
    """Run the Worker in workerd.

    workerd sends the requests for each namespace to a node, and adds headers with the token and the
    id of the namespace.
    """
    services = [
        f"""
    (name = "{name}", external = (
      address = "127.0.0.1:{place.data_port}",
      http = (injectRequestHeaders = [
        (name = "Authorization", value = "Bearer {place.token}"),
        (name = "X-KV-Namespace", value = "{place.namespace}"),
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
  modules = [
    (name = "probe.js", esModule = embed "probe.js"),
    (name = "cases.js", esModule = embed "cases.js"),
  ],
  compatibilityDate = "{COMPATIBILITY_DATE}",
  bindings = [{bindings}],
);
""",
        encoding="utf-8",
    )
    with running([workerd_program(modules), "serve", str(config)], port) as url:
        yield url


@contextmanager
def running_miniflare(
    modules: Path, folder: Path, port: int, places: Mapping[str, Place]
) -> Iterator[str]:
    """Run the Worker in Miniflare, which sends the requests for its namespaces to the nodes."""
    urls = {
        name: f"http://127.0.0.1:{place.data_port}/proxy/{place.token}/{place.namespace}"
        for name, place in places.items()
    }
    program = [
        str(HERE / "miniflare.cjs"),
        str(modules),
        str(folder),
        str(port),
        COMPATIBILITY_DATE,
        json.dumps(urls),
    ]
    with running(["node", *program], port) as url:
        yield url


@contextmanager
def running(
    command: Sequence[str],
    port: int,
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> Iterator[str]:
    """Run a program that listens on a port, and return its URL."""
    process = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=cwd, env=env)
    assert process.stdin is not None
    try:
        _wait_for(process, port)
        yield f"http://127.0.0.1:{port}"
    finally:
        process.stdin.close()  # tells Miniflare to stop its workerd and to end
        try:
            process.wait(2)
        except subprocess.TimeoutExpired:
            process.terminate()
            process.wait()


def _wait_for(process: subprocess.Popen[bytes], port: int) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
        except OSError:
            assert process.poll() is None, (
                f"{process.args!r} has ended with status {process.returncode}"
            )
            assert time.monotonic() < deadline, f"{process.args!r} does not listen"
            time.sleep(0.02)
        else:
            return
