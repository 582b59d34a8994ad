"""A program that lets each client use plain HTTP beyond loopback, and prints what has crossed.

Start it with `unshare --map-root-user --net`, so that its address exists only in its own network.
"""

import json
import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from kvp2p import Client
from kvp2p.client import OutcomeUnknown, RequestFailed
from kvp2p.runtime.config import edit_settings
from tests.client.rig import KINDS, client_of_kind, javascript
from tests.programs import KVP2P, SUPERVISOR, output_of, run_program, running_program
from tests.waiting import wait_until

HOST = "10.0.0.1"
URL = f"http://{HOST}:9000"  # leads to the node, and records the requests
JWT = "the.secret.jwt"
VALUE = "the-secret-value"


def record(listener: socket.socket, wire: bytearray) -> None:
    def copy(source: socket.socket, target: socket.socket, seen: bytearray) -> None:
        with suppress(OSError):
            while part := source.recv(65_536):
                seen += part
                target.sendall(part)
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    while True:
        client = listener.accept()[0]
        try:
            node = socket.create_connection((HOST, 8787))
        except OSError:
            client.close()
            continue
        for ends in ((client, node, wire), (node, client, bytearray())):
            threading.Thread(target=copy, args=ends, daemon=True).start()


def ended(call: Callable[[], object]) -> str:
    try:
        call()
    except RequestFailed as error:
        return error.code
    except OutcomeUnknown:  # soon after a success, a write goes to the recorder of a stopped node
        return "outcome_unknown"
    return "ok"


def first_event(kv: Client) -> object:
    return next(kv.watch("n"))


def callers(stack: ExitStack, token: str, jwt_file: Path) -> dict[str, Callable[[], object]]:
    """Return calls that return "ok" or a code. Their clients stay open."""
    calls: dict[str, Callable[[], object]] = {}
    for kind in KINDS:
        kv = stack.enter_context(client_of_kind(kind, URL, token, retry_s=0))
        calls[f"{kind} put"] = partial(ended, partial(kv.put, "n", "k", VALUE))
        calls[f"{kind} watch"] = partial(ended, partial(first_event, kv))
    pod = partial(Client, URL, jwt_file=jwt_file, rule="pods", retry_s=0)
    calls["sign-in"] = partial(ended, lambda: pod().get("n", "k"))
    setup = "const once = new Client({ url, token, retrySeconds: 0 });"
    evaluate = stack.enter_context(javascript([URL], token, setup))
    for call in (f"put('n', 'k', '{VALUE}')", "watch('n').next()"):
        calls[f"javascript {call[:3]}"] = partial(evaluate, f"once.{call}.then(() => 'ok')")

    def command(*words: str) -> str:
        done = run_program([*KVP2P, *words, "--url", URL, "--json"])
        return json.loads(done.stdout or done.stderr)["error"]["code"] if done.returncode else "ok"

    calls["command"] = partial(command, "put", "n", "k", VALUE, "--token", token)
    calls["login"] = partial(command, "login", "pods", "--jwt-file", str(jwt_file))
    return calls


def main(stack: ExitStack) -> None:
    folder = Path(stack.enter_context(TemporaryDirectory()))
    os.environ |= {"PATH": os.environ["PATH"] + ":/usr/sbin:/sbin", "XDG_CONFIG_HOME": str(folder)}
    output_of(["ip", "link", "set", "lo", "up"])
    output_of(["ip", "address", "add", f"{HOST}/32", "dev", "lo"])
    node, jwt_file, wire = folder / "n1", folder / "jwt", bytearray()
    jwt_file.write_text(JWT)
    init = (*KVP2P, "init", "--gateways", "1", "--json", "--dir", str(node), "--host", HOST)
    token = json.loads(output_of(init))["admin_token"]
    listener = socket.create_server((HOST, 9000))
    threading.Thread(target=record, args=(listener, wire), daemon=True).start()
    calls = callers(stack, token, jwt_file)
    admin = Client(f"https://{HOST}:8787", token, ca_file=node / "ca.pem", retry_s=60)
    found = {}
    for plain_http in ("always", "loopback"):  # the clients run on while the setting is removed
        edit_settings(node / "kvp2p.toml", {"http.plain_http": plain_http})
        with running_program((*SUPERVISOR, str(node))) as supervisor:
            admin.create_namespace("n")
            wait_until(lambda: ended(partial(admin.admin, "GET", "/self")) == "ok")
            wire.clear()
            results = {name: call() for name, call in calls.items()}
            crossed = [secret for secret in (token, JWT, VALUE) if secret.encode() in wire]
            found[plain_http] = {"results": results, "secrets": len(crossed)}
            supervisor.terminate()
            supervisor.wait(60)
        for name, call in calls.items():
            if "put" in name:
                assert call() != "ok", "the node has stopped"
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    with ExitStack() as exits:
        main(exits)
