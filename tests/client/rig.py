"""Lets one test run with all kinds of clients, and breaks connections on their way to a node."""

import inspect
import json
import re
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Self, cast
from urllib.parse import urlsplit

from anyio.from_thread import BlockingPortal, start_blocking_portal

from kvp2p import AsyncClient, Client
from kvp2p.client import Change
from tests.programs import running_program

KINDS = ("blocking", "trio", "asyncio")
KVP2P = str(Path(sys.executable).with_name("kvp2p"))
NOWHERE = "http://127.0.0.1:2"  # no program listens there; `fetch` would refuse port 1


class _Blocking:
    """Runs the calls of an `AsyncClient` in the event loop of another thread."""

    def __init__(self, portal: BlockingPortal, client: AsyncClient) -> None:
        self._portal = portal
        self._client = client
        self.iterators: list[AsyncGenerator[Any]] = []

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._client, name)
        if not inspect.iscoroutinefunction(method):
            return lambda *arguments, **named: self._iterate(method(*arguments, **named))
        return lambda *arguments, **named: self._portal.call(partial(method, *arguments, **named))

    def mirror(self, *arguments: Any, **named: Any) -> Any:
        return self._portal.wrap_async_context_manager(self._client.mirror(*arguments, **named))

    def _iterate(self, items: AsyncGenerator[Any]) -> Iterator[Any]:
        async def next_item() -> Any:
            return await anext(items, None)

        self.iterators.append(items)
        return iter(lambda: self._portal.call(next_item), None)


@contextmanager
def client_of_kind(kind: str, *arguments: Any, **named: Any) -> Iterator[Client]:
    """Open a `Client`, or an `AsyncClient` under trio or asyncio that behaves like one."""
    if kind == "blocking":
        with Client(*arguments, **named) as client:
            yield client
        return
    with (
        start_blocking_portal(kind) as portal,
        portal.wrap_async_context_manager(AsyncClient(*arguments, **named)) as inner,
    ):
        blocking = _Blocking(portal, inner)
        yield cast("Client", blocking)
        for items in blocking.iterators:
            portal.call(items.aclose)


def until_ready(events: Iterable[Change]) -> list[Change]:
    """Return the events before the next `ready`."""
    return list(iter(partial(_next_but_ready, iter(events)), None))


def _next_but_ready(events: Iterator[Change]) -> Change | None:
    change = next(events)
    return None if change.event == "ready" else change


def changes(events: Iterator[Change], count: int) -> list[Change]:
    """Return the next events, without `ready`."""
    return [next(change for change in events if change.event != "ready") for _ in range(count)]


@contextmanager
def json_lines(*command: str) -> Iterator[Iterator[dict[str, Any]]]:
    """Run a program until the end of the block, and yield the JSON lines that it prints."""
    with running_program(command, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as program:
        assert program.stdout is not None
        yield map(json.loads, program.stdout)


Evaluate = Callable[[str], Any]
_EVALUATOR = """
import { createInterface } from "node:readline";
const [module, token, ...url] = process.argv.slice(1);
const { Client } = await import(module);
const kv = new Client({ url, token, retrySeconds: 60 });
%s
for await (const line of createInterface({ input: process.stdin })) {
  const result = await Promise.resolve(eval(line)).catch((error) => error.code);
  console.log(JSON.stringify(result?.text?.() ?? result ?? null));
}
process.exit();
"""


@contextmanager
def javascript(urls: Sequence[str], token: str, setup: str = "") -> Iterator[Evaluate]:
    """Yield a function that evaluates an expression in a program with the client `kv`.

    A value becomes its text, and an error its code.
    """
    module = (Path(__file__).parents[2] / "kvp2p/client/js/kvp2p.js").as_uri()
    command = ("node", "--input-type=module", "-e", _EVALUATOR % setup, module, token, *urls)
    with running_program(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as run:

        def evaluate(expression: str) -> Any:
            assert run.stdout is not None
            print(expression, file=run.stdin, flush=True)
            return json.loads(run.stdout.readline())

        yield evaluate


class CuttingProxy:
    """Passes connections on to a node, until the node sends the bytes `stop_at`.

    The client does not get these bytes, nor any later ones of that connection. The proxy closes the
    connection, or leaves it open if `stays_silent` is true. Responses to `/healthz` and to the
    lookup of a title always pass. `rewrite` is a pattern in requests, and its replacement.
    While `page` is set, the proxy answers each request with these bytes.
    """

    def __init__(
        self,
        url: str,
        stop_at: bytes,
        *,
        stays_silent: bool = False,
        rewrite: tuple[bytes, bytes] | None = None,
    ) -> None:
        self._rewrite = rewrite
        self._node = ("127.0.0.1", urlsplit(url).port or 0)
        self._stop_at = stop_at
        self._stays_silent = stays_silent
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self._probing: set[socket.socket] = set()  # whose last request was such a one
        self._threads: list[threading.Thread] = []
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.has_stopped = False
        self.page = b""
        self.targets: list[bytes] = []  # of all requests

    def __enter__(self) -> Self:
        self._start(self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End all connections, and refuse new ones."""
        _shut_down(self._listener)
        self._threads[0].join()
        _shut_down(*self._sockets)
        for thread in self._threads:
            thread.join()
        for connection in self._sockets:
            connection.close()

    def disconnect(self) -> None:
        """End the connections that are open now."""
        _shut_down(*self._sockets[1:])

    def _start(self, work: Callable[..., None], *sockets: socket.socket) -> None:
        self._threads.append(threading.Thread(target=work, args=sockets, daemon=True))
        self._threads[-1].start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(client := self._listener.accept()[0])
                self._sockets.append(node := socket.create_connection(self._node))
                self._start(self._pass_requests, client, node)
                self._start(self._pass_responses, node, client)

    def _pass_requests(self, client: socket.socket, node: socket.socket) -> None:
        with suppress(OSError):
            while part := client.recv(65_536):
                self.targets += re.findall(rb"^[A-Z]+ (\S+) HTTP/1.1", part)
                if page := self.page:
                    client.sendall(page)
                    continue
                is_probe = part.startswith((b"GET /healthz ", b"GET /v1?name="))
                (self._probing.add if is_probe else self._probing.discard)(client)
                node.sendall(re.sub(*self._rewrite, part) if self._rewrite else part)
        _shut_down(node)

    def _pass_responses(self, node: socket.socket, client: socket.socket) -> None:
        with suppress(OSError):
            while part := node.recv(65_536):
                if client in self._probing:
                    client.sendall(part)
                    continue
                passed, found, _ = part.partition(self._stop_at)
                self.has_stopped |= bool(found)
                client.sendall(passed)
                if found and self._stays_silent:
                    return
                if found:
                    break
        _shut_down(client)


def _shut_down(*sockets: socket.socket) -> None:
    for connection in sockets:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
