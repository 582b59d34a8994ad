"""The options that name rights, for `token create`, `token grant` and `trust add`.

Decides: how they become the fields of a request. Sites share only `--write-prefix`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any, cast

from kvp2p.cli.parameters import Option
from kvp2p.tools.failures import usage
from kvp2p.tools.output import say

if TYPE_CHECKING:
    from kvp2p.core.data.system_rows import Permission

_Repeated = list[str] | None
Everywhere = Annotated[
    _Repeated,
    Option(
        "--permission",
        "-p",
        help="read, write, evaluate, metrics or admin, in all namespaces. Repeatable.",
    ),
]
Read = Annotated[_Repeated, Option(help="Read this namespace. Repeatable.", metavar="NAMESPACE")]
Write = Annotated[
    _Repeated, Option(help="Read and write this namespace. Repeatable.", metavar="NAMESPACE")
]
WriteOnly = Annotated[
    _Repeated,
    Option(help="Write this namespace, but not read it. Repeatable.", metavar="NAMESPACE"),
]
Evaluate = Annotated[
    _Repeated,
    Option(help="Evaluate the flags of this namespace. Repeatable.", metavar="NAMESPACE"),
]
Admin = Annotated[
    _Repeated,
    Option(help="Also rename and delete this namespace. Repeatable.", metavar="NAMESPACE"),
]
WritePrefix = Annotated[
    _Repeated,
    Option(
        help="In this namespace, write only keys with this prefix. Repeatable.",
        metavar="NAMESPACE=PREFIX",
    ),
]
KeyPrefix = Annotated[
    _Repeated, Option(help="In all namespaces, use only keys with this prefix. Repeatable.")
]
Account = Annotated[str | None, Option(help="Account id. [default: your own]")]


def rights_fields(
    *,
    permission: _Repeated,
    read: _Repeated,
    write: _Repeated,
    write_only: _Repeated,
    evaluate: _Repeated,
    admin: _Repeated,
    write_prefix: _Repeated,
) -> dict[str, Any]:
    """Return the fields of a `RightsRequest`. Raises Failure if the options contradict."""
    everywhere = set(permission or ())
    named = {
        "read": [*(read or ()), *(write or ())],
        "write": [*(write or ()), *(write_only or ())],
        "evaluate": evaluate,
        "admin": admin,
    }
    only_in = {right: titles for right, titles in named.items() if titles}
    if not (everywhere or only_in):
        usage("the token needs a right, such as --read NAMESPACE or --permission read")
    # `-p read --write NAMESPACE` makes sense, but `-p read --read NAMESPACE` looks like a limit.
    for right, titles in (named | {"read": read or write_only}).items():
        if titles and right in everywhere:
            usage(f"--permission {right} is for all namespaces; leave it out to name single ones")
    return {
        # The node checks the permissions.
        "permissions": cast("list[Permission]", sorted({*everywhere, *only_in})),
        "only_in": {right: only_in[right] for right in sorted(only_in.keys() - everywhere)} or None,
        "write_prefixes": parse_write_prefixes(write_prefix) or None,
    }


def parse_write_prefixes(texts: _Repeated) -> dict[str, list[str]]:
    """Return the prefixes of each namespace. Raises Failure if an option lacks one of the two."""
    prefixes: dict[str, list[str]] = {}
    for text in texts or ():
        namespace, _, prefix = text.partition("=")
        if not (namespace and prefix):
            usage(
                f"invalid --write-prefix {text[:80]!r}; write NAMESPACE=PREFIX, as in sales=oslo/"
            )
        prefixes.setdefault(namespace, []).append(prefix)
    return prefixes


def warn_of_open_prefixes(prefixes: Iterable[str]) -> None:
    """Warn of the first prefix that lacks a separator: `till-1` also covers `till-10/`."""
    if prefix := next((prefix for prefix in prefixes if prefix[-1:].isalnum()), None):
        say(
            f"Warning: the prefix {prefix!r} also covers keys such as {prefix + '2/a'!r}. "
            f"If you do not want that, use one that ends with a separator: {prefix + '/'!r}."
        )


def prefixes_in(rights: dict[str, Any], key_prefixes: _Repeated = None) -> list[str]:
    """Return the prefixes in the result of `rights_fields`, and those of --prefix."""
    lists = (rights["write_prefixes"] or {}).values()
    return [*(prefix for prefixes in lists for prefix in prefixes), *(key_prefixes or ())]
