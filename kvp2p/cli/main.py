"""The program `kvp2p`: its commands, and how it reports errors.

Decides: the list of commands, and which of them only read. Results go to stdout, remarks and errors
to stderr.
Keeps true: errors are one sentence, never a traceback. With --json, an error is also a JSON
document on stdout. Arguments are UTF-8, like the output, whatever the locale is. No command
gets an empty argument, which it could mistake for a missing one, and so for "everything".
In and out: `main` is the entry point. Commands import their libraries when they run, so that
`--help` is quick.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand, TyperGroup

from kvp2p.cli.commands import (
    access,
    archive,
    backups,
    bucket,
    cluster,
    dev,
    edges,
    history,
    import_export,
    journal,
    keys,
    leader,
    local_node,
    namespaces,
    tokens,
    undo,
    watch,
)
from kvp2p.cli.failures import NOT_PRINTED, REFUSED, USAGE, Failure, usage
from kvp2p.cli.file_arguments import path_only
from kvp2p.cli.output import exit_code_kept, shown_lines
from kvp2p.cli.session import Json, Session, print_json
from kvp2p.cli.standard_streams import run_program
from kvp2p.core.errors import ConfigError, KvError
from kvp2p.net.addresses import URL_DEFAULT

# The pairs of command and parameter that accept "": an empty value, or the edges without a site.
_MAY_BE_EMPTY: Final = {("put", "value"), ("list", "site")}


def _reject_empty_arguments(context: Any, arguments: list[str]) -> None:
    """Check the texts before they are converted: an empty path would become the directory `.`."""
    given, _, parameters = context.command.make_parser(context).parse_args([*arguments])
    for parameter in parameters:
        value = given.get(parameter.name)
        texts = value if isinstance(value, list | tuple) else [value]
        if "" in texts and (context.command.name, parameter.name) not in _MAY_BE_EMPTY:
            usage(f"{parameter.get_error_hint()} must not be empty; is a shell variable not set?")


class _Program(TyperGroup):
    """The program itself, with the options before the name of a command."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _reject_empty_arguments(ctx, args)
        return super().parse_args(ctx, args)


