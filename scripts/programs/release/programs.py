"""Runs the programs that build and try a release, and the generator of its documentation."""

import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from scripts.programs.failures import CannotError

SECONDS_MAX: Final = 900  # for the downloads of an installation; guess


def run(
    *command: str | Path, cwd: Path, environment: Mapping[str, str] | None = None, umask: int = -1
) -> str:
    """Return what a program prints. Raises CannotError with its output if it fails."""
    shown = shlex.join(map(str, command))
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env=environment,
            umask=umask,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CannotError(f"cannot run {shown}: {error}") from error
    if done.returncode:
        raise CannotError(f"{shown} has failed:\n{done.stdout}{done.stderr}")
    return done.stdout
