"""The program workerd: where it is, and one process of it.

Keeps true:
* workerd inherits only the variables in `_VARIABLES`. On Linux, it ends when this process ends.
* Its configuration has the token and the secrets. That file is blanked after the start.
  It keeps its blocks, so that a process can start again on a full disk.
In and out: a folder and a configuration in; its output goes to stderr.
"""

import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Final, NamedTuple

from kvp2p.linux import ending_with_parent
from kvp2p.net.addresses import LOOPBACK
from kvp2p.path_checks import is_file
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import escaped_lines
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.hooks import describe_exit
from kvp2p.tools.workers.workerd_config import CONTROL_SOCKET, PUBLIC_SOCKET, flags_config

# The oldest workerd whose services `assets` and `cache` were tried. They are experimental.
VERSION_MIN: Final = "2026-11-29"
START_S_MAX: Final = 30.0  # Cloudflare allows a Worker 1 s; a guess for a busy machine
_VARIABLES: Final = ("PATH", "SSL_CERT_FILE", "SSL_CERT_DIR", "LD_LIBRARY_PATH")
_CONFIG: Final = "config.capnp"
# Addresses within the program, closed pipes, and the repetitions of an exception without its stack.
_NOISE: Final = re.compile(
    r"Listening on |stack: |details: 0x|workerd/.*(ncaught exception.*jsg\.|info: .*disconnected:)"
)
_SPARE_BYTES: Final = 8_192  # for the versions in a later configuration; guess
_LINE_BYTES_MAX: Final = 65_536
_LINES_KEPT: Final = 8  # for the report of a failed start
_MESSAGE_CHARS_MAX: Final = 1_000


class Workerd(NamedTuple):
    """The program. `version` is the newest compatibility date that it knows, or ""."""

    path: str
    version: str

    @property
    def has_assets_and_cache(self) -> bool:
        return self.version >= VERSION_MIN

    @property
    def why_too_old(self) -> str:
        return (
            f"{self.path} has the version {self.version or 'unknown'}, but assets and the cache "
            f"need workerd {VERSION_MIN} or newer; run `npm install --global workerd`, or name a "
            "newer one with --workerd"
        )

    def require_stable_flags(self, date: str, flags: Sequence[str], folder: Path) -> None:
        """Raise StateRefused if a flag is experimental. Only workerd knows which ones are."""
        if not flags:
            return
        (folder / "flags.capnp").write_text(flags_config(date, flags), encoding="utf-8")
        done = _run([self.path, "test", str(folder / "flags.capnp")])
        if done.returncode:
            advice = "; the machine can allow it with --allow-compatibility-flag" * (
                "experimental" in done.stdout
            )
            why = re.sub(r" To use this flag.*", "", _one_line(done.stdout.splitlines()))
            raise StateRefused(f"workerd refuses a compatibility setting{advice}: {why}")


def find_workerd(project: Path, given: str | None) -> Workerd:
    """Return the workerd that the user has named, or else the nearest one that is new enough.

    If each installed workerd is too old, return the nearest one. Raises Failure if no workerd is
    installed.
    """
    old = []
    for place in [given] if given else [*_installed_above(project), "workerd"]:
        if found := shutil.which(place):
            path = os.path.abspath(_behind_script(Path(found)))  # noqa: PTH100  keeps links
            version = re.search(r"\d{4}-\d\d-\d\d", _run([path, "--version"]).stdout)
            if (workerd := Workerd(path, version[0] if version else "")).has_assets_and_cache:
                return workerd
            old.append(workerd)
    if old:
        return old[0]
    what = (
        f"{given} is not a program"
        if given
        else f"workerd is neither in a node_modules folder above {project.absolute()} nor on PATH"
    )
    advice = "Run `npm install workerd`, or name the program with --workerd."
    if shutil.which("npm") is None:
        advice = f"Install Node.js, which includes npm. {advice}"
    raise Failure(REFUSED, "no_workerd", what, advice)


def _installed_above(project: Path) -> Iterator[str]:
    """Yield each workerd that npm or pnpm has installed, also as a dependency of wrangler."""
    for folder in (project.absolute(), *project.absolute().parents):
        modules = folder / "node_modules"
        of_wrangler = [modules / "wrangler/node_modules", (modules / "wrangler").resolve().parent]
        programs = [inner / "workerd/bin/workerd" for inner in (modules, *of_wrangler)]
        yield from map(str, filter(is_file, programs))


