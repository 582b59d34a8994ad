"""`kvp2p dev`: run a Worker on this machine, with its KV bindings on a node.

Decides: the configuration of workerd. For each binding, workerd sends requests to the node, and
adds headers with the namespace and the token.
Keeps true: only the user can read the file with the token, and the file is deleted when workerd
ends.
Source: `workerd.capnp`, fields `external`, `injectRequestHeaders` and `kvNamespace`.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, NamedTuple
from urllib.parse import urlsplit

from kvp2p.cli.failures import REFUSED, Failure, refused, usage
from kvp2p.cli.file_arguments import path_only
from kvp2p.cli.output import say
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Session, Token, Url, session_of
from kvp2p.cli.standard_streams import ENDING_SIGNALS
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.net.addresses import LOOPBACK
from kvp2p.net.free_ports import check_port

COMPATIBILITY_DATE: Final = "2025-05-01"  # bindings have bulk reads since April 2025
SOURCE: Final = "source"
_BINDING: Final = re.compile(r"[A-Za-z_$][A-Za-z0-9_$]*")
_PEM_END: Final = "-----END CERTIFICATE-----"
# workerd sends the requests of a binding to http://fake-host/KEY. A proxy needs its own host name
# and path, so this Worker changes the URL.
_TO_PROXY: Final = """export default {
  fetch: (request, env) =>
    env.PROXY.fetch(request.url.replace(/^\\w+:\\/\\/[^/?]*\\/?/, () => `${env.URL}/`), request),
};"""
_ESCAPES: Final = {code: f"\\x{code:02x}" for code in range(32)} | {
    ord('"'): '\\"',
    ord("\\"): "\\\\",
}


def dev(
    worker: Annotated[
        Path, Argument(parser=path_only, metavar="WORKER", help="The Worker: one ES module.")
    ],
    bind: Annotated[
        list[str] | None,
        Option(
            metavar="NAME=NAMESPACE",
            help="KV binding `env.NAME`, with the id or title of a namespace. A new title creates "
            "a namespace. Repeatable. [default: KV=<name of the file>]",
        ),
    ] = None,
    port: Annotated[int, Option(help="Port of the Worker on 127.0.0.1.", min=1, max=65_535)] = 8080,
    var: Annotated[
        list[str] | None,
        Option(metavar="NAME=TEXT", help="Text variable `env.NAME`. Repeatable."),
    ] = None,
    compatibility_date: Annotated[
        str, Option(help="The Worker's compatibility date.")
    ] = COMPATIBILITY_DATE,
    compatibility_flag: Annotated[
        list[str] | None,
        Option(metavar="FLAG", help="For example nodejs_compat. Repeatable."),
    ] = None,
    workerd: Annotated[
        str | None,
        Option(help="Path of workerd. [default: in the nearest node_modules, or on PATH]"),
    ] = None,
    print_config: Annotated[
        bool,
        Option("--print-config", help="Print workerd's configuration, with the token, and exit."),
    ] = False,
    url: Url = None,
    token: Token = None,
) -> None:
    """Run a Cloudflare Worker with namespaces as KV bindings.

    This needs workerd: `npm install workerd`. The Worker is one JavaScript module, and is
    reloaded when the file changes. wrangler builds such a module from several files or TypeScript:
      npx wrangler deploy --dry-run --outdir dist

    Examples:
      kvp2p dev worker.js --bind FLAGS=flags --bind TEXTS=texts
      kvp2p dev dist/index.js --var GREETING=hello --compatibility-flag nodejs_compat
      kvp2p dev worker.js --print-config > config.capnp
    """
    if not worker.is_file():
        usage(f"there is no file {worker}")
    program = "" if print_config else find_workerd(worker, workerd)
    session = session_of(url, token, as_json=False)
    if not session.token:
        usage("the bindings need a token: use --token or KVP2P_TOKEN")
    if not print_config:
        check_port("Worker", "--port", LOOPBACK, port)
    variables = dict(_named("--var", "GREETING=hello", option) for option in var or [])
    wanted = dict(
        _named("--bind", "KV=settings", option) for option in bind or [f"KV={worker.stem}"]
    )
    settings = WorkerSettings(
        # workerd expects a path relative to the configuration file. A printed configuration is
        # meant to be saved in the current folder.
        os.path.relpath(worker) if print_config else f"{SOURCE}/{worker.name}",
        port,
        variables,
        compatibility_date,
        compatibility_flag or [],
    )
    url, bindings = _namespaces(session, wanted)
    session = replace(session, urls=(url,))
    text = workerd_config(settings, bindings, session)
    if print_config:
        sys.stdout.write(text)
        return
    # Only the user can enter this folder, so no other user can read the token in the file.
    with tempfile.TemporaryDirectory(prefix="kvp2p-dev-") as directory:
        config = Path(directory) / "config.capnp"
        config.write_text(text, encoding="utf-8")
        # Link to the folder of the Worker and not to its file, because workerd does not notice when
        # a linked file changes.
        (Path(directory) / SOURCE).symlink_to(worker.absolute().parent)
        say(
            f"{worker.name} runs on http://{LOOPBACK}:{port}, with {', '.join(bindings)} on "
            f"{session.urls[0]}. It reloads when the file changes. Stop it with Ctrl-C."
        )
        status = _run([program, "serve", "--watch", str(config)])
    raise SystemExit(status)


def _run(command: list[str]) -> int:
    """Run a program until it ends, and return its exit code, or 0 after Ctrl-C."""
    process: subprocess.Popen[bytes] | None = None
    is_stopped = False

    def stop(_number: int, _frame: object) -> None:
        nonlocal is_stopped
        is_stopped = True
        if process is not None:
            process.terminate()

    # SIGHUP arrives when the terminal is closed. If nohup started this process, SIGHUP is already
    # ignored, and must stay ignored.
    for signal_number in (signal.SIGINT, *ENDING_SIGNALS):
        if signal.getsignal(signal_number) is not signal.SIG_IGN:
            signal.signal(signal_number, stop)
    process = subprocess.Popen(command)
    if is_stopped:  # the signal came while the program started
        process.terminate()
    status = process.wait()
    if is_stopped:
        return 0
    # A negative status is the number of the signal that ended the program. Return 128 + this
    # number, as shells do.
    return status if status >= 0 else 128 - status


def find_workerd(worker: Path, given: str | None) -> str:
    """Return the path of workerd. Raises Failure with advice how to install it."""
    places = [given] if given else [*_installed_above(worker), "workerd"]
    for place in places:
        if found := shutil.which(place):
            return found
    what = (
        f"{given} is not a program"
        if given
        else f"workerd is neither in a node_modules folder above {worker} nor on PATH"
    )
    advice = "Install it in the folder of the Worker: npm install workerd"
    if shutil.which("npm") is None:
        advice = f"Install Node.js 20 or newer, which includes npm. {advice}"
    raise Failure(REFUSED, "no_workerd", what, advice)


def _installed_above(worker: Path) -> Iterator[str]:
    """Yield the paths where npm may have installed workerd for this Worker.

    In each folder, the program comes before the script in `.bin` that starts it. A workerd that
    was started by the script would continue to run after the script is stopped.
    """
    for folder in worker.absolute().parents:
        modules = folder / "node_modules"
        yield from map(str, modules.glob("@cloudflare/workerd-*/bin/workerd"))
        yield str(modules / ".bin/workerd")


def _named(option: str, example: str, text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not _BINDING.fullmatch(name) or not equals or (option == "--bind" and not value):
        usage(
            f"invalid {option} {text!r}; it must look like {example}, with a valid JavaScript name"
        )
    return name, value


def _namespaces(session: Session, wanted: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return the node that answers, and the id of the namespace of each binding.

    Missing namespaces are created.
    """
    with session.client() as client:
        known = {
            key: namespace
            for namespace in client.namespaces()
            for key in (namespace.id, namespace.title)
        }
        for wished in wanted.values():
            if wished not in known and LOOKS_LIKE_ID.fullmatch(wished):
                raise refused("namespace_not_found", f"there is no namespace with the id {wished}")
        namespaces = {
            name: known.get(wished) or client.create_namespace(wished)
            for name, wished in wanted.items()
        }
    for name, found in namespaces.items():
        if found.created:
            say(
                f"Created the namespace {found.title!r} for env.{name}, because it did not exist. "
                f"If the name is a typo: kvp2p namespace delete {shlex.quote(found.title)}"
            )
    return client.url, {name: found.id for name, found in namespaces.items()}


