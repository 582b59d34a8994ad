"""`python -m kvp2p.server.supervisor DIRECTORY [--clock-offset-ms N]`: serve a node.

This starts faster than `kvp2p serve`, because it does not import the command line.
`scripts/cluster` uses it.
"""

from __future__ import annotations

import gc
import sys
from pathlib import Path


def main() -> int:
    """Serve the node in the given directory, and return the exit status."""
    try:
        directory, overrides = _parse(sys.argv[1:])
    except ValueError:
        sys.stderr.write(
            "usage: python -m kvp2p.server.supervisor DIRECTORY [--clock-offset-ms N]\n"
        )
        return 2
    gc.disable()  # makes the imports faster; `main.py` enables it before the first fork
    from kvp2p.core.errors import KvError
    from kvp2p.server.config import CONFIG_FILE, load_config
    from kvp2p.server.supervisor.main import serve

    try:
        return serve(load_config(directory / CONFIG_FILE, overrides))
    except KvError as error:
        sys.stderr.write(f"kvp2p: {error}\n")
        return 3


def _parse(arguments: list[str]) -> tuple[Path, dict[str, object]]:
    directory, *option = arguments
    if not option:
        return Path(directory), {}
    name, number = option
    if name != "--clock-offset-ms":
        raise ValueError(name)
    return Path(directory), {"clock_offset_ms": int(number)}


if __name__ == "__main__":
    sys.exit(main())