class _Command(TyperCommand):
    """Any command."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for parameter in self.params:  # an empty join token must not create a new cluster
            if isinstance(parameter.envvar, str) and os.environ.get(parameter.envvar) == "":
                usage(f"the variable {parameter.envvar} is empty; give it a value, or unset it")
        _reject_empty_arguments(ctx, args)
        return super().parse_args(ctx, args)


app = typer.Typer(
    cls=_Program,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="A self-hosted key-value store: write to any node, read from the local disk.\n\n"
    "Programs written for Cloudflare Workers KV run against it unchanged.",
    epilog="Exit codes: 0 done, 1 not found (scrub, encrypt, verify: damage found; status: "
    "there is a problem), 2 wrong usage, 3 refused (nothing was written), 4 unknown (a write was "
    "sent but not confirmed), 5 done, but the output could not be written, 6 no node accepts "
    "writes (status), 7 the command of --exec failed (watch), 130 interrupted before a write was "
    "sent.",
)


class _ChangingCommand(_Command):
    """A command that may have changed something before it prints. Its exit code is NOT_PRINTED
    whenever its output is lost, even if only the reader has closed the pipe.
    """

    def invoke(self, ctx: typer.Context) -> Any:  # type: ignore[override]  # typer's own class is private
        with exit_code_kept(NOT_PRINTED, "done, but the result could not be printed"):
            return super().invoke(ctx)


def _add_command(
    to: typer.Typer, name: str, function: Callable[..., None], *, only_reads: bool = False
) -> None:
    """Add a command. Its help text is the docstring of `function`."""
    first, *others = (inspect.getdoc(function) or "").split("\n\n")
    # Start each paragraph with a backspace, so that the help formatter keeps its line breaks.
    text = "\n\n".join([first, *(f"\b\n{paragraph}" for paragraph in others)])
    to.command(name, cls=_Command if only_reads else _ChangingCommand, help=text)(function)


def _add_group(name: str, text: str) -> typer.Typer:
    added = typer.Typer(no_args_is_help=True, help=text, rich_markup_mode=None)
    app.add_typer(added, name=name)
    return added


_add_command(app, "init", local_node.init)
_add_command(app, "serve", local_node.serve, only_reads=True)
_add_command(app, "config", local_node.config, only_reads=True)
_add_command(app, "deploy", local_node.deploy, only_reads=True)
_add_command(app, "dev", dev.dev)
_add_command(app, "backup", backups.backup)
_add_command(app, "restore", backups.restore)
_add_command(app, "scrub", backups.scrub, only_reads=True)
_add_command(app, "encrypt", local_node.encrypt)
_add_command(app, "compact", local_node.compact)
_add_command(app, "get", keys.get, only_reads=True)
_add_command(app, "put", keys.put)
_add_command(app, "delete", keys.delete)
_add_command(app, "list", keys.list_keys, only_reads=True)
_add_command(app, "watch", watch.watch, only_reads=True)
_add_command(app, "history", history.history, only_reads=True)
_add_command(app, "restore-key", history.restore_key)
_add_command(app, "undo", undo.undo)
_add_command(app, "import", import_export.import_file)
_add_command(app, "export", import_export.export, only_reads=True)
_add_command(app, "status", cluster.status, only_reads=True)
_add_command(app, "access", access.access, only_reads=True)

group = _add_group("archive", "Keep all data in an object store, to restore it as of any time.")
_add_command(group, "start", archive.start)
_add_command(group, "status", archive.status, only_reads=True)
_add_command(group, "verify", archive.verify, only_reads=True)
_add_command(group, "stop", archive.stop)

group = _add_group("bucket", "Keep large values in an object store, and only cache them on nodes.")
_add_command(group, "set", bucket.change)
_add_command(group, "status", bucket.status, only_reads=True)

group = _add_group("namespace", "Create, list, delete and undelete namespaces; move their values.")
_add_command(group, "create", namespaces.create)
_add_command(group, "list", namespaces.list_namespaces, only_reads=True)
_add_command(group, "set-storage", namespaces.set_storage)
_add_command(group, "set-flags", namespaces.set_flags)
_add_command(group, "delete", namespaces.delete)
_add_command(group, "undelete", namespaces.undelete)
_add_command(group, "keep-deleted", namespaces.keep_deleted)

group = _add_group("account", "Create and list accounts, and set their quotas.")
_add_command(group, "create", namespaces.create_account)
_add_command(group, "list", namespaces.list_accounts, only_reads=True)
_add_command(group, "quota", namespaces.change_quota)

group = _add_group("token", "Create, list, revoke and recover tokens; make tokens for URLs.")
_add_command(group, "create", tokens.create)
_add_command(group, "list", tokens.list_tokens, only_reads=True)
_add_command(group, "revoke", tokens.revoke)
_add_command(group, "recover", tokens.recover)
_add_command(group, "url", tokens.url_token, only_reads=True)

group = _add_group(
    "leader", "Move the leadership, choose voters, and repair the cluster after losing members."
)
_add_command(group, "move", leader.move)
_add_command(group, "force", leader.force)
_add_command(group, "rejoin", leader.rejoin)
_add_command(group, "journal", journal.journal)
_add_command(group, "voters", leader.voters)
_add_command(group, "acknowledge", leader.acknowledge)

group = _add_group("member", "List and remove the members of the cluster.")
_add_command(group, "list", cluster.list_members, only_reads=True)
_add_command(group, "remove", cluster.remove_member)

group = _add_group("edge", "List, change and remove edges: nodes that hold only some namespaces.")
_add_command(group, "list", edges.list_edges, only_reads=True)
_add_command(group, "set", edges.change)
_add_command(group, "remove", edges.remove)
_add_command(group, "rewind", edges.rewind)
_add_command(group, "adopt", edges.adopt)

group = _add_group("join-token", "Let new machines join the cluster.")
_add_command(group, "create", cluster.create_join_token)
_add_command(group, "list", cluster.list_join_tokens, only_reads=True)
_add_command(group, "revoke", cluster.revoke_join_token)

group = _add_group("cluster", "Manage the certificate authority.")
_add_command(group, "ca", cluster.show_authority, only_reads=True)
_add_command(group, "rotate-ca", cluster.rotate_authority)


def _print_version(asked: bool) -> None:
    if asked:
        from kvp2p.core.wire.mesh_format import WIRE_VERSION
        from kvp2p.store.tables.meta import FORMAT_VERSION
        from kvp2p.version import __version__

        formats = f"wire version {WIRE_VERSION}, store format {FORMAT_VERSION}"
        sys.stdout.write(f"kvp2p {__version__} ({formats})\n")
        raise typer.Exit


@app.callback()
def program(
    context: typer.Context,
    url: Annotated[
        str, typer.Option(envvar="KVP2P_URL", help="Address of any node, or several with commas.")
    ] = URL_DEFAULT,
    token: Annotated[str | None, typer.Option(envvar="KVP2P_TOKEN", help="Token to use.")] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(
            parser=path_only,
            metavar="FILE",
            envvar="KVP2P_CA_FILE",
            help="Certificates to trust for https:// addresses: ca.pem of any node.",
        ),
    ] = None,
    as_json: Json = False,
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            is_eager=True,
            callback=_print_version,
            help="Print the release, its wire version and its store format.",
        ),
    ] = False,
) -> None:
    """Store the options that all commands share. They are also valid after the command's name."""
    del version
    trusted = None if ca_file is None else str(ca_file)
    context.obj = Session(tuple(url.split(",")), token or None, as_json, ca_file=trusted)


@cache
def _command() -> Callable[[], None]:
    """Return the function that runs the command line. Building it is slow, so it is cached."""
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
    sys.stderr.write(f"kvp2p: {shown_lines(failure.message)}\n")
    if failure.advice:
        sys.stderr.write(f"{shown_lines(failure.advice)}\n")
    return failure.status
