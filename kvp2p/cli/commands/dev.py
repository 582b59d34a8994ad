"""`kvp2p dev`: run a Worker on this machine. `tools/workers/development.py` does the work."""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from kvp2p.cli.options import worker as options
from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.net.addresses import LOOPBACK
from kvp2p.path_checks import is_dir, is_file
from kvp2p.tools.failures import usage
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.workers.development import WorkerSource, config_of_module, develop
from kvp2p.tools.workers.release import WorkerModule, WorkerRelease
from kvp2p.tools.workers.workerd import find_workerd
from kvp2p.tools.workers.workerd_config import COMPATIBILITY_DATE, MachineSettings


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
        sys.stdout.write(config_of_module(worker, of_module, given, f"{LOOPBACK}:{port}"))
        return
    require_unix("kvp2p dev")
    source = WorkerSource(worker, None if is_project else of_module, environment, without or ())
    with (
        suppress(KeyboardInterrupt, SystemExit),  # a signal is the usual end
        exiting_on_signals(),
        options.listen("--port", LOOPBACK, port) as listener,
    ):
        develop(source, given, program, listener, is_behind_proxy=is_behind_proxy)
