"""`kvp2p token recover`: a new admin token when all others are lost.

Keeps true: only the hash of the token leaves this process. If the token cannot be printed, it is
revoked.
In and out: the unix socket in the data directory of the leader in; the token on stdout. A user who
may open this socket may also read all data, so the command needs no other permission.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvp2p.cli.failures import REFUSED, USAGE, Failure, unknown
from kvp2p.cli.init_serve_config import Directory
from kvp2p.cli.output import say, undone_if_not_printed
from kvp2p.cli.session import Json, print_json

if TYPE_CHECKING:
    from kvp2p.core.data.operations import Outcome

CONNECT_SECONDS: Final = 5.0


def recover(directory: Directory, as_json: Json = False) -> None:
    """Create a new admin token when all others are lost, and print it.

    Run this on the machine of the leader, as a user who may use the node's data directory. The
    audit log of the node records it.

    Example:
      kvp2p token recover --dir ./n1
    """
    from kvp2p.core.data.system_rows import hash_token
    from kvp2p.supervisor.data_directory import make_token

    text = make_token()
    token_hash = hash_token(text)
    _send(directory, token_hash)
    with undone_if_not_printed(lambda: _send(directory, token_hash, is_undone=True)):
        token_id = token_hash.hex()[:16]
        if as_json:
            print_json({"id": token_id, "token": text})
            return
        sys.stdout.write(text + "\n")
        say(
            f"Store the token now: it cannot be shown again. Its id is {token_id}. It may do "
            "everything. `kvp2p token list` shows the tokens that you may want to revoke."
        )


def _send(directory: Path, token_hash: bytes, *, is_undone: bool = False) -> None:
    """Let the node store the token, or revoke it again. Raises Failure."""
    import trio

    from kvp2p.core.data.operations import Ending
    from kvp2p.runtime import log_output

    log_output.configure("error", "console", "token-recover")
    _require_node(directory)
    # The path of a socket may have 107 bytes. So use its name, which is relative.
    with contextlib.chdir(directory):
        outcome = trio.run(_admin_command, token_hash, is_undone)
    if outcome.ending is Ending.UNKNOWN:
        raise unknown(f"{outcome.message}. Run the command again")
    if outcome.ending is Ending.REFUSED:
        advice = (
            "Run this command on the machine of the leader, with the data directory of its node."
            if outcome.code == "not_leader"
            else None
        )
        raise Failure(REFUSED, outcome.code, outcome.message, advice)


def _require_node(directory: Path) -> None:
    """Raise Failure unless this user can connect to the running node of the directory."""
    from kvp2p.config import CONFIG_FILE, SOCKET_FILE

    try:
        if not (directory / CONFIG_FILE).is_file():
            raise Failure(
                USAGE, "usage", f"{directory} is not the data directory of a node", "Check --dir."
            )
        with (
            contextlib.chdir(directory),
            socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connected,
        ):
            connected.connect(SOCKET_FILE)
    except PermissionError as error:
        raise Failure(
            REFUSED,
            "no_access",
            f"this user may not use {directory}",
            "Run the command as the user that runs the node, or as root.",
        ) from error
    except OSError as error:
        raise Failure(
            REFUSED,
            "not_running",
            f"the node in {directory} does not run ({os.strerror(error.errno or 0).lower()})",
            f"Start it: kvp2p serve --dir {shlex.quote(str(directory))}",
        ) from error


async def _admin_command(token_hash: bytes, is_undone: bool) -> Outcome:
    import trio

    from kvp2p.config import SOCKET_FILE
    from kvp2p.core.data.operations import refused
    from kvp2p.limits import WRITE_DEADLINE_MS
    from kvp2p.runtime.node_client import NodeClient
    from kvp2p.wire.local_messages import RecoverToken

    outcome = refused("node_unavailable", "the node process does not answer")
    async with trio.open_nursery() as nursery:
        node = NodeClient(SOCKET_FILE, "recover")
        await nursery.start(node.run)
        with trio.move_on_after(CONNECT_SECONDS):
            await node.wait_connected()
        if node.connected:
            outcome = await node.admin_command(
                lambda number: RecoverToken(number, token_hash, is_undone), WRITE_DEADLINE_MS
            )
        nursery.cancel_scope.cancel()
    return outcome
