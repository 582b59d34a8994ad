"""Keeps one release running on a socket, for `kvp2p dev` and `kvp2p worker serve`.

Decides:
* A new release starts beside the old one, on the same socket. Only then does the old one drain.
* A process that has ended, or that has not answered for SILENT_S, is replaced.
Keeps true:
* A release that does not start changes nothing. While no process runs, each visitor gets a 503.
* Each process has its own links to the files, so a switch changes nothing for one that drains.
In and out: the folders of releases in; processes, lines on stderr and `problem` out.
"""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.cli.delivery.followed_keys import StateRefused
from kvp2p.cli.output import say
from kvp2p.cli.workers.release import ASSETS, SITE, WorkerRelease, read_release
from kvp2p.cli.workers.workerd import VERSION_MIN, Workerd, WorkerdProcess
from kvp2p.cli.workers.workerd_config import RELEASE, MachineSettings, serving_config

# Guesses, except the first: on Cloudflare, a request may use 30 s of processor time.
SILENT_S: Final = 30.0
DRAIN_S: Final = 30.0
DRAINING_MAX: Final = 8  # processes; beyond that, the oldest is killed
STABLE_S: Final = 10.0  # a crash is reported until the next process has run for this long
RESTART_PAUSE_S_MAX: Final = 5.0
CACHE_BYTES_MAX: Final = 2**30
_TRIM_EVERY_S: Final = 10.0
_ASK_EVERY_S: Final = 1.0
_LOOK_S: Final = 0.05
_UNAVAILABLE: Final = (
    b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 16\r\n\r\n"
    b"No release runs\n"
)


class _Loaded(NamedTuple):
    """What a process needs to start again. `folder` has the release."""

    identity: object
    release: WorkerRelease
    machine: MachineSettings
    folder: Path


