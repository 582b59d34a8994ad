"""`kvp2p dev`: run a Worker or a project on this machine, with its KV bindings on a node.

Decides: each change of the source makes a release, which runs as under `kvp2p worker serve`.
Keeps true: after a build or a start that fails, the last good release goes on.
"""

import hashlib
import os
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, Final, NoReturn

from kvp2p.cli.options import worker as options
from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.net.addresses import LOOPBACK
from kvp2p.path_checks import is_dir, is_file
from kvp2p.tools.failures import REFUSED, Failure, refused, usage
from kvp2p.tools.output import say
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.workers.building import build_release
from kvp2p.tools.workers.host import WorkerHost
from kvp2p.tools.workers.release import MODULES, WorkerModule, WorkerRelease, write_manifest
from kvp2p.tools.workers.workerd import find_workerd
from kvp2p.tools.workers.workerd_config import COMPATIBILITY_DATE, MachineSettings, plain_config
from kvp2p.tools.workers.wrangler import bundle

_POLL_S: Final = 0.25  # for changes of the source files; guess
_NOT_WATCHED: Final = ("node_modules", ".git", ".wrangler", ".next", ".venv")


def dev(
    worker: Annotated[
        Path,
        Argument(
            parser=path_only,
            metavar="WORKER",
            help="A folder with wrangler's configuration, or one ES module.",
        ),
    ],
    bind: Annotated[
        list[str] | None,
        Option(
            metavar="NAME=NAMESPACE",
            help="KV binding `env.NAME`, with the id or title of a namespace. A new title creates "
            "a namespace. Repeatable. [default: those of the project, or KV=<name of the file>]",
        ),
    ] = None,
    port: Annotated[int, Option(help="Port of the Worker on 127.0.0.1.", min=1, max=65_535)] = 8080,
    environment: options.Environment = None,
    without: options.Without = None,
    var: options.Variables = None,
    compatibility_date: Annotated[
        str, Option(help="The compatibility date of one module.")
    ] = COMPATIBILITY_DATE,
    compatibility_flag: Annotated[
        list[str] | None,
        Option(metavar="FLAG", help="For one module, such as nodejs_compat. Repeatable."),
    ] = None,
    linearizable: options.Linearizable = None,
    is_behind_proxy: options.BehindProxy = False,
    networks: options.Networks = None,
    allowed_flags: options.AllowedFlags = None,
    workerd: options.WorkerdPath = None,
    print_config: Annotated[
        bool,
        Option(
            "--print-config",
            help="For one module: print a configuration of workerd, with the token, and exit.",
        ),
    ] = False,
    url: Url = None,
    token: Token = None,
) -> None:
    """Run a Cloudflare Worker with namespaces as KV bindings. Reload it when it changes.

    A project needs its wrangler (`npm install`), and the build of its framework if it has one. Its
    modules, variables, assets and bindings come from its configuration, and its secrets from
    .dev.vars. A KV binding gets the namespace with its name: env.SESSIONS gets `sessions`, which is
    created if it is missing. One module needs only workerd: `npm install workerd`.

    Examples:
      kvp2p dev ./my-app
      kvp2p dev . --env staging --bind SESSIONS=test-sessions --without IMAGES
      kvp2p dev worker.js --bind FLAGS=flags --var GREETING=hello --compatibility-flag nodejs_compat
      (umask 077; kvp2p dev worker.js --print-config > config.capnp)
    """
    is_project = is_dir(worker)
    if not is_project and not is_file(worker):
        usage(f"there is no file or folder {worker}")
    has_settings = compatibility_flag or compatibility_date != COMPATIBILITY_DATE
    if is_project and (print_config or has_settings):
        usage("--print-config and the compatibility options are only for one module")
    if not is_project and (environment or without):
        usage("--env and --without are only for a project; name its folder")
    program = None if print_config else find_workerd(worker, workerd)
    session = session_of(url, token, as_json=False)
    if session.tokens.is_empty:
        usage("the bindings need a token: use --token or KVP2P_TOKEN")
    default_binding = [] if is_project else [f"KV={worker.stem}"]
    given = MachineSettings(
        session=session,
        namespaces=options.named_values("--bind", "KV=settings", bind or default_binding),
        linearizable=linearizable or (),
        variables=options.named_values("--var", "GREETING=hello", var),
        networks=options.checked_networks(networks),
        allowed_flags=allowed_flags or (),
    )
    of_module = WorkerRelease(
        compatibility_date=compatibility_date,
        compatibility_flags=compatibility_flag or [],
        modules=[WorkerModule(worker.name, "esModule")],
        bindings={},
    )
    if program is None:
        machine = _with_namespaces(given, [])
        machine = replace(machine, session=replace(session, urls=(session.url,)))
        # workerd expects a path relative to the configuration, which is for the current folder.
        folder = os.path.relpath(worker.parent)
        text = session.current_tokens()[0].text
        sys.stdout.write(plain_config(of_module, machine, folder, f"{LOOPBACK}:{port}", text))
        return
    require_unix("kvp2p dev")
    with ExitStack() as stack:
        stack.enter_context(suppress(KeyboardInterrupt, SystemExit))  # a signal is the usual end
        stack.enter_context(exiting_on_signals())
        listener = stack.enter_context(options.listen("--port", LOOPBACK, port))
        state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvp2p-dev-")))
        host = WorkerHost(program, listener, state, session, is_behind_proxy=is_behind_proxy)
        stack.enter_context(host.running())
        watched = [worker]

        def load() -> bool:
            shutil.rmtree(built := state / "built", ignore_errors=True)
            (built / MODULES).mkdir(parents=True)
            if not is_project:
                shutil.copyfile(worker, built / MODULES / worker.name)
                write_manifest(of_module, built)
                return _load(host, built, of_module, given, {})
            say("Bundling with wrangler.")
            upload = bundle(worker, environment)
            watched[:] = _sources_of(worker, upload.config)
            release = build_release(upload, built, without or ())
            return _load(host, built, release, given, upload.dev_secrets)

        times = _times_of(watched)
        load()
        say(
            f"{worker.resolve().name} runs on http://{LOOPBACK}:{port}, with its KV bindings on "
            f"{session.url}. It reloads when a file changes. Stop it with Ctrl-C."
        )
        _reload_forever(watched, load, times)


