"""The program `kvp2p`: how it finds and runs a command, and how it reports errors.

A short command spends most of its time on imports. So the commands are loaded lazily: click sees
only their names, until one is chosen. Each error ends here, and becomes a message and an exit code.

Decides: results go to stdout, remarks and errors to stderr.
Keeps true: errors are one sentence, never a traceback. With --json, an error is also a JSON
document on stdout. Arguments are UTF-8, like the output, whatever the locale is. No command
gets an empty argument, which it could mistake for a missing one, and so for "everything".
In and out: `main` is the entry point. Only the module of the chosen command is imported. Each such
module can be imported without an extra, because the help page needs them all.
"""

import atexit
import gc
import inspect
import os
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Final

import click
from click.shell_completion import shell_complete

from kvp2p.cli.command_table import COMMANDS, COMMANDS_BY_TASK, ListedCommand, ListedGroup
from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import (
    COMPLETION_VARIABLE,
    PROGRAM,
    DescribedArgument,
    Option,
    parameters_of,
)
from kvp2p.cli.session import Json, given_token
from kvp2p.core.errors import ConfigError, JoinIncomplete, JoinRefused, KvError
from kvp2p.extras import MissingExtra, require_extra
from kvp2p.net.addresses import URL_DEFAULT
from kvp2p.tools.failures import EXIT_CODES, NOT_PRINTED, REFUSED, UNKNOWN, USAGE, Failure, usage
from kvp2p.tools.output import escaped_lines, exit_code_kept, print_json
from kvp2p.tools.session import Session
from kvp2p.tools.standard_streams import NotPrinted, run_program

_HELP: Final = (
    "A self-hosted key-value store: write to any node, read from the local disk.\n\n"
    "Programs written for Cloudflare Workers KV run against it unchanged."
)
_MAY_BE_EMPTY: Final = {("put", "value")}  # the pairs of command and parameter that accept ""


def _reject_empty_arguments(context: click.Context, arguments: list[str]) -> None:
    """Check the texts before they are converted: an empty path would become the directory `.`."""
    if context.resilient_parsing:  # the shell asks for completions
        return
    given, _, parameters = context.command.make_parser(context).parse_args([*arguments])
    for parameter in parameters:
        value = given.get(parameter.name or "")
        texts = value if isinstance(value, list | tuple) else [value]
        if "" in texts and (context.command.name, parameter.name) not in _MAY_BE_EMPTY:
            hint = parameter.get_error_hint(context).partition(" (env var")[0]
            usage(f"{hint} must not be empty; is a shell variable not set?")


def _summary_of(help_text: str) -> str:
    """Return the first sentence. Click would cut it off at the end of the line."""
    first, _, _ = " ".join(help_text.split()).partition(". ")
    return first.removesuffix(".") + "."


class _Group(click.Group):
    """Commands below one name."""

    def __init__(self, name: str, listed: ListedGroup, **settings: Any) -> None:
        super().__init__(name, help=listed.help, short_help=_summary_of(listed.help), **settings)
        self._listed = listed.commands

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._listed)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        listed = self._listed.get(cmd_name)
        if isinstance(listed, ListedGroup):
            return _Group(cmd_name, listed)
        return None if listed is None else _Command(cmd_name, listed)

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        if not (args[0] in self._listed or args[0].startswith("-") or ctx.resilient_parsing):
            from difflib import get_close_matches

            similar = " or ".join(map(repr, get_close_matches(args[0], self._listed)))
            advice = f" Did you mean {similar}?" if similar else ""
            ctx.fail(f"No such command {args[0]!r}.{advice}")
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not (args or ctx.resilient_parsing):  # click 8.1 would exit with 0
            sys.stderr.write(ctx.get_help() + "\n")
            ctx.exit(USAGE)
        _reject_empty_arguments(ctx, args)
        return super().parse_args(ctx, args)


