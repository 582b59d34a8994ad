"""Runs a Worker or a project on this machine, and reloads it when it changes: `kvp2p dev`.

It polls the times of the source files. Once they have stopped changing, it builds a release, and
runs it as `kvp2p worker serve` would. The KV bindings are namespaces of a node, and missing ones
are created.

Keeps true: after a build or a start that fails, the last good release goes on.
"""

import hashlib
import os
import shlex
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.path_checks import is_dir, is_file
from kvp2p.tools.failures import REFUSED, Failure, refused, usage
from kvp2p.tools.output import say
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.workers.building import build_release
from kvp2p.tools.workers.host import WorkerHost
from kvp2p.tools.workers.release import MODULES, WorkerRelease, write_manifest
from kvp2p.tools.workers.workerd import Workerd
from kvp2p.tools.workers.workerd_config import MachineSettings, plain_config, require_bound
from kvp2p.tools.workers.wrangler import bundle

_POLL_S: Final = 0.25  # for changes of the source files; guess
_NOT_WATCHED: Final = ("node_modules", ".git", ".wrangler", ".next", ".venv")


class WorkerSource(NamedTuple):
    """The folder of a project, or one module. Only a module has a `release`, with its settings."""

    path: Path
    release: WorkerRelease | None = None
    environment: str | None = None
    without: Sequence[str] = ()


def config_of_module(
    module: Path, release: WorkerRelease, given: MachineSettings, address: str
) -> str:
    """Return a configuration with which workerd runs one module by itself. It has the token."""
    session = given.session
    machine = replace(_with_namespaces(given, []), session=replace(session, urls=(session.url,)))
    # workerd expects a path relative to the configuration, which is for the current folder.
    folder = os.path.relpath(module.parent)
    return plain_config(release, machine, folder, address, session.current_tokens()[0].text)


def develop(
    source: WorkerSource,
    given: MachineSettings,
    program: Workerd,
    listener: socket.socket,
    *,
    is_behind_proxy: bool = False,
) -> NoReturn:
    """Serve on a listening socket until a signal comes. Raises Failure if the first load fails."""
    worker, session = source.path, given.session
    with ExitStack() as stack:
        state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvp2p-dev-")))
        host = WorkerHost(program, listener, state, session, is_behind_proxy=is_behind_proxy)
        stack.enter_context(host.running())
        watched = [worker]

        def load() -> bool:
            shutil.rmtree(built := state / "built", ignore_errors=True)
            (built / MODULES).mkdir(parents=True)
            if source.release is not None:
                shutil.copyfile(worker, built / MODULES / worker.name)
                write_manifest(source.release, built)
                return _load(host, built, source.release, given, {})
            say("Bundling with wrangler.")
            upload = bundle(worker, source.environment)
            watched[:] = _sources_of(worker, upload.config)
            release = build_release(upload, built, source.without)
            return _load(host, built, release, given, upload.dev_secrets)

        times = _times_of(watched)
        load()
        address, port = listener.getsockname()[:2]
        say(
            f"{worker.resolve().name} runs on http://{address}:{port}, with its KV bindings on "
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
    require_bound(machine)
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
