"""`kvp2p deploy`: prints the files of `kvp2p/cli/deploy`, for users who have no clone."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from kvp2p.cli.deploy import FILES, path_of
from kvp2p.cli.failures import usage
from kvp2p.cli.output import print_table, shown


def deploy(
    name: Annotated[
        str | None,
        typer.Argument(help="The file to print. [default: list all files]", show_default=False),
    ] = None,
) -> None:
    """Print a file for systemd, containers, Kubernetes, Prometheus or Grafana.

    The command installs and changes nothing. deployment.md says how to use the files.

    Examples:
      kvp2p deploy
      kvp2p deploy deployment.md | less
      kvp2p deploy alerts.yml > alerts.yml
    """
    if name is None:
        print_table(("NAME", "CONTENT"), FILES.items(), folds="CONTENT")
    elif name in FILES:
        sys.stdout.write(path_of(name).read_text(encoding="utf-8"))
    else:
        usage(f"unknown file '{shown(name[:80])}'; the files are {', '.join(FILES)}")
