"""The program `kvp2p`: its commands, and how it reports errors.

Decides: the list of commands, and which of them only read. Results go to stdout, remarks and errors
to stderr.
Keeps true: errors are one sentence, never a traceback. With --json, an error is also a JSON
document on stdout. Arguments are UTF-8, like the output, whatever the locale is.
In and out: `main` is the entry point. Commands import their libraries when they run, so that
`--help` is quick.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import cache
from typing import Annotated

import typer

from kvp2p.cli.commands import (
    accounts,
    backups,
    dev,
    export,
    history,
    import_file,
    journal,
    keys,
    leader,
    local_node,
    members,
    namespaces,
    status,
    tokens,
    watch,
)
from kvp2p.cli.deploy import command
from kvp2p.cli.failures import REFUSED, USAGE, Failure
from kvp2p.cli.output import add_command
from kvp2p.cli.session import Session, print_json
from kvp2p.cli.standard_streams import run_program
from kvp2p.core.errors import ConfigError, KvError
from kvp2p.net.addresses import URL_DEFAULT

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="A self-hosted key-value store: write to any node, read from the local disk.\n\n"
    "Programs written for Cloudflare Workers KV run against it unchanged.",
    epilog="Exit codes: 0 done, 1 not found (scrub, encrypt: damage found; status: a node has a "
    "problem), 2 wrong usage, 3 refused (nothing was written), 4 unknown (a write was sent but not "
    "confirmed), 5 done, but the output could not be written, 6 no node accepts writes (status), "
    "7 the command of --exec failed (watch), 130 interrupted before a write was sent.",
)

add_command(app, "init", local_node.init)
add_command(app, "serve", local_node.serve, only_reads=True)
add_command(app, "config", local_node.config, only_reads=True)
add_command(app, "deploy", command.deploy, only_reads=True)
add_command(app, "dev", dev.dev)
add_command(app, "backup", backups.backup)
add_command(app, "restore", backups.restore)
add_command(app, "scrub", backups.scrub, only_reads=True)
add_command(app, "encrypt", local_node.encrypt)
add_command(app, "get", keys.get, only_reads=True)
add_command(app, "put", keys.put)
add_command(app, "delete", keys.delete)
add_command(app, "list", keys.list_keys, only_reads=True)
add_command(app, "watch", watch.watch, only_reads=True)
add_command(app, "history", history.history, only_reads=True)
add_command(app, "restore-key", history.restore_key)
add_command(app, "import", import_file.import_file)
add_command(app, "export", export.export, only_reads=True)
app.add_typer(namespaces.app, name="namespace")
app.add_typer(accounts.app, name="account")
app.add_typer(tokens.app, name="token")
journal.add_commands(leader.app)
leader.add_commands(leader.app)
app.add_typer(leader.app, name="leader")
app.add_typer(members.app, name="member")
app.add_typer(members.join_token_app, name="join-token")
app.add_typer(members.cluster_app, name="cluster")
add_command(app, "status", status.status, only_reads=True)


def _print_version(*, asked: bool) -> None:
    if asked:
        from kvp2p import __version__

        sys.stdout.write(f"kvp2p {__version__}\n")
        raise typer.Exit


@app.callback()
def program(
    context: typer.Context,
    url: Annotated[
        str,
        typer.Option(
            "--url", envvar="KVP2P_URL", help="Address of any node, or several with commas."
        ),
    ] = URL_DEFAULT,
    token: Annotated[
        str | None,
        typer.Option("--token", envvar="KVP2P_TOKEN", help="Token to use.", show_default=False),
    ] = None,
    ca_file: Annotated[
        str | None,
        typer.Option(
            "--ca-file",
            envvar="KVP2P_CA_FILE",
            help="Certificates to trust for https:// addresses: ca.pem of any node.",
            show_default=False,
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON document, for programs.")
    ] = False,
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            is_eager=True,
            callback=lambda asked: _print_version(asked=asked),
            help="Print the version.",
        ),
    ] = False,
) -> None:
    """Store the options that all commands share. They are also valid after the command's name."""
    del version
    context.obj = Session(tuple(url.split(",")), token or None, as_json, ca_file=ca_file or None)


@cache
def _command() -> Callable[[], None]:
    """Return the function that runs the command line. Building this function is slow, so it is
    built only once.
    """
    return typer.main.get_command(app)


def main() -> None:
    """Run the command line and exit."""
    if sys.getfilesystemencoding() != "utf-8":
        # Start again with UTF-8 for arguments and file names, as Python 3.15 does by default.
        restart = [sys.executable, "-X", "utf8", *sys.orig_argv[1:]]
        os.execv(restart[0], restart)  # noqa: S606  no shell is needed
    run_program("kvp2p", _run)


def _run() -> int:
    """Run the command line, and return the exit code of a failure."""
    try:
        _command()()
    except Failure as failure:
        return _report(failure)
    except ConfigError as error:
        return _report(Failure(USAGE, "config", str(error), ""))
    except KvError as error:
        return _report(Failure(REFUSED, "refused", str(error), ""))
    except UnicodeEncodeError as error:
        invalid = ascii(error.object[error.start : error.end])
        return _report(Failure(USAGE, "usage", f"an argument is not valid UTF-8: {invalid}", ""))
    return 0


def _report(failure: Failure) -> int:
    if "--json" in sys.argv[1:]:
        print_json(
            {**failure.document, "error": {"code": failure.code, "message": failure.message}}
        )
    sys.stderr.write(f"kvp2p: {failure.message}\n")
    if failure.advice:
        sys.stderr.write(f"{failure.advice}\n")
    return failure.status
