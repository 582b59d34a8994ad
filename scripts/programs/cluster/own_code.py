"""The actions on a node that need the code of the node's own commit, such as `init`.

Decides: for a node of another checkout, that checkout's copy of this module performs the action, as
a program. So it may use any internal name of its commit.
Keeps true: later commits call this program. So an action never loses or renames a parameter or a
field of its result.
In and out: the name of an action as the argument, and its parameters as JSON on stdin; its result
as JSON on stdout, or the exit status 1 and the reason on stderr.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from kvp2p.core.errors import KvError
from kvp2p.server.offline.restore_backup import restore_backup
from kvp2p.testing.control import create_directory
from kvp2p.testing.node_requests import set_clock
from kvp2p.version import CLUSTER_VERSIONS
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import python_of

_MODULE: Final = "scripts.programs.cluster.own_code"


def _create(
    directory: Path, settings: Mapping[str, object], join_token: str | None = None
) -> dict[str, str]:
    created = create_directory(directory, join_token, settings)
    return dict(zip(("cluster_id", "account_id", "admin_token"), created, strict=True))


def _restore(directory: Path, backup: str, *, leads_alone: bool) -> None:
    restore_backup(Path(backup), directory, leads_alone=leads_alone)


_ACTIONS: Final[dict[str, Callable[..., Any]]] = {
    "create_cluster": _create,
    "join": _create,
    "restore": _restore,
    "set_clock": set_clock,
    "newest_cluster_version": lambda _: CLUSTER_VERSIONS.newest,
}


def perform(checkout: Path | None, directory: Path, action: str, **parameters: object) -> Any:
    """Perform an action on a data directory, and return its result. Raises CannotError."""
    if checkout is None:
        try:
            return _ACTIONS[action](directory, **parameters)
        except KvError as error:
            raise CannotError(str(error)) from error
    if not Path(checkout, *_MODULE.split(".")).with_suffix(".py").exists():
        raise CannotError(f"{checkout} is too old: it must be release 0.1.0 or later")
    done = subprocess.run(
        [python_of(checkout), "-P", "-m", _MODULE, action],
        input=json.dumps({"name": directory.name, "data_dir": str(directory), **parameters}),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise CannotError(done.stderr.strip())
    return json.loads(done.stdout)


def main() -> None:
    parameters = json.load(sys.stdin)
    directory = Path(parameters.pop("data_dir")).with_name(parameters.pop("name"))
    try:
        print(json.dumps(perform(None, directory, sys.argv[1], **parameters)))
    except CannotError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
