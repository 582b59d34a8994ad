"""A user with a home of its own, who runs the commands of a guide."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.programs import run_program


class Shell:
    """Runs commands in `home`, with these variables and the `kvp2p` of this checkout."""

    def __init__(self, home: Path, variables: Mapping[str, str]) -> None:
        home.mkdir()
        self._home = home
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._variables = {"HOME": str(home), "PATH": path, **variables}

    def run(self, commands: str, *, is_refused: bool = False) -> str:
        """Return stdout and stderr. The commands must succeed, or with `is_refused` fail."""
        command = ["bash", "-ec", f"exec 2>&1\n{commands}"]
        done = run_program(command, cwd=self._home, env=self._variables)
        assert bool(done.returncode) == is_refused, f"{commands}\n{done.stdout}"
        return done.stdout