class WorkerSettings(NamedTuple):
    """The settings of a Worker. `source` is its path, relative to the configuration file."""

    source: str
    port: int
    variables: Mapping[str, str]
    compatibility_date: str
    compatibility_flags: Sequence[str]


def workerd_config(worker: WorkerSettings, bindings: Mapping[str, str], session: Session) -> str:
    """Return workerd's configuration in Cap'n Proto. `bindings` maps names to namespace ids."""
    url = urlsplit(session.urls[0])
    protocol, end = "http = (", ")"
    if url.scheme == "https":
        trusted = f", trustedCertificates = [{_trusted(session)}]" if session.ca_file else ""
        protocol = "https = (options = ("
        host = _quoted(url.hostname or "")
        # Without `certificateHost`, workerd connects without TLS (found with 1.20260426).
        end = f"), tlsOptions = (trustBrowserCas = true{trusted}), certificateHost = {host})"
    services = "".join(
        f"""
    (name = "kv-{name}", external = (address = "{url.netloc}", {protocol}
      injectRequestHeaders = [
        (name = "Authorization", value = "Bearer {session.token}"),
        (name = "X-KV-Namespace", value = "{namespace}"),
      ]{end})),"""
        for name, namespace in bindings.items()
    )
    first = "proxy" if session.is_behind_proxy else "kv"
    services += "".join(
        f"""
    (name = "proxy-{name}", worker = (
      modules = [(name = "proxy.js", esModule = {_quoted(_TO_PROXY)})],
      compatibilityDate = "{COMPATIBILITY_DATE}",
      bindings = [
        (name = "PROXY", service = "kv-{name}"), (name = "URL", text = {_quoted(url.geturl())}),
      ])),"""
        for name in bindings
        if first == "proxy"
    )
    bound = [f'(name = "{name}", kvNamespace = "{first}-{name}")' for name in bindings]
    bound += [
        f'(name = "{name}", text = {_quoted(text)})' for name, text in worker.variables.items()
    ]
    separator = ",\n    "
    return f"""using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  services = [
    (name = "main", worker = .main),{services}
  ],
  sockets = [(name = "http", address = "{LOOPBACK}:{worker.port}", http = (), service = "main")],
);

const main :Workerd.Worker = (
  modules = [
    (name = {_quoted(Path(worker.source).name)}, esModule = embed {_quoted(worker.source)}),
  ],
  compatibilityDate = {_quoted(worker.compatibility_date)},
  compatibilityFlags = [{", ".join(map(_quoted, worker.compatibility_flags))}],
  bindings = [
    {separator.join(bound)},
  ],
);
"""


def _trusted(session: Session) -> str:
    """Return the certificates in the CA file, each as a string of Cap'n Proto."""
    text = Path(session.ca_file or "").read_text(encoding="ascii")
    return ", ".join(
        _quoted(f"{certificate}{_PEM_END}\n") for certificate in text.split(_PEM_END)[:-1]
    )


def _quoted(text: str) -> str:
    return f'"{text.translate(_ESCAPES)}"'
