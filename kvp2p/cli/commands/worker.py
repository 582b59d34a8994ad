"""`kvp2p worker build` and `serve`: run a Workers application on your own machines.

Decides: `serve` is `kvp2p sync` into its own directory, whose reload is the start of workerd. So a
release that does not start is taken back and reported like any refused state.
`tools/workers/` has the parts.
"""

import os
import re
import tempfile
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import quote

from msgspec.structs import replace

from kvp2p.cli.options import worker as options
from kvp2p.cli.options.files import path_only
from kvp2p.cli.options.sync import ReportLifetime, ReportName, Reports
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.client import RequestFailed, Unavailable
from kvp2p.path_checks import exists, is_dir, is_file
from kvp2p.runtime.log_stream import stderr_without_waiting
from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import INTERRUPTED, REFUSED, Failure, not_written, usage
from kvp2p.tools.output import say
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.directory.files_in_place import default_state_folder
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.synced_directory import FileModes, SyncedDirectory
from kvp2p.tools.sync.followed_keys import READ_RETRY_S, FollowedKeys, StateRefused
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.sync.reports import SyncReport
from kvp2p.tools.sync.sync_loop import locked, reporter_for, sync_while
from kvp2p.tools.sync.syncer import Syncer, SyncOptions
from kvp2p.tools.workers.building import build_release
from kvp2p.tools.workers.host import WorkerHost
from kvp2p.tools.workers.release import BINDING_NAME, MANIFEST
from kvp2p.tools.workers.workerd import START_S_MAX, find_workerd
from kvp2p.tools.workers.workerd_config import MachineSettings
from kvp2p.tools.workers.wrangler import bundle

# An import is one write, or marks itself as incomplete. So there is no burst to wait for.
_QUIET_S: Final = 0.02


def build(
    project: Annotated[
        Path,
        Argument(parser=path_only, metavar="PROJECT", help="Folder with wrangler's configuration."),
    ],
    to: Annotated[
        Path,
        Option(
            parser=path_only,
            metavar="DIRECTORY",
            help="Where to write the release. An earlier release there is replaced.",
        ),
    ],
    environment: options.Environment = None,
    without: options.Without = None,
) -> None:
    """Bundle a Workers project into a directory that `kvp2p worker serve` can run.

    This needs Node.js and the project's wrangler, but no account and no node. If the project uses
    a framework, run its build first, as before `wrangler deploy`. The release has the modules,
    variables and assets, but no secrets. D1, R2, Durable Objects, queues and cron triggers stop
    the build, unless you leave each out with --without.

    Examples:
      kvp2p worker build ./my-app --to ./release
      kvp2p worker build . --to ../release --env production --without IMAGES
      kvp2p namespace create my-app && kvp2p import my-app ./release --replace
    """
    if not is_dir(project):
        usage(f"there is no folder {project}")
    to = to.resolve()
    try:
        is_used = exists(to) and not is_file(to / MANIFEST) and any(to.iterdir())
    except OSError as error:
        usage(f"cannot use {to}: {error.strerror}")
    if is_used:
        usage(f"{to} is neither empty nor a release; name another directory")
    say("Bundling with wrangler.")
    upload = bundle(project, environment)
    try:
        to.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".kvp2p-build-", dir=to.parent) as scratch:
            (new := Path(scratch, "new")).mkdir()
            release = build_release(upload, new, without or (), not_assets=(Path(scratch), to))
            with suppress(FileNotFoundError):
                to.rename(Path(scratch, "old"))
            new.rename(to)
    except OSError as error:
        raise not_written(error.filename or to, error) from error
    files = counted(sum(is_file(path) for path in to.rglob("*")), "file")
    needs = [f"--bind {name}=NAMESPACE" for name in release.names_of("kv")]
    needs += [
        f"--secret {name}"
        for name in dict.fromkeys([*release.names_of("secret"), *upload.dev_secrets])
    ]
    say(f"Wrote {files} to {to}.")
    if needs:
        say(f"`kvp2p worker serve` needs: {' '.join(needs)}")


