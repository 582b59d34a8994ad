"""The Python examples of kvp2p/docs/guides/use/clients.md, and the commands of
kvp2p/docs/reference/command-line.md that use the client.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvp2p import Client
from tests.client.programs import CLIENTS, first_line, printed_in_comments
from tests.documents.pages import ROOT, code_blocks, run_shell, shell_environment

pytestmark = pytest.mark.long

COMMANDS = ROOT / "kvp2p/docs/reference/command-line.md"


def test_python_examples_print_what_their_comments_say(admin: Client) -> None:
    *programs, watch = code_blocks(CLIENTS, "Python", "python")
    for calls in (*programs, *code_blocks(CLIENTS, "Many keys", "python")):
        printed = subprocess.check_output([sys.executable, "-c", calls], text=True)
        assert printed.splitlines() == printed_in_comments(calls)
    assert [first_line(sys.executable, "-u", "-c", watch)] == printed_in_comments(watch)


def test_documented_commands_watch_and_restore_keys(
    admin: Client, space: str, tmp_path: Path
) -> None:
    admin.put(space, "flags/beta", "on")
    (changes,) = code_blocks(COMMANDS, "Changes")
    lines, line, _, each, printed, curl = changes.replace("settings", space).splitlines()
    found = json.loads(first_line("bash", "-c", lines))
    assert found | {"version": ""} == json.loads(line.removeprefix("# ")) | {"version": ""}
    assert f"# {first_line('bash', '-c', each)}" == printed
    assert '"value":"on"' in first_line("bash", "-c", curl.replace("  #", " | grep -m1 data: #"))
    (old,) = code_blocks(COMMANDS, "Old versions")
    table = run_shell(old.replace("settings", space), tmp_path, shell_environment())
    assert "\tkept\t" in table
    assert admin.get(space, "theme") == b"dark"
