"""The arguments and options of a command, from the signature of its function.

Decides: how the type of a parameter becomes a parameter of click. `str`, `int`, `bool`, `Path`, a
`Literal` or an `Enum` may stand alone or in a `list`, and may be optional. A parameter without a
default is required.
In and out: `Annotated[int, Option(help="...")]` in; the parameters for `click.Command` out.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin

import click
from click.shell_completion import CompletionItem

PROGRAM: Final = "kvp2p.program"  # the name of the words after `--` in `click.Context.meta`
COMPLETION_VARIABLE: Final = "_KVP2P_COMPLETE"  # a shell sets it when it asks for completions


@dataclass(frozen=True, kw_only=True)
class Argument:
    """Marks a positional parameter. A `Path` needs a `parser` from `options/files.py`."""

    help: str
    metavar: str | None = None
    parser: Callable[[str], Path] | None = None


class Option:
    """Marks an option. Without `names`, the parameter `dry_run` is `--dry-run`. A pair of flags is
    one name: `--cache/--no-cache`. `min` and `max` limit a number, and are allowed values.
    """

    def __init__(
        self,
        *names: str,
        help: str,  # noqa: A002  the names are those of click
        metavar: str | None = None,
        parser: Callable[[str], Path] | None = None,
        min: int | None = None,  # noqa: A002
        max: int | None = None,  # noqa: A002
        envvar: str | None = None,
    ) -> None:
        self.names = names
        self.help = help
        self.metavar = metavar
        self.parser = parser
        self.bounds = min, max
        self.envvar = envvar


class DescribedArgument(click.Argument):
    """An argument with a text for the help page, which click has only since 8.5."""

    description = ""


def parameters_of(function: Callable[..., None]) -> list[click.Parameter]:
    """Return the parameters of a command."""
    signature = inspect.signature(function, eval_str=True)
    return [_parameter_of(parameter) for parameter in signature.parameters.values()]


def _parameter_of(parameter: inspect.Parameter) -> click.Parameter:
    kind, mark = get_args(parameter.annotation)
    if get_origin(kind) in (Union, UnionType):
        [kind] = [member for member in get_args(kind) if member is not NoneType]
    is_list = get_origin(kind) is list
    [kind] = get_args(kind) if is_list else [kind]
    is_required = parameter.default is parameter.empty
    settings: dict[str, Any] = {"required": is_required, **_conversion(kind, mark)}
    if is_list:
        settings["callback"] = lambda _context, _parameter, given: list(given) or None
    elif kind is bool and parameter.default is None:
        settings["default"] = lambda: None  # click 8.1 would turn a plain None into False
    elif not is_required:
        default = parameter.default
        settings["default"] = default.value if isinstance(default, Enum) else default
    if isinstance(mark, Argument):
        name = (mark.metavar or parameter.name.upper()) + ("..." if is_list else "")
        argument = DescribedArgument(
            [parameter.name],
            metavar=name if is_required else f"[{name}]",
            nargs=-1 if is_list else 1,
            **settings,
        )
        argument.description = mark.help
        return argument
    return click.Option(
        [*(mark.names or [f"--{parameter.name.replace('_', '-')}"]), parameter.name],
        help=mark.help,
        metavar=mark.metavar,
        multiple=is_list,
        envvar=mark.envvar,
        show_envvar=True,
        show_default=kind is not bool and settings.get("default") not in (None, ""),
        **settings,
    )


def _conversion(kind: Any, mark: Argument | Option) -> dict[str, Any]:
    """Return the settings of click that turn a text into a value of this type."""
    if kind is bool:
        return {"is_flag": True}
    if kind is Path:
        assert mark.parser is not None
        files = [CompletionItem("", type="file")]
        return {"type": _Parsed(mark.parser), "shell_complete": lambda *_: files}
    if kind is int:
        lowest, highest = mark.bounds if isinstance(mark, Option) else (None, None)
        is_free = lowest is None and highest is None
        return {"type": click.INT if is_free else _WholeNumber(lowest, highest)}
    if get_origin(kind) is Literal:
        return {"type": click.Choice(get_args(kind))}
    if issubclass(kind, Enum):
        choice = click.Choice([member.value for member in kind])
        return {"type": choice, "callback": lambda _context, _parameter, given: kind(given)}
    assert kind is str, kind
    return {"type": click.STRING}


class _WholeNumber(click.IntRange):
    """A number within bounds. Errors of click would call it an "integer range"."""

    name = "integer"


class _Parsed(click.Path):
    """A path that a function converts."""

    def __init__(self, parser: Callable[[str], Path]) -> None:
        super().__init__()
        self._parser = parser

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        return self._parser(str(value))
