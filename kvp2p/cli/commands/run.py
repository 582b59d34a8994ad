"""`kvp2p run`: run a program with keys as its environment. `tools/sync/program.py` does it."""

from pathlib import Path
from typing import Annotated

import click

from kvp2p.cli.options.files import path_only
from kvp2p.cli.options.sync import DAY_S, Namespaces, QuietMs, StrippedPrefix
from kvp2p.cli.parameters import PROGRAM, Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.tools.failures import usage
from kvp2p.tools.sync.followed_keys import QUIET_MS_DEFAULT, TIMEOUT_S_DEFAULT
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.sync.program import RunOptions, run_with_keys


def run(
    namespaces: Namespaces,
    prefix: StrippedPrefix = "",
    restarts: Annotated[
        bool, Option("--restart", help="Restart the program when a variable changes.")
    ] = False,
    allow: Annotated[
        list[str] | None,
        Option(
            metavar="PATTERN",
            help="Accept only these variables; * matches any text. Can be repeated.",
        ),
    ] = None,
    state_file: Annotated[
        Path | None,
        Option(
            parser=path_only,
            metavar="FILE",
            help="Keep the variables in this private file, for a start without a whole state.",
        ),
    ] = None,
    allows_empty: Annotated[
        bool, Option("--allow-empty", help="Start the program even if there are no keys.")
    ] = False,
    quiet_ms: QuietMs = QUIET_MS_DEFAULT,
    timeout: Annotated[
        int,
        Option(
            metavar="SECONDS",
            help="Limit for the wait for a whole state, and from SIGTERM to SIGKILL.",
            min=1,
            max=DAY_S,
        ),
    ] = TIMEOUT_S_DEFAULT,
    url: Url = None,
    token: Token = None,
) -> None:
    """Run a program with the keys as environment variables.

    The keys are added to the present environment. The program gets the signals, and its exit
    code is that of this command.

    Name the variables of your program with --allow. Any other key refuses the whole state: the
    program then does not start, or goes on with its old variables. So does a name that loads
    code, such as LD_PRELOAD or NODE_OPTIONS, unless --allow has exactly that name. Without
    --allow, only the list of these names protects you, and no such list is complete.

    With --state-file, the program starts with its last variables if no node answers, the node is
    behind them or catching up, a large change is incomplete, or the keys are refused or missing.

    Exit codes before the start: 1 the keys were refused, or there are none; 3 there is no whole
    state; 127 the program cannot be started.

    Examples:
      kvp2p run common shop-berlin --prefix env/ --allow 'APP_*' --state-file env.json -- ./server
      kvp2p run settings --prefix env/ --allow 'APP_*' --state-file env.json --restart -- ./server
    """
    require_unix("kvp2p run")
    program: list[str] = click.get_current_context().meta[PROGRAM]
    if not (program and program[0]):
        usage("name the program after --, as in: kvp2p run settings -- ./server")
    options = RunOptions(
        namespaces=namespaces,
        prefix=prefix,
        restarts=restarts,
        allowed=allow or (),
        state_file=state_file,
        allows_empty=allows_empty,
        quiet_ms=quiet_ms,
        timeout_s=timeout,
    )
    run_with_keys(session_of(url, token, as_json=False), program, options)
