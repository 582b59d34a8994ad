"""`python -m kvp2p.server.supervisor DIRECTORY [--clock-offset-ms N]`: serve a node.

This starts faster than `kvp2p serve`, because it does not import the command line.
`kvp2p.testing` uses it, and so does `kvp2p serve` for an edge, with `--settings JSON`.
"""

import gc
import json
import os
import sys
from pathlib import Path
from typing import NoReturn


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
    from kvp2p.core.errors import ConfigError, KvError
    from kvp2p.runtime.config import CONFIG_FILE, load_config
    from kvp2p.server.supervisor.main import serve

    try:
        return serve(load_config(directory / CONFIG_FILE, overrides))
    except KvError as error:
        sys.stderr.write(f"kvp2p: {error}\n")
        return 2 if isinstance(error, ConfigError) and "--settings" in sys.argv else 3


def _parse(arguments: list[str]) -> tuple[Path, dict[str, object]]:
    directory, *option = arguments
    if not option:
        return Path(directory), {}
    name, value = option
    if name == "--settings":
        return Path(directory), dict(json.loads(value))
    if name != "--clock-offset-ms":
        raise ValueError(name)
    return Path(directory), {"clock_offset_ms": int(value)}


def replace_process(directory: Path, overrides: dict[str, object]) -> NoReturn:
    """Execute this module in place of the command line, whose libraries take 9 MB (measured)."""
    given = {name: value for name, value in overrides.items() if value is not None}
    # Search the working directory for modules only if this process does.
    flags = ["-X", "utf8"] if {"", str(Path.cwd())} & set(sys.path) else ["-X", "utf8", "-P"]
    arguments = ["-m", "kvp2p.server.supervisor", str(directory), "--settings", json.dumps(given)]
    os.execv(sys.executable, [sys.executable, *flags, *arguments])  # noqa: S606  no shell is needed


if __name__ == "__main__":
    sys.exit(main())
