"""The pages of the manual, and how tests run their commands."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from textwrap import dedent
from typing import Any, Final

import httpx

from tests.programs import output_of, running_program
from tests.project_files import project_files

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "kvp2p/docs"
TOUR: Final = DOCS / "tutorials/tour.md"
DOCUMENTS: Final = [ROOT / path for path in project_files() if path.endswith(".md")]


def code_blocks(document: Path, heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks in a language under a heading."""
    _, found, section = document.read_text(encoding="utf-8").partition(f"\n## {heading}\n")
    assert found, f"{document.name} has no heading {heading!r}"
    blocks = section.partition("\n## ")[0].split(f"```{language}\n")[1:]
    return [dedent(block.partition("```")[0]) for block in blocks]  # a step of a list is indented


def run_shell(
    commands: str, folder: Path, environment: dict[str, str], seconds_max: float = 180
) -> str:
    """Run commands in one shell that stops at the first failure; return what they print."""
    shell = ("bash", "-euo", "pipefail", "-c", commands)
    return output_of(shell, cwd=folder, env=environment, timeout=seconds_max)


def shell_environment(**more: str) -> dict[str, str]:
    """Return the environment of a reader who has the command `kvp2p`."""
    programs = str(Path(sys.executable).parent)
    return {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", **more}


def serving(command: str, folder: Path, url: str) -> AbstractContextManager[subprocess.Popen[Any]]:
    """Run `kvp2p serve` until the node is ready, and stop it at the end."""
    return running_program(
        shlex.split(command),
        is_ready=partial(is_ready, url),
        ending=signal.SIGTERM,
        cwd=folder,
        env=shell_environment(),
    )


def is_ready(url: str) -> bool:
    """Return whether a node is ready for reads, and its api process serves.

    That process makes the member's status, and may answer seconds later than the others. It also
    serves the console, which needs no token.
    """
    try:
        return all(httpx.get(url + path).is_success for path in ("/readyz", "/console/"))
    except httpx.TransportError:
        return False


@contextmanager
def running(commands: str, environment: dict[str, str]) -> Iterator[Callable[[str], None]]:
    """Run commands that do not end. Yield a function that waits until they print a text."""
    with running_program(
        ["timeout", "60", "bash", "-c", commands],
        ending=signal.SIGTERM,  # `timeout` passes the signal on to all its processes
        env=environment | {"PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def wait_for(text: str) -> None:
            assert any(text in line for line in process.stdout or ()), f"{text!r} is not printed"

        yield wait_for