class _Program(_Group):
    """The program itself. Its help page has the commands by task, and the exit codes."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        name_chars = max(map(len, self._listed))  # all summaries begin in the same column
        for task, names in COMMANDS_BY_TASK.items():
            commands = {name: self.get_command(ctx, name) for name in names}
            rows = [
                (name.ljust(name_chars), command.get_short_help_str())
                for name, command in commands.items()
                if command is not None
            ]
            with formatter.section(task):
                formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), meaning) for code, meaning in EXIT_CODES.items()])
        formatter.write_paragraph()
        formatter.write_text("`kvp2p COMMAND --help` describes a command, with examples.")


class _Command(click.Command):
    """Any command. Its help text is the docstring of its function."""

    def __init__(self, name: str, listed: ListedCommand) -> None:
        module, _, function_name = listed.function.partition(".")
        function = getattr(import_module(f"kvp2p.cli.commands.{module}"), function_name)
        first, *others = (inspect.getdoc(function) or "").split("\n\n")
        # Start each paragraph with a backspace, so that the help formatter keeps its line breaks.
        text = "\n\n".join([first, *(f"\b\n{paragraph}" for paragraph in others)])
        super().__init__(
            name,
            callback=function,
            params=parameters_of(function),
            help=text,
            short_help=_summary_of(first),
        )
        self._listed = listed

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        arguments = [
            (parameter.metavar or "", parameter.description)
            for parameter in self.params
            if isinstance(parameter, DescribedArgument)
        ]
        if arguments:
            with formatter.section("Arguments"):
                formatter.write_dl(arguments)
        super().format_options(ctx, formatter)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        program = ["-- PROGRAM [ARGUMENT...]"] if self._listed.takes_program else []
        return super().collect_usage_pieces(ctx) + program

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if self._listed.takes_program:
            end = args.index("--") if "--" in args else len(args)
            args, ctx.meta[PROGRAM] = args[:end], args[end + 1 :]
        for parameter in self.params:  # an empty join token must not create a new cluster
            is_empty = isinstance(parameter.envvar, str) and os.environ.get(parameter.envvar) == ""
            if is_empty and not ctx.resilient_parsing:
                usage(f"the variable {parameter.envvar} is empty; give it a value, or unset it")
        _reject_empty_arguments(ctx, args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. If it may have changed something, its exit code is NOT_PRINTED whenever
        its output is lost, even if only the reader has closed the pipe.
        """
        if self._listed.needs_server:
            require_extra("server", f"`{ctx.command_path}`")
        if self._listed.only_reads:
            return super().invoke(ctx)
        with exit_code_kept(NOT_PRINTED, "done, but the result could not be printed"):
            return super().invoke(ctx)


def _print_version(context: click.Context, _option: click.Parameter, is_asked: bool) -> None:
    if is_asked and not context.resilient_parsing:
        from kvp2p.version import CLUSTER_VERSIONS, EDGE_PROTOCOLS, __version__

        formats = f"cluster version {CLUSTER_VERSIONS}, edge protocol {EDGE_PROTOCOLS}"
        sys.stdout.write(f"kvp2p {__version__} ({formats})\n")
        context.exit()


def _begin(
    url: Annotated[
        str, Option(envvar="KVP2P_URL", help="Address of any node, or several with commas.")
    ] = URL_DEFAULT,
    token: Annotated[str | None, Option(envvar="KVP2P_TOKEN", help="Token to use.")] = None,
    ca_file: Annotated[
        Path | None,
        Option(
            parser=path_only,
            metavar="FILE",
            envvar="KVP2P_CA_FILE",
            help="Certificates to trust for https:// addresses: ca.pem of any node.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Store the options that all commands share. They are also valid after the command's name."""
    trusted = None if ca_file is None else str(ca_file)
    session = Session(tuple(url.split(",")), given_token(token), as_json, ca_file=trusted)
    click.get_current_context().obj = session


def program() -> click.Group:
    """Return the command line as click sees it."""
    version = click.Option(
        ["--version"],
        is_flag=True,
        is_eager=True,
        expose_value=False,
        callback=_print_version,
        help="Print the release, and the versions that it supports.",
    )
    return _Program(
        "kvp2p",
        ListedGroup(_HELP, COMMANDS),
        callback=_begin,
        params=[*parameters_of(_begin), version],
    )


def main() -> None:
    """Run the command line and exit."""
    if sys.getfilesystemencoding() != "utf-8":
        # Start again with UTF-8 for arguments and file names, as Python 3.15 does by default.
        restart = [sys.executable, "-X", "utf8", *sys.orig_argv[1:]]
        os.execv(restart[0], restart)  # noqa: S606  no shell is needed
    # Otherwise Python looks for garbage in all modules when it ends: a tenth of a short command.
    atexit.register(gc.freeze)
    run_program("kvp2p", _run)


def _run() -> int:
    """Run the command line, and return the exit code of a failure."""
    if instruction := os.environ.get(COMPLETION_VARIABLE):
        return shell_complete(program(), {}, "kvp2p", COMPLETION_VARIABLE, instruction)
    try:
        # Not the method `main` of click, which has its own rules for Ctrl-C and for closed pipes.
        with program().make_context("kvp2p", sys.argv[1:]) as context:
            context.command.invoke(context)
    except click.exceptions.Exit as ended:
        return ended.exit_code
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except MissingExtra as error:
        return _report(Failure(USAGE, "missing_extra", str(error), ""))
    except Failure as failure:
        return _report(failure)
    except JoinRefused as error:
        return _report(Failure(REFUSED, "refused", str(error), ""))
    except JoinIncomplete as error:
        return _report(Failure(UNKNOWN, "outcome_unknown", str(error), ""))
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
        with suppress(NotPrinted):  # a closed pipe must not turn the failure into the exit code 0
            print_json(
                {**failure.document, "error": {"code": failure.code, "message": failure.message}}
            )
    sys.stderr.write(f"kvp2p: {escaped_lines(failure.message)}\n")
    if failure.advice:
        sys.stderr.write(f"{escaped_lines(failure.advice)}\n")
    return failure.status