def _load(
    host: WorkerHost,
    folder: Path,
    release: WorkerRelease,
    given: MachineSettings,
    secrets: dict[str, str],
) -> bool:
    """Run the release in a folder. Return whether it differs from the last one. Raises Failure."""
    machine = _with_namespaces(given, release.names_of("kv"))
    machine = replace(machine, variables={**secrets, **given.variables})
    options.require_bound(machine.linearizable, machine.namespaces)
    for name in set(release.names_of("secret")) - set(machine.variables):
        usage(f"the project needs the secret {name}; add it to .dev.vars")
    try:
        return host.load(folder, (_digest_of(folder), secrets), machine)
    except StateRefused as error:
        raise Failure(REFUSED, "not_started", str(error), "") from error


def _sources_of(project: Path, config: Mapping[str, Any]) -> list[Path]:
    """Return what to watch. A custom build writes into the project, so it names its own sources."""
    if not config["build"].get("command"):
        return [project]
    folders = config["build"]["watch_dir"]
    names = [folders] if isinstance(folders, str) else folders
    return [project / name for name in (*names, config["configPath"], ".dev.vars")]


def _reload_forever(
    watched: Sequence[Path], load: Callable[[], bool], loaded: dict[Path, int]
) -> NoReturn:
    """Load again whenever the times of the files differ from those before the last load."""
    seen = loaded
    while True:
        time.sleep(_POLL_S)
        before, seen = seen, _times_of(watched)
        if seen == loaded or seen != before:  # a framework may still be writing
            continue
        loaded = seen
        try:
            if load():
                say("Reloaded.")
        except Failure as failure:
            say(f"Not reloaded, because {failure.message}\n{failure.advice}".strip())
        except OSError as error:
            say(f"Not reloaded, because a file cannot be copied: {error}")


def _times_of(sources: Sequence[Path]) -> dict[Path, int]:
    """Return when each file was changed, also in the folders."""
    paths = [source for source in sources if not is_dir(source)]
    for folder, inner, names in chain.from_iterable(map(os.walk, sources)):
        inner[:] = [name for name in inner if name not in _NOT_WATCHED]
        paths += [Path(folder, name) for name in names if not name.endswith(".log")]
    times = {}
    for path in paths:
        with suppress(OSError):
            times[path] = path.stat().st_mtime_ns
    return times


def _digest_of(folder: Path) -> dict[Path, bytes]:
    files = filter(is_file, folder.rglob("*"))
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


def _with_namespaces(given: MachineSettings, of_project: Sequence[str]) -> MachineSettings:
    """Return the settings with the id of a namespace for each binding. Create missing ones."""
    with given.session.client() as client:
        known = {
            key: namespace
            for namespace in client.namespaces()
            for key in (namespace.id, namespace.title)
        }
        wanted = {name: name if name in known else name.lower() for name in of_project}
        wanted.update(given.namespaces)
        for wished in wanted.values():
            if wished not in known and LOOKS_LIKE_ID.fullmatch(wished):
                raise refused("namespace_not_found", f"there is no namespace with the id {wished}")
        namespaces = {
            name: known.get(wished) or client.create_namespace(wished)
            for name, wished in wanted.items()
        }
    for name, found in namespaces.items():
        if found.created:
            why = "because it did not exist."
            if name in given.namespaces:
                why += f" If the name is a typo: kvp2p namespace delete {shlex.quote(found.title)}"
            say(f"Created the namespace {found.title!r} for env.{name}, {why}")
    return replace(given, namespaces={name: found.id for name, found in namespaces.items()})