def _behind_script(path: Path) -> Path:
    """Return the real program for npm's script, which needs Node.js and passes no socket on."""
    package = path.resolve().parent.parent
    if is_file(package / "package.json"):
        for modules in (package / "node_modules", package.parent):
            for program in modules.glob("@cloudflare/workerd-*/bin/workerd"):
                return program
    return path


def _run(command: list[str]) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            env=_environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=START_S_MAX,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return subprocess.CompletedProcess(command, 1, str(error))


def _environment() -> dict[str, str]:
    return {name: os.environ[name] for name in _VARIABLES if name in os.environ}


def _one_line(lines: Sequence[str]) -> str:
    return " ".join(" ".join(lines).split())[:_MESSAGE_CHARS_MAX]


def _overwrite(path: Path, content: bytes) -> None:
    """Write a file in place, and pad it with spaces. A new file gets _SPARE_BYTES more."""
    path.touch(mode=0o600)  # a configuration has the token and the secrets
    with path.open("r+b") as file:
        file.write(content.ljust(path.stat().st_size or len(content) + _SPARE_BYTES))


class WorkerdProcess:
    """A process that runs in a folder. Only the front has a `listener`.

    The thread that creates it must outlive it.
    """

    def __init__(
        self, workerd: Workerd, folder: Path, config: str, listener: socket.socket | None = None
    ) -> None:
        self.folder = folder
        self.answered_at = time.monotonic()
        self._last_lines: deque[str] = deque(maxlen=_LINES_KEPT)
        _overwrite(folder / _CONFIG, config.encode(errors="surrogateescape"))
        with socket.create_server((LOOPBACK, 0)) as control:
            self._control_port: int = control.getsockname()[1]
            sockets = {CONTROL_SOCKET: control.fileno()}
            sockets |= {PUBLIC_SOCKET: listener.fileno()} if listener else {}
            options = [f"--socket-fd={name}={number}" for name, number in sockets.items()]
            options += [] if listener else ["--verbose"]  # logs the exceptions of the application
            options += ["--experimental"] * workerd.has_assets_and_cache
            self._process = subprocess.Popen(
                [workerd.path, "serve", *options, _CONFIG],
                cwd=folder,
                env=_environment(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=list(sockets.values()),
                start_new_session=True,  # Ctrl-C is for this process, which lets workerd drain
                preexec_fn=ending_with_parent(),  # noqa: PLW1509  it takes no lock
            )
        self._printer = threading.Thread(
            target=self._print, args=[self._process.stdout], daemon=True
        )
        self._printer.start()

    def _print(self, output: IO[bytes]) -> None:
        with output:
            while line := output.readline(_LINE_BYTES_MAX).decode(errors="replace"):
                if not _NOISE.match(line):
                    self._last_lines.append(line)
                    sys.stderr.write(escaped_lines(line))

    def wait_until_ready(self) -> None:
        """Wait until the process serves. Otherwise kill it, and raise StateRefused."""
        try:
            if self.ask("/", START_S_MAX) is not None:
                return
        except BaseException:
            self.kill()
            raise
        finally:
            _overwrite(self.folder / _CONFIG, b"")
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(1)  # the socket closes a moment before the process has ended
        how = self.ending or f"did not answer within {START_S_MAX:g} s"
        self.kill()
        self._printer.join(1)
        raise StateRefused(f"workerd {how}: {_one_line(self._last_lines) or 'it printed nothing'}")

    def ask(self, path: str, timeout_s: float) -> dict[str, str] | None:
        """Send a GET to the control port. Return its JSON, or None after an error or a timeout."""
        connection = http.client.HTTPConnection(LOOPBACK, self._control_port, timeout=timeout_s)
        try:
            with closing(connection):
                connection.request("GET", path)
                answer: dict[str, str] = json.load(connection.getresponse())
        except OSError, ValueError, http.client.HTTPException:
            return None
        self.answered_at = time.monotonic()
        return answer

    @property
    def ending(self) -> str:
        """How the process has ended, such as "exited with 1", or "" while it runs."""
        status = self._process.poll()
        return "" if status is None else describe_exit(status) or "exited with 0"

    def drain(self) -> None:
        """Let the process stop accepting connections, finish its requests, and end."""
        self._process.terminate()

    def kill(self) -> None:
        """End the process at once."""
        self._process.kill()
        self._process.wait()
