"""`kvp2p worker build` and `serve`: run a Workers application. `tools/workers/` does it."""

import os
import re
from functools import partial
from pathlib import Path
from typing import Annotated

from kvp2p.cli.options import worker as options
from kvp2p.cli.options.files import path_only
from kvp2p.cli.options.sync import ReportLifetime, ReportName, Reports, report_options
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.path_checks import is_file
from kvp2p.runtime.log_stream import stderr_without_waiting
from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import usage
from kvp2p.tools.output import say
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.sync.sync_loop import LIFETIME_S_DEFAULT
from kvp2p.tools.workers.building import build_project
from kvp2p.tools.workers.release import BINDING_NAME
from kvp2p.tools.workers.serving import HostOptions, serve_releases
from kvp2p.tools.workers.workerd_config import MachineSettings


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
    to = to.resolve()
    release, dev_secrets = build_project(project, to, environment, without or ())
    files = counted(sum(is_file(path) for path in to.rglob("*")), "file")
    needs = [f"--bind {name}=NAMESPACE" for name in release.names_of("kv")]
    needs += [
        f"--secret {name}" for name in dict.fromkeys([*release.names_of("secret"), *dev_secrets])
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
    report_lifetime: ReportLifetime = LIFETIME_S_DEFAULT,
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
    reporting = report_options(reports, name, report_lifetime)
    listen_on = partial(options.listen, "--listen", *_parse_address(listen))
    hosting = HostOptions(
        workerd=workerd,
        address=listen,
        listen=listen_on,
        is_behind_proxy=is_behind_proxy,
    )
    with exiting_on_signals(), stderr_without_waiting():
        serve_releases(namespace, machine, hosting, state_dir, reporting)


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
