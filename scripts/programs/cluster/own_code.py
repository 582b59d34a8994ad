"""The actions on a node that need the code of the node's own commit, such as `init`.

Decides: for a node of another checkout, that checkout's copy of this module performs the action, as
a program. So it may use any internal name of its commit.
Keeps true: later commits call this program. So an action never loses or renames a parameter or a
field of its result.
In and out: the name of an action as the argument, and its parameters as JSON on stdin; its result
as JSON on stdout, or the exit status 1 and the reason on stderr.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from kvp2p.core.errors import KvError
from scripts.programs.cluster.state_file import CannotError, Node
from scripts.programs.other_commits import python_of

_MODULE: Final = "scripts.programs.cluster.own_code"

# Each action imports what it needs, so that `scripts/cluster` starts quickly.


def _create_cluster(node: Node, settings: Mapping[str, object]) -> dict[str, str]:
    from kvp2p.server.offline.data_directory import create_cluster

    created = create_cluster(node.directory, node.name, settings)
    return {
        "cluster_id": created.cluster_id.hex(),
        "account_id": created.account_id.hex(),
        "admin_token": created.admin_token,
    }


def _join(node: Node, join_token: str, settings: Mapping[str, object]) -> None:
    from kvp2p.server.offline.data_directory import create_edge, create_member

    create = create_edge if node.is_edge else create_member
    create(node.directory, node.name, join_token, settings)


def _restore(node: Node, backup: str, *, leads_alone: bool) -> None:
    from kvp2p.server.offline.restore_backup import restore_backup

    restore_backup(Path(backup), node.directory, leads_alone=leads_alone)


def _set_clock(node: Node, offset_ms: int) -> None:
    from kvp2p.core.data.operations import Ending
    from kvp2p.runtime.ipc.messages import SetClock
    from scripts.programs.cluster.node_socket import send_request

    try:
        outcome = send_request(node, SetClock(1, offset_ms))
    except CannotError as error:
        raise CannotError(f"{error}; the clock of {node.name} is unchanged") from error
    if outcome.ending is not Ending.ACKED:
        raise CannotError(f"{node.name} refuses: {outcome.message} ({outcome.code})")


def _newest_cluster_version(_: Node) -> int:
    from kvp2p.version import CLUSTER_VERSIONS

    return CLUSTER_VERSIONS.newest


_ACTIONS: Final[dict[str, Callable[..., Any]]] = {
    "create_cluster": _create_cluster,
    "join": _join,
    "restore": _restore,
    "set_clock": _set_clock,
    "newest_cluster_version": _newest_cluster_version,
}


def perform(node: Node, action: str, **parameters: object) -> Any:
    """Perform an action with the code of a node, and return its result. Raises CannotError."""
    if node.checkout is None:
        try:
            return _ACTIONS[action](node, **parameters)
        except KvError as error:
            raise CannotError(str(error)) from error
    if not Path(node.checkout, *_MODULE.split(".")).with_suffix(".py").exists():
        raise CannotError(f"{node.checkout} is too old: it must be release 0.1.0 or later")
    done = subprocess.run(
        [python_of(node.checkout), "-P", "-m", _MODULE, action],
        input=json.dumps({"name": node.name, "data_dir": node.data_dir, **parameters}),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise CannotError(done.stderr.strip())
    return json.loads(done.stdout)


def main() -> None:
    parameters = json.load(sys.stdin)
    node = Node(parameters.pop("name"), parameters.pop("data_dir"), data_port=0, mesh_port=0)
    try:
        print(json.dumps(perform(node, sys.argv[1], **parameters)))
    except CannotError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