class WorkerHost:
    """The processes of workerd on one listening socket. Use it inside `running`.

    `problem` says why no process runs, or that one has just crashed.
    """

    def __init__(self, workerd: Workerd, listener: socket.socket, state: Path) -> None:
        self.problem = ""
        self._workerd = workerd
        self._listener = listener
        self._running = state.absolute() / "running"
        self._cache = state.absolute() / "cache"
        self._lock = threading.Lock()  # guards the fields below
        self._loaded: _Loaded | None = None
        self._process: WorkerdProcess | None = None
        self._draining: dict[WorkerdProcess, float] = {}  # with the time at which each is killed
        self._versions: dict[str, str] = {}
        self._authorities = b""  # the CA file that the process has
        self._restart_at = 0.0
        self._pause_s = 0.0
        self._is_ending = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Watch the processes during the block. After it, let them drain."""
        shutil.rmtree(self._running, ignore_errors=True)
        self._running.mkdir(mode=0o700)
        self._cache.mkdir(mode=0o700, exist_ok=True)
        for work in (self._watch, self._trim_cache):
            threading.Thread(target=work, daemon=True).start()
        try:
            yield
        finally:
            with self._lock:
                self._is_ending.set()
                self._listener.close()
                self._retire_process()
            self._wait_for_drain()

    def _wait_for_drain(self) -> None:
        try:
            while self._draining:
                time.sleep(_LOOK_S)
        finally:  # also after a second Ctrl-C
            for process in list(self._draining):
                process.kill()
            shutil.rmtree(self._running, ignore_errors=True)

    def load(self, files: Path, identity: object, machine: MachineSettings) -> bool:
        """Switch to the release in a folder, unless one with an equal `identity` is loaded.

        Returns whether it has switched. Raises StateRefused.
        """
        if self._loaded is not None and self._loaded.identity == identity:
            return False
        folder = Path(tempfile.mkdtemp(dir=self._running))
        try:
            loaded = _Loaded(identity, self._prepare(files, folder, machine), machine, folder)
            with self._lock:
                self._start(loaded)
                self.problem, self._pause_s = "", 0.0
        except OSError as error:
            raise StateRefused(f"workerd cannot be started: {error}") from error
        finally:
            with self._lock:
                self._remove_unless_used(folder)
        return True

    def _prepare(self, files: Path, folder: Path, machine: MachineSettings) -> WorkerRelease:
        shutil.copytree(files, folder / RELEASE, copy_function=_link_or_copy)
        release = read_release(folder / RELEASE)
        for name in (ASSETS, SITE):  # an empty folder has no key
            (folder / RELEASE / name).mkdir(exist_ok=True)
        if release.assets and not self._workerd.has_assets_and_cache:
            raise StateRefused(
                f"assets need workerd {VERSION_MIN} or newer, but {self._workerd.path} is "
                f"{self._workerd.version}; run `npm install workerd@latest`"
            )
        flags = [flag for flag in release.compatibility_flags if flag not in machine.allowed_flags]
        self._workerd.require_stable_flags(release.compatibility_date, flags, folder)
        return release

    def _start(self, loaded: _Loaded) -> None:
        """Start a process, and retire the present one when the new one serves."""
        if self._process is not None:
            self._ask(self._process)
        self._authorities = _authorities_of(loaded.machine)
        config = serving_config(
            loaded.release,
            loaded.machine,
            folder=loaded.folder,
            cache=self._cache if self._workerd.has_assets_and_cache else None,
            versions=self._versions,
        )
        process = WorkerdProcess(self._workerd, loaded.folder, config, self._listener)
        process.wait_until_ready()
        self._retire_process()
        earlier, self._loaded, self._process = self._loaded, loaded, process
        if earlier is not None:
            self._remove_unless_used(earlier.folder)

    def _ask(self, process: WorkerdProcess) -> None:
        if process.answers(_ASK_EVERY_S):
            self._versions = process.versions

    def _retire_process(self) -> None:
        if self._process is not None:
            self._process.drain()
            self._draining[self._process] = time.monotonic() + DRAIN_S
            self._process = None

    def _remove_unless_used(self, folder: Path) -> None:
        if all(user is None or user.folder != folder for user in (self._loaded, *self._draining)):
            shutil.rmtree(folder, ignore_errors=True)

    def _watch(self) -> None:
        """Never return: on Linux, a process is killed when the thread that started it ends."""
        while True:
            with self._lock:
                self._end_drained()
                if not self._is_ending.is_set():
                    self._check_process()
                    self._restart_if_due()
                    self._turn_visitors_away()
            time.sleep(_LOOK_S)

    def _end_drained(self) -> None:
        for process, deadline in list(self._draining.items()):
            if process.ending or time.monotonic() >= deadline or len(self._draining) > DRAINING_MAX:
                if not process.ending:
                    say("Ended an old workerd that still had open requests.")
                process.kill()
                del self._draining[process]
                self._remove_unless_used(process.folder)

    def _check_process(self) -> None:
        if (process := self._process) is None:
            return
        if (asked_at := time.monotonic()) >= process.answered_at + _ASK_EVERY_S:
            self._ask(process)
        how = process.ending
        if not how and asked_at >= process.answered_at + SILENT_S:
            how = f"has not answered for {SILENT_S:g} s; a request may be in an endless loop"
        if how:
            process.kill()
            self._process = None
            self._note_failure(f"workerd {how}")
        elif asked_at >= process.started_at + STABLE_S:
            self.problem, self._pause_s = "", 0.0

    def _note_failure(self, problem: str) -> None:
        self.problem = problem
        say(f"Warning: {problem}. It starts again in {self._pause_s:g} s.")
        self._restart_at = time.monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s or 0.25, RESTART_PAUSE_S_MAX)

    def _restart_if_due(self) -> None:
        """Start the loaded release again if its process is gone, or if the CA file has changed."""
        if (loaded := self._loaded) is None or time.monotonic() < self._restart_at:
            return
        if self._process is None or self._authorities != _authorities_of(loaded.machine):
            try:
                self._start(loaded)
            except (StateRefused, OSError, UnicodeError) as error:
                self._note_failure(str(error))

    def _turn_visitors_away(self) -> None:
        """Without a process, connections would wait in silence. A balancer must see a failure."""
        deadline = time.monotonic() + _LOOK_S
        with suppress(OSError):  # also when no connection is left
            while self._process is None and time.monotonic() < deadline:
                with self._listener.accept()[0] as visitor:
                    visitor.settimeout(_LOOK_S)
                    visitor.recv(65_536)  # or closing would reset the connection
                    visitor.send(_UNAVAILABLE)

    def _trim_cache(self) -> None:
        while not self._is_ending.wait(_TRIM_EVERY_S):
            trim_folder(self._cache, CACHE_BYTES_MAX)


def trim_folder(folder: Path, bytes_max: int) -> None:
    """Remove the oldest files until the rest fits. workerd's cache has no limit of its own."""
    files = []
    for inner, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                found = os.stat(path := os.path.join(inner, name))  # noqa: PTH116, PTH118
                files.append((found.st_mtime_ns, found.st_blocks * 512, path))
    kept = 0
    for _, size, path in sorted(files, reverse=True):
        if (kept := kept + size) > bytes_max:
            with suppress(OSError):
                Path(path).unlink()


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # the file system has no hard links
        shutil.copyfile(source, target)


def _authorities_of(machine: MachineSettings) -> bytes:
    with suppress(OSError):
        return Path(machine.session.ca_file).read_bytes() if machine.session.ca_file else b""
    return b""
