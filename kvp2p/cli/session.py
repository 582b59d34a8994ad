"""The options of the connection to a node, and the `Session` that they describe.

Decides: where `--url`, `--token` and `--json` come from. Options after the command's name override
those before it, which override the environment. `client/tokens/sign_in.py` looks for other tokens.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from typing import Annotated, Any

import click

from kvp2p.cli.parameters import Option
from kvp2p.client.tokens.sources import TOKEN_FILE_IGNORED, TokenSource
from kvp2p.core.errors import ConfigError
from kvp2p.net.addresses import URL_DEFAULT, parse_data_url
from kvp2p.tools.failures import usage
from kvp2p.tools.output import say
from kvp2p.tools.session import Session, is_version

Url = Annotated[
    str | None,
    Option(
        "--url",
        help="Any node or its proxy, or several with commas. "
        f"[env: KVP2P_URL; default: {URL_DEFAULT}]",
    ),
]
Token = Annotated[str | None, Option("--token", help="Token to use. [env: KVP2P_TOKEN]")]
Json = Annotated[bool, Option("--json", help="Print one JSON document, for programs.")]
Yes = Annotated[bool, Option("--yes", "-y", help="Do not ask.")]
DryRun = Annotated[bool, Option("--dry-run", help="Only show what would change.")]


def session_of(
    url: str | None, token: str | None, as_json: bool, *, needs_token: bool = True
) -> Session:
    """Return the session of this command. Raises Failure for an invalid address or token."""
    context = click.get_current_context().find_root()
    root: Session = context.obj
    urls = tuple(_address("--url", part.strip()) for part in (url.split(",") if url else root.urls))
    tokens = given_token(token) if token or not needs_token else root.tokens
    if tokens.is_empty and needs_token:
        from kvp2p.client.tokens.sign_in import default_source

        tokens = default_source(urls, is_command=True)
    elif tokens is root.tokens and all(map(os.environ.get, ("KVP2P_TOKEN", "KVP2P_TOKEN_FILE"))):
        say(f"Warning: {TOKEN_FILE_IGNORED}.")
    session = context.obj = Session(urls, tokens, as_json or root.as_json, ca_file=root.ca_file)
    return session


def given_token(text: str | None) -> TokenSource:
    """Return the source for the text of --token. Raises Failure if it is invalid."""
    try:
        return TokenSource(text or "")
    except ConfigError:
        usage("--token has invalid characters")


def with_session(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options --url, --token and --json.

    The command gets the `Session` that they describe as its first argument. If the type of another
    parameter is a dataclass, each of its fields is an option, and the command gets them together.
    """
    _, *parameters = inspect.signature(command, eval_str=True).parameters.values()

    def run(
        url: Url = None,
        token: Token = None,
        as_json: Json = False,
        **own: Any,
    ) -> None:
        for parameter in parameters:
            if is_dataclass(group := parameter.annotation):
                given = {field.name: own.pop(field.name) for field in fields(group)}
                own[parameter.name] = parameter.annotation(**given)
        command(session_of(url, token, as_json), **own)

    # `parameters_of` reads the signature: the command's own parameters, then the options above
    *options, _ = inspect.signature(run, eval_str=True).parameters.values()
    named = [
        member.replace(kind=member.KEYWORD_ONLY)
        for parameter in (*parameters, *options)
        for member in _members_of(parameter)
    ]
    run.__signature__ = inspect.Signature(named)  # type: ignore[attr-defined]
    run.__doc__ = command.__doc__
    return run


def _members_of(parameter: inspect.Parameter) -> list[inspect.Parameter]:
    """Return a parameter for each field if this one is a dataclass, and otherwise this one."""
    if not is_dataclass(parameter.annotation):
        return [parameter]
    return [
        parameter.replace(name=field.name, annotation=field.type, default=field.default)
        for field in fields(parameter.annotation)
    ]


def _address(option: str, url: str) -> str:
    """Return a URL with its scheme in lower case and without a slash at the end.

    Raises Failure if it is invalid.
    """
    try:
        parse_data_url(url)
    except ValueError as error:
        usage(f"invalid {option} {url!r}: {error}")
    scheme, mark, rest = url.partition("://")
    return scheme.lower() + mark + rest.rstrip("/")


def check_version(option: str, version: str | None) -> None:
    """Raise Failure if an option is set, but not to a version."""
    if version is not None and not is_version(version):
        usage(f"{option} must be a version: 40 lower-case hex digits, as `put` prints it")
