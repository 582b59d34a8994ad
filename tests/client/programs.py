"""Runs programs that use the clients, also those of the documents."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.documents.pages import ROOT, shell_environment
from tests.programs import output_of, run_program

CLIENTS = ROOT / "kvp2p/docs/guides/use/clients.md"
HERE = Path(__file__).parent
PACKAGE = ROOT / "kvp2p/client/js"


def printed_in_comments(program: str) -> list[str]:
    """Return the comments on the lines that print."""
    return re.findall(r"(?:print|console\.log)\(.*(?:  #| //) (.*)", program)


def first_line(*command: str) -> str:
    """Run a program that has no end, and return the first line that it prints."""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=shell_environment(), process_group=0
    ) as program:
        assert program.stdout is not None
        try:
            return program.stdout.readline().rstrip("\n")
        finally:
            os.killpg(program.pid, signal.SIGKILL)


def run(*command: str | Path, folder: Path = HERE, **variables: str) -> str:
    """Run a program, and return what it prints."""
    return output_of(command, cwd=folder, env=os.environ | variables, timeout=None)


def printed_by(program: str, space: str) -> str:
    done = run_program([sys.executable, "-c", program, space])
    return done.stdout + done.stderr