def serve(
    namespace: Annotated[
        str, Argument(metavar="NAMESPACE", help="Title or id of the namespace with the release.")
    ],
    bind: Annotated[
        list[str] | None,
        Option(
            metavar="NAME=NAMESPACE",
            help="KV binding `env.NAME`, with the title or id of a namespace. Repeatable.",
        ),
    ] = None,
    linearizable: options.Linearizable = None,
    secret: Annotated[
        list[str] | None,
        Option(metavar="NAME", help="Pass this environment variable on as `env.NAME`. Repeatable."),
    ] = None,
    var: options.Variables = None,
    listen: Annotated[
        str, Option(metavar="ADDRESS:PORT", help="Where the application listens.")
    ] = "127.0.0.1:8080",
    is_behind_proxy: options.BehindProxy = False,
    networks: options.Networks = None,
    allowed_flags: options.AllowedFlags = None,
    workerd: options.WorkerdPath = None,
    state_dir: Annotated[
        Path | None,
        Option(
            parser=path_only,
            metavar="DIRECTORY",
            help="Where the last good release and the cache stay. Default: below "
            "~/.local/state/kvp2p/worker, or the StateDirectory of a systemd service.",
        ),
    ] = None,
    reports: Reports = None,
    name: ReportName = None,
    report_lifetime: ReportLifetime = 60,
    url: Url = None,
    token: Token = None,
) -> None:
    """Run the release in a namespace with workerd, and follow each new one.

    New code starts beside the old, takes over the port, and the old one finishes its requests. A
    release that does not start is refused, and the old one stays. The last good release starts
    without a node. With several addresses in --url, the bindings go on when a node stops.

    This needs workerd, but not Node.js. The application gets only the namespaces and secrets that
    are named here, and reaches only public addresses. But workerd is no hardened sandbox: run only
    code whose writers you trust. `kvp2p deploy kvp2p-worker.service` prints a unit for systemd.

    Examples:
      kvp2p worker serve my-app --bind SESSIONS=sessions
      kvp2p worker serve my-app --bind OAUTH_KV=logins --linearizable OAUTH_KV --behind-proxy
      kvp2p worker serve my-app --listen 0.0.0.0:80 --secret API_KEY --reports health
    """
    require_unix("kvp2p worker serve")
    session = session_of(url, token, as_json=False)
    if session.tokens.is_empty:
        usage("the release and the bindings need a token: use --token or KVP2P_TOKEN")
    machine = MachineSettings(
        session=session,
        namespaces=options.named_values("--bind", "SESSIONS=sessions", bind),
        linearizable=linearizable or (),
        variables=options.named_values("--var", "GREETING=hello", var) | _secrets(secret or []),
        networks=options.checked_networks(networks),
        allowed_flags=allowed_flags or (),
    )
    options.require_bound(machine.linearizable, machine.namespaces)
    if namespace in (reports, *machine.namespaces.values()):
        usage(f"each write to {namespace} would change the release; bind and report to others")
    if name is not None and reports is None:
        usage("--name is only for --reports")
    host_and_port = _parse_address(listen)
    program = find_workerd(Path(), workerd)
    if not program.has_assets_and_cache:
        raise Failure(REFUSED, "no_workerd", program.why_too_old)
    if state_dir is None:
        state_dir = default_state_folder("worker") / quote(namespace, safe="").replace(".", "%2E")
    with suppress(OSError):  # `locked` reports it
        state_dir.mkdir(mode=0o700, parents=True)
    directory = SyncedDirectory(state_dir / "release", LinkedFiles(), FileModes(mode=0o600))
    with ExitStack() as stack:
        stack.enter_context(exiting_on_signals())
        stack.enter_context(stderr_without_waiting())
        has_lock = stack.enter_context(locked(directory))
        listener = stack.enter_context(options.listen("--listen", *host_and_port))
        host = WorkerHost(program, listener, state_dir, session, is_behind_proxy=is_behind_proxy)
        stack.enter_context(host.running())
        reporter = reporter_for(stack, session, directory, reports, name, report_lifetime)
        client = stack.enter_context(session.client(READ_RETRY_S))
        keys = FollowedKeys(client, [namespace], "", _QUIET_S, START_S_MAX)
        say(f"Serving {namespace} on http://{listen}, with workerd {program.version}.")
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


def _secrets(names: list[str]) -> dict[str, str]:
    for name in names:
        if not BINDING_NAME.fullmatch(name):
            usage("--secret takes only the name of an environment variable; others can see options")
        if name not in os.environ:
            usage(f"--secret {name} needs the environment variable {name}, which is not set")
    return {name: os.environ[name] for name in names}


def _parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not re.fullmatch("[0-9]{1,5}", port) or not 0 < int(port) < 2**16:
        usage(f"invalid --listen {text!r}; it must look like 127.0.0.1:8080, 0.0.0.0:80 or [::]:80")
    return host.strip("[]"), int(port)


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
