"""Keeps one release running on a socket, for `kvp2p dev` and `kvp2p worker serve`.

workerd loads its code only at its start, but a deployment must lose no request. So this is a
blue-green deployment on one machine: a small proxy keeps the socket, and switches from the process
of the old release to that of the new one when it is ready. A thread supervises all processes.

Decides:
* The *front* is a workerd that has the socket. A release runs in another one, in one of two slots.
* A new release starts beside the old one. Then the front switches, and the old one drains.
* A process that has ended, or that has not answered for SILENT_S, is replaced.
* A new token or CA file is in the configuration of a new process, which takes over in the same way.
Keeps true:
* A release that does not start changes nothing. A switch closes no visitor's connection.
* Each process has its own links to the files, so a switch changes nothing for one that drains.
* Each release that is loaded starts with an empty cache, so no response outlives its code.
In and out: the folders of releases in; processes, lines on stderr and `problem` out.
"""

import os
import secrets
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.client import RequestFailed
from kvp2p.core.backoff import next_wait
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import say
from kvp2p.tools.session import Session
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.workers.release import ASSETS, SITE, WorkerRelease, read_release
from kvp2p.tools.workers.workerd import START_S_MAX, Workerd, WorkerdProcess
from kvp2p.tools.workers.workerd_config import (
    RELEASE,
    SLOTS,
    MachineSettings,
    front_config,
    release_config,
)

SILENT_S: Final = 30.0  # on Cloudflare, a request may use this much processor time
DRAIN_S: Final = 30.0  # as for `waitUntil` on Cloudflare
# Guesses.
DRAINING_MAX: Final = 8  # processes; beyond that, the oldest is killed
STABLE_S: Final = 10.0  # a crash is reported until the next process has run for this long
FIRST_RELEASE_S: Final = 10.0  # until then, visitors wait for a release. Later, they get 503
RESTART_PAUSE_S_MAX: Final = 5.0
CACHE_BYTES_MAX: Final = 2**30
FIRST_TOKEN_S: Final = 2.0  # the start waits this long for a sign-in, and then goes on without
_CACHE: Final = "cache"
_TOKEN_EVERY_S: Final = 0.2
_TRIM_EVERY_S: Final = 10.0
_ASK_EVERY_S: Final = 1.0
_POLL_S: Final = 0.05
_SETTLE_S: Final = 0.2  # for requests that are on their way from the front to the old release


class _Loaded(NamedTuple):
    """What a process needs to start again. `folder` has the release and its cache."""

    identity: object
    release: WorkerRelease
    machine: MachineSettings
    folder: Path


