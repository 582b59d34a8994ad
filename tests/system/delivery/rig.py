"""Runs `kvp2p sync`, `run` and `rollout` as processes, against a real node."""

import itertools
import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from kvp2p import Client
from kvp2p.tools.sync.reports import SyncReport, parse_report
from tests.programs import KVP2P, running_program
from tests.waiting import WAIT_S, wait_until

Files = Mapping[str, bytes]
# The check of a machine. It refuses each state that has the word.
REFUSES_BAD = "if grep -rq bad {}; then echo 'bad word'; exit 1; fi"
# The start of a check of a rollout, so that it passes before the change.
AFTER_CHANGE = "test $KVP2P_PHASE = waiting && exit; "
_DYING = str(Path(__file__).with_name("dying.py"))
_numbers = itertools.count()


def files_in(directory: Path) -> dict[str, bytes]:
    """Return what a program can open in a directory of `sync`."""
    found = {}
    for folder, folders, names in os.walk(directory, followlinks=True):
        folders[:] = [name for name in folders if not name.startswith((".kvp2p", ".."))]
        for path in (Path(folder, name) for name in names if not name.startswith("..")):
            with suppress(FileNotFoundError):
                found[str(path.relative_to(directory))] = path.read_bytes()
    return found


def write_files(directory: Path, files: Files) -> Path:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


class Running:
    """A command whose stdout and stderr go to one file."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def output(self) -> str:
        return self._log.read_text()

    @property
    def warnings(self) -> list[str]:
        """Return the printed warnings, except one that depends on who runs the tests."""
        lines = self.output.splitlines()
        return [line for line in lines if "Warning" in line and "check runs as root" not in line]

    def wait_for(self, text: str, count: int = 1) -> None:
        wait_until(lambda: self.process.poll() is not None or self.output.count(text) >= count)
        assert self.output.count(text) >= count, self.output

    def ends_with(self, *statuses: int) -> str:
        assert self.process.wait(2 * WAIT_S) in statuses, self.output
        return self.output


class Fleet:
    """The namespaces, folders and processes of one test. `health` has its reports."""

    def __init__(self, url: str, token: str, folder: Path, stack: ExitStack) -> None:
        self.kv = stack.enter_context(Client(url, token, retry_s=WAIT_S))
        self.folder = folder
        self._variables = {"KVP2P_URL": url, "KVP2P_TOKEN": token}
        self._variables["XDG_STATE_HOME"] = str(folder / "state")
        self._stack = stack
        self.health = self.namespace()

    def use_variables(self, **variables: str) -> None:
        """Set variables for the commands that start from now on."""
        self._variables |= variables

    def namespace(self, keys: Files | None = None) -> str:
        title = self.kv.create_namespace(f"space-{next(_numbers)}").title
        self.kv.put_many(title, keys or {})
        return title

    def keys(self, namespace: str) -> dict[str, bytes | None]:
        found = self.kv.list(namespace, values=True, linearizable=True)
        return {key.name: key.value for key in found}

    def token(self, *options: str) -> str:
        """Return a token with these options of `kvp2p token create`."""
        return str(re.findall(r"kv_[\w-]+", self.run("token", "create", "test", *options))[0])

    def source(self, files: Files) -> Path:
        return write_files(self.folder / f"source-{next(_numbers)}", files)

    def start(
        self, *arguments: object, dies_at: str = "", program: Sequence[str] = KVP2P
    ) -> Running:
        """Start a command. `dying.py` explains `dies_at`."""
        log = self.folder / f"log-{next(_numbers)}"
        program = (sys.executable, _DYING, dies_at) if dies_at else program
        with log.open("ab") as output:
            started = running_program(
                [*program, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=os.environ | self._variables,
                cwd=self.folder,
            )
            return Running(self._stack.enter_context(started), log)

    def run(self, *arguments: object, status: int = 0, program: Sequence[str] = KVP2P) -> str:
        return self.start(*arguments, program=program).ends_with(status)

    def machine(self, name: str, namespace: str, *options: object) -> Running:
        """Start `sync` to the folder `name`, and wait for its first report."""
        defaults = ("--quiet-ms", 20, "--timeout", 100, "--check", REFUSES_BAD)
        reports = ("--reports", self.health, "--name", name)
        running = self.start("sync", namespace, "--to", name, *defaults, *reports, *options)
        wait_until(lambda: running.process.poll() is not None or self._has_report(name))
        assert running.process.poll() is None, running.output
        return running

    def _has_report(self, name: str) -> bool:
        return any(f"/{key.name}".endswith(f"/{name}") for key in self.kv.list(self.health))

    def held_in_check(self, *arguments: object, then: str = "true") -> Running:
        """Start a rollout. Its first check after a change lasts until `go`, and ends as `then`."""
        held = "touch checking; timeout 200 sh -c 'until test -e go; do sleep 0.05; done'"
        for name in ("checking", "go"):
            (self.folder / name).unlink(missing_ok=True)
        running = self.start(*arguments, "--check", f"{AFTER_CHANGE}{held}; {then}")
        wait_until(
            lambda: running.process.poll() is not None or (self.folder / "checking").exists()
        )
        assert running.process.poll() is None, running.output
        return running

    def go(self) -> None:
        (self.folder / "go").touch()

    def report(self, name: str) -> SyncReport:
        report = parse_report(self.kv.get(self.health, name) or b"")
        assert report is not None
        return report

    def files(self, name: str) -> dict[str, bytes]:
        return files_in(self.folder / name)

    def rollout(self, source: Files | Path, *stages: str) -> list[object]:
        """Return the arguments of a rollout with reports, and without a time to bake."""
        directory = source if isinstance(source, Path) else self.source(source)
        named = [f"--stage={stage}" for stage in stages]
        return ["rollout", directory, *named, "--reports", self.health, "--bake", 0]


def checkout(folder: Path) -> Path:
    subprocess.run(["git", "init", "--quiet", folder], check=True)
    return folder
