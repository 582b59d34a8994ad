"""Runs the release in a namespace, and follows each new one: `kvp2p worker serve`.

A deployment is an import of a release into a namespace. Each machine syncs that namespace into a
directory of its own, as `kvp2p sync` does, and its reload is the start of workerd (`host.py`). So a
release that does not start is taken back and reported like any refused state, `kvp2p rollout` works
for releases too, and the last good release starts without a node.
"""

import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple, NoReturn
from urllib.parse import quote

from msgspec.structs import replace

from kvp2p.client import RequestFailed, Unavailable
from kvp2p.tools.failures import INTERRUPTED, REFUSED, Failure, usage
from kvp2p.tools.output import say
from kvp2p.tools.sync.directory.files_in_place import default_state_folder
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.synced_directory import FileModes, SyncedDirectory
from kvp2p.tools.sync.followed_keys import READ_RETRY_S, FollowedKeys, StateRefused
from kvp2p.tools.sync.reports import SyncReport
from kvp2p.tools.sync.sync_loop import ReportOptions, locked, reporter_for, sync_while
from kvp2p.tools.sync.syncer import Syncer, SyncOptions
from kvp2p.tools.workers.host import WorkerHost
from kvp2p.tools.workers.workerd import START_S_MAX, find_workerd
from kvp2p.tools.workers.workerd_config import MachineSettings, require_bound

# An import is one write, or marks itself as incomplete. So there is no burst to wait for.
_QUIET_S: Final = 0.02


class HostOptions(NamedTuple):
    """Where the releases run. `listen` opens the socket, and `address` names it.

    `workerd` is the path of that program. By default, `find_workerd` looks for it.
    """

    address: str
    listen: Callable[[], socket.socket]
    workerd: str | None = None
    is_behind_proxy: bool = False


def serve_releases(
    namespace: str,
    machine: MachineSettings,
    hosting: HostOptions,
    state_dir: Path | None = None,
    reports: ReportOptions | None = None,
) -> NoReturn:
    """Serve until a signal comes. Raises Failure, and after Ctrl-C SystemExit.

    The last good release and the cache stay in `state_dir`.
    """
    session = machine.session
    require_bound(machine)
    if namespace in (reports and reports.namespace, *machine.namespaces.values()):
        usage(f"each write to {namespace} would change the release; bind and report to others")
    program = find_workerd(Path(), hosting.workerd)
    if not program.has_assets_and_cache:
        raise Failure(REFUSED, "no_workerd", program.why_too_old)
    if state_dir is None:
        state_dir = default_state_folder("worker") / quote(namespace, safe="").replace(".", "%2E")
    with suppress(OSError):  # `locked` reports it
        state_dir.mkdir(mode=0o700, parents=True)
    directory = SyncedDirectory(state_dir / "release", LinkedFiles(), FileModes(mode=0o600))
    with ExitStack() as stack:
        has_lock = stack.enter_context(locked(directory))
        listener = stack.enter_context(hosting.listen())
        host = WorkerHost(
            program, listener, state_dir, session, is_behind_proxy=hosting.is_behind_proxy
        )
        stack.enter_context(host.running())
        reporter = reporter_for(stack, session, directory, reports)
        client = stack.enter_context(session.client(READ_RETRY_S))
        keys = FollowedKeys(client, [namespace], "", _QUIET_S, START_S_MAX)
        say(f"Serving {namespace} on http://{hosting.address}, with workerd {program.version}.")
        threading.Thread(target=_check_namespaces, args=[machine], daemon=True).start()
        try:
            follower = _Follower(keys, directory, host, machine, namespace)
            sync_while(has_lock, follower.step, reporter)
        except KeyboardInterrupt:
            raise SystemExit(INTERRUPTED) from None  # the usual end needs no message
    message = f"{directory.path} was removed or replaced"
    raise Failure(REFUSED, "bad_directory", message, "Start `kvp2p worker serve` again.")


class _Follower:
    """Loads each state of the namespace into the host, beginning with the last good one."""

    def __init__(
        self,
        keys: FollowedKeys,
        directory: SyncedDirectory,
        host: WorkerHost,
        machine: MachineSettings,
        namespace: str,
    ) -> None:
        self._directory = directory
        self._host = host
        self._machine = machine
        self._problem = ""
        self._syncer = Syncer(
            keys, directory, SyncOptions(namespaces=[namespace], reload=self._load)
        )
        self._syncer.recover()
        if directory.has_whole_state_of([namespace]) and (problem := self._load()):
            say(f"Refused: the start of the last release {problem}")

    def step(self) -> SyncReport:
        """Wait a moment for a new release. Return the report of this machine."""
        report = self._syncer.step()
        return replace(
            report, refused=report.refused or self._host.problem or self._problem or None
        )

    def _load(self) -> str:
        manifest = self._directory.manifest
        identity = manifest and {name: file.digest for name, file in manifest.files.items()}
        try:
            if self._host.load(self._directory.files_path(), identity, self._machine):
                say("The release runs.")
        except StateRefused as error:
            self._problem = str(error)
            return f"has failed: {error}"
        self._problem = ""
        return ""


def _check_namespaces(machine: MachineSettings) -> None:
    """Warn of a wrong name or a missing right. The start must not wait for a node."""
    with machine.session.client() as client:
        for name, namespace in machine.namespaces.items():
            try:
                client.namespace_id(namespace)
            except Unavailable:
                return
            except RequestFailed as error:
                say(f"Warning: env.{name} will fail: {error.message}")