class WorkerHost:
    """The processes of workerd on one listening socket. Use it inside `running`.

    `problem` says why no process runs, or that one has just crashed.
    """

    def __init__(
        self,
        workerd: Workerd,
        listener: socket.socket,
        state: Path,
        session: Session,
        *,
        is_behind_proxy: bool,
    ) -> None:
        self.problem = ""
        self._workerd = workerd
        self._listener = listener
        self._session = session
        self._tokens: tuple[str, ...] = ()  # for the next process, the newest first
        self._has_asked_for_token = threading.Event()
        self._is_behind_proxy = is_behind_proxy
        self._running = state.absolute() / "running"
        self._password = secrets.token_hex()  # each user of the machine can reach the control port
        self._lock = threading.Lock()  # guards the fields below
        self._front: WorkerdProcess | None = None
        self._slot = ""  # of `_process`
        self._is_loading = False  # a new release is starting in the other slot
        self._loaded: _Loaded | None = None
        self._process: WorkerdProcess | None = None
        self._draining: dict[WorkerdProcess, float] = {}  # with the time at which each is killed
        self._versions: dict[str, str] = {}
        self._access: object = None  # the CA file and the newest token that the process has
        self._restart_at = 0.0
        self._pause_s = 0.0
        self._is_ending = threading.Event()
        self._has_ended = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Watch the processes during the block. After it, let them drain. Raises Failure."""
        try:
            shutil.rmtree(self._running, ignore_errors=True)
            (self._running / "front").mkdir(parents=True)
            self._running.chmod(0o700)
        except OSError as error:
            raise Failure(
                REFUSED, "bad_directory", f"cannot use {self._running}: {error}"
            ) from error
        self._restart_at = time.monotonic() + FIRST_RELEASE_S
        for work in (self._watch, self._trim_cache, self._follow_tokens):
            threading.Thread(target=work, daemon=True).start()
        try:
            self._has_asked_for_token.wait(FIRST_TOKEN_S)
            yield
        finally:
            self._end()

    def _end(self) -> None:
        try:
            with self._lock:
                self._is_ending.set()
                self._switch_to("", None)
            self._wait_for_drain()
            with self._lock:  # it may still be sending a response
                self._drain(self._front)
            self._wait_for_drain()
        finally:  # also after a second Ctrl-C
            for process in filter(None, (self._front, self._process, *self._draining)):
                process.kill()
            self._has_ended.set()
            shutil.rmtree(self._running, ignore_errors=True)

    def _wait_for_drain(self) -> None:
        while self._draining:
            time.sleep(_POLL_S)
            with self._lock:
                self._end_drained()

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
                self._is_loading = True
                access = self._access_of(machine)
                process = self._spawn(loaded, slot := self._other_slot)
            process.wait_until_ready()  # meanwhile, the old release is still watched
            with self._lock:
                self._take_over(loaded, slot, process, access)
                self.problem, self._pause_s = "", 0.0
        except OSError as error:
            raise StateRefused(f"workerd cannot be started: {error}") from error
        finally:
            with self._lock:
                self._is_loading = False
                self._remove_unless_used(folder)
                if self._front is None:
                    self._restart_at = 0.0
        return True

    def _prepare(self, files: Path, folder: Path, machine: MachineSettings) -> WorkerRelease:
        shutil.copytree(files, folder / RELEASE, copy_function=_link_or_copy)
        release = read_release(folder / RELEASE)
        for name in (ASSETS, SITE):  # an empty folder has no key
            (folder / RELEASE / name).mkdir(exist_ok=True)
        (folder / _CACHE).mkdir()
        if release.assets and not self._workerd.has_assets_and_cache:
            raise StateRefused(self._workerd.why_too_old)
        flags = [flag for flag in release.compatibility_flags if flag not in machine.allowed_flags]
        self._workerd.require_stable_flags(release.compatibility_date, flags, folder)
        return release

    def _start_front(self) -> None:
        config = front_config(self._slot, self._password, is_behind_proxy=self._is_behind_proxy)
        front = WorkerdProcess(self._workerd, self._running / "front", config, self._listener)
        front.wait_until_ready()
        self._front = front

    @property
    def _other_slot(self) -> str:
        return SLOTS[1] if self._slot == SLOTS[0] else SLOTS[0]

    def _spawn(self, loaded: _Loaded, slot: str) -> WorkerdProcess:
        if self._process is not None:
            self._ask_versions(self._process)
        config = release_config(
            loaded.release,
            loaded.machine,
            folder=loaded.folder,
            slot=slot,
            cache=loaded.folder / _CACHE if self._workerd.has_assets_and_cache else None,
            versions=self._versions,
            tokens=self._tokens,
        )
        (self._running / slot).unlink(missing_ok=True)
        return WorkerdProcess(self._workerd, loaded.folder, config)

    def _take_over(
        self, loaded: _Loaded, slot: str, process: WorkerdProcess, access: object
    ) -> None:
        self._access = access
        earlier, self._loaded = self._loaded, loaded
        self._switch_to(slot, process)
        if earlier is not None:
            self._remove_unless_used(earlier.folder)

    def _switch_to(self, slot: str, process: WorkerdProcess | None) -> None:
        old, self._slot, self._process = self._process, slot, process
        if self._front is not None and not self._tell_slot(self._front, START_S_MAX):
            self._front.kill()  # its successor gets the slot
        if old is not None:
            # On SIGTERM, workerd closes each connection whose request it has not begun to read.
            time.sleep(_SETTLE_S)
            old.ask("/", _ASK_EVERY_S)  # a busy process reads those requests before it answers
            self._drain(old)

    def _tell_slot(self, front: WorkerdProcess, timeout_s: float = _ASK_EVERY_S) -> bool:
        return front.ask(f"/?password={self._password}&slot={self._slot}", timeout_s) is not None

    def _drain(self, process: WorkerdProcess | None) -> None:
        if process is not None:
            process.drain()
            self._draining[process] = time.monotonic() + DRAIN_S

    def _ask_versions(self, process: WorkerdProcess) -> None:
        if (versions := process.ask("/", _ASK_EVERY_S)) is not None:
            self._versions = versions

    def _remove_unless_used(self, folder: Path) -> None:
        if all(user is None or user.folder != folder for user in (self._loaded, *self._draining)):
            shutil.rmtree(folder, ignore_errors=True)

    def _watch(self) -> None:
        """Outlast all processes: on Linux, each is killed when the thread that started it ends."""
        while not self._has_ended.is_set():
            try:
                with self._lock:
                    self._end_drained()
                    if not self._is_ending.is_set():
                        self._check_processes()
                        self._restart_if_due()
            except Exception as error:  # noqa: BLE001  without this thread, no crash is noticed
                self.problem = f"a bug in kvp2p has interrupted the checks of workerd: {error!r}"
                say(f"Warning: {self.problem}")
                time.sleep(RESTART_PAUSE_S_MAX)
            time.sleep(_POLL_S)

    def _end_drained(self) -> None:
        for process, deadline in list(self._draining.items()):
            if process.ending or time.monotonic() >= deadline or len(self._draining) > DRAINING_MAX:
                if not process.ending:
                    say("Ended an old workerd that still had open requests.")
                process.kill()
                del self._draining[process]
                self._remove_unless_used(process.folder)

    def _check_processes(self) -> None:
        if self._front and (how := _failure_of(self._front, self._tell_slot)):
            self._front = None
            self._note_failure(f"the workerd in front {how}")
        if self._process and (how := _failure_of(self._process, self._ask_versions)):
            self._process = None
            self._note_failure(f"workerd {how}")
        if self._front and self._process and time.monotonic() >= self._restart_at + STABLE_S:
            self.problem, self._pause_s = "", 0.0

    def _note_failure(self, problem: str) -> None:
        self.problem = problem
        say(f"Warning: {problem}. It starts again in {self._pause_s:g} s.")
        self._restart_at = time.monotonic() + self._pause_s
        self._pause_s = next_wait(self._pause_s, first=0.25, longest=RESTART_PAUSE_S_MAX)

    def _restart_if_due(self) -> None:
        """Start each process again that is gone. A new token or CA file also needs a new one."""
        if time.monotonic() < self._restart_at:
            return
        try:
            if self._front is None:
                self._start_front()
            if (loaded := self._loaded) is None:
                return
            access = self._access_of(loaded.machine)
            if self._process is None or (access != self._access and not self._is_loading):
                slot = self._other_slot if self._process else self._slot
                process = self._spawn(loaded, slot)
                process.wait_until_ready()
                self._take_over(loaded, slot, process, access)
        except (StateRefused, OSError) as error:
            self._note_failure(str(error))

    def _access_of(self, machine: MachineSettings) -> object:
        """Call this before `_spawn`, so that a change during the start of a process is noticed."""
        return _authorities_of(machine), self._tokens[:1]

    def _follow_tokens(self) -> None:
        """Ask the token source in a thread of its own, because signing in may take long."""
        with self._session.client() as client:
            while True:
                with suppress(RequestFailed):  # the requests of the command report it
                    tokens = client._perform_plan(self._session.tokens.current)  # noqa: SLF001
                    self._tokens = tuple(token.text for token in tokens)
                self._has_asked_for_token.set()
                if not self._session.tokens.can_change or self._is_ending.wait(_TOKEN_EVERY_S):
                    return

    def _trim_cache(self) -> None:
        while not self._is_ending.wait(_TRIM_EVERY_S):
            if (loaded := self._loaded) is not None:
                trim_folder(loaded.folder / _CACHE, CACHE_BYTES_MAX)


def _failure_of(process: WorkerdProcess, ask: Callable[[WorkerdProcess], object]) -> str:
    """Return how a process has failed, or "". Ask it from time to time, and kill it if it hangs."""
    if (asked_at := time.monotonic()) >= process.answered_at + _ASK_EVERY_S:
        ask(process)
    if not process.ending and asked_at >= process.answered_at + SILENT_S:
        process.kill()
        return f"has not answered for {SILENT_S:g} s; a request may be in an endless loop"
    return process.ending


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
