"""The options that `kvp2p dev` and the commands of `kvp2p worker` share, and their checks."""

import ipaddress
import socket
from collections.abc import Iterable
from typing import Annotated, Final

from kvp2p.cli.parameters import Option
from kvp2p.net.free_ports import check_port
from kvp2p.tools.failures import usage
from kvp2p.tools.workers.release import BINDING_NAME

_BACKLOG: Final = 4_096  # connections wait here while workerd starts again

Environment = Annotated[
    str | None, Option("--env", metavar="NAME", help="Environment in wrangler's configuration.")
]
Without = Annotated[
    list[str] | None,
    Option(metavar="NAME", help="Leave out a binding or trigger that kvp2p lacks. Repeatable."),
]
Variables = Annotated[
    list[str] | None, Option(metavar="NAME=TEXT", help="Text variable `env.NAME`. Repeatable.")
]
Linearizable = Annotated[
    list[str] | None,
    Option(metavar="NAME", help="Each read of this KV binding asks the leader. Repeatable."),
]
Networks = Annotated[
    list[str] | None,
    Option(
        "--allow-network",
        metavar="CIDR",
        help="Let fetch() reach these private addresses, such as 10.0.0.0/8. Repeatable.",
    ),
]
AllowedFlags = Annotated[
    list[str] | None,
    Option(
        "--allow-compatibility-flag",
        metavar="FLAG",
        help="Allow an experimental compatibility flag. Repeatable.",
    ),
]
BehindProxy = Annotated[
    bool,
    Option(
        "--behind-proxy",
        help="Trust X-Forwarded-Proto and X-Forwarded-For. Only a proxy may reach the port.",
    ),
]
WorkerdPath = Annotated[
    str | None,
    Option("--workerd", help="Path of workerd. [default: in the nearest node_modules, or on PATH]"),
]


def named_values(option: str, example: str, texts: Iterable[str] | None) -> dict[str, str]:
    """Return the values of an option of the form NAME=VALUE, by their names."""
    values = {}
    for text in texts or []:
        name, equals, values[name] = text.partition("=")
        if (
            not BINDING_NAME.fullmatch(name)
            or not equals
            or (option == "--bind" and not values[name])
        ):
            usage(
                f"invalid {option} {text!r}; it must look like {example}, with a valid JavaScript "
                "name"
            )
    return values


def checked_networks(texts: Iterable[str] | None) -> list[str]:
    """Return the values of --allow-network in the form that workerd expects."""
    try:
        return [str(ipaddress.ip_network(text)) for text in texts or []]
    except ValueError as error:
        usage(f"invalid --allow-network: {error}; it must look like 10.0.0.0/8 or 127.0.0.1")


def listen(option: str, host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises ConfigError."""
    check_port("Worker", option, host, port)
    is_ipv6 = ":" in host
    return socket.create_server(
        (host, port),
        family=socket.AF_INET6 if is_ipv6 else socket.AF_INET,
        backlog=_BACKLOG,
        dualstack_ipv6=is_ipv6,
    )
