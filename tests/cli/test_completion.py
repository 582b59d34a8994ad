"""The completion of commands, options and files, in a real bash."""

import sys
from pathlib import Path

import pytest

from tests.documents.pages import run_shell, shell_environment

pytestmark = pytest.mark.long

# bash has `compopt` only while a person presses Tab. The script uses it to complete files.
PROGRAM = """
eval "$(kvp2p completion bash)"
compopt() { COMPREPLY=("$2"); }
function=$(complete -p kvp2p | sed 's/.*-F //; s/ .*//')
tab() {
    COMP_WORDS=(kvp2p "$@") COMP_CWORD=$# COMPREPLY=()
    $function kvp2p
    echo "${COMPREPLY[*]}"
}
tab na
tab namespace set-
tab get settings theme --lin
tab namespace set-flags settings ''
tab import settings ''
"""


def test_tab_completes_commands_options_choices_and_files(tmp_path: Path) -> None:
    environment = shell_environment(KVP2P_JOIN_TOKEN="")
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    assert run_shell(PROGRAM, tmp_path, environment).splitlines() == [
        "namespace",
        "set-storage set-flags",
        "--linearizable",
        "on off",
        "default",
    ]
