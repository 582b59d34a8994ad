"""The options that name a node on this machine: its data directory, addresses and master key."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path
from typing import Annotated, Final

from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Option
from kvp2p.tools.failures import REFUSED, Failure, usage
from kvp2p.tools.output import say

_HELLO_SECONDS: Final = 2.0  # a node sends its first message at once; guess
Directory = Annotated[
    Path, Option("--dir", "-d", parser=path_only, metavar="DIR", help="Data directory.")
]
Host = Annotated[
    str | None,
    Option(help="Address to listen on, or auto. [default: 127.0.0.1; with --join: auto]"),
]
Advertise = Annotated[
    str | None, Option(help="Address that other nodes and clients use. [default: --host]")
]
DataPort = Annotated[int | None, Option(help="Port for clients. [default: 8787]")]
MeshPort = Annotated[int | None, Option(help="Port for other nodes. [default: 8789]")]
MasterKey = Annotated[
    str | None,
    Option(
        "--master-key",
        metavar="file:PATH|environment:NAME|command:TEXT",
        help="Where the key is that encrypts the store: 64 hex digits.",
    ),
]
ExaminedKey = Annotated[
    str | None,
    Option(
        "--master-key",
        metavar="file:PATH|environment:NAME|command:TEXT",
        help="Where the key of an encrypted store is. The setting in its kvp2p.toml counts only "
        "if the node runs, or has run on this machine since the last boot.",
    ),
]


def absolute_key_file(setting: str | None) -> str | None:
    """Make the path of a master key file absolute. In kvp2p.toml, a relative path would begin at
    the data directory.
    """
    kind, _, path = (setting or "").partition(":")
    if (kind, path) == ("file", "-"):
        usage("the master key cannot come from stdin, because it is read more than once")
    return f"file:{Path(path).absolute()}" if kind == "file" and path else setting


def warn_of_key_beside_store(setting: str | None, directory: Path) -> None:
    """Warn if a master key is a file on the same file system as a data directory."""
    kind, _, path = (setting or "").partition(":")
    with contextlib.suppress(OSError):  # the command has read both, and reported their errors
        if kind == "file" and Path(path).stat().st_dev == directory.stat().st_dev:
            say(
                "Warning: the master key is on the same disk as the node, so a thief of this disk "
                "can read all data. Move the key, and correct master_key in kvp2p.toml."
            )


def require_socket_version(directory: Path) -> None:
    """Raise Failure if a node runs in a directory, and this release cannot use its socket."""
    from kvp2p.core.errors import RemoteProtocolError
    from kvp2p.runtime.config import SOCKET_FILE
    from kvp2p.runtime.ipc.messages import LocalDecoder

    decoder = LocalDecoder()
    with (
        contextlib.suppress(OSError),  # the caller finds out that the node does not answer
        contextlib.chdir(directory),
        socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection,
    ):
        connection.settimeout(_HELLO_SECONDS)
        connection.connect(SOCKET_FILE)
        try:
            while (data := connection.recv(4_096)) and not decoder.feed(data):
                pass
        except RemoteProtocolError as error:
            advice = "Nothing was changed. Run this command with the release that the node runs."
            raise Failure(REFUSED, "other_release", str(error), advice) from error
