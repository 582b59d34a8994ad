"""The workflow of GitHub Actions is valid, and calls the same scripts as a person does."""

import re
import subprocess

import pytest

from scripts.programs import ROOT
from scripts.programs.third_party.installing import ACTIONLINT, installed

WORKFLOW = ROOT / ".github/workflows/ci.yml"


@pytest.mark.long
def test_actionlint_finds_no_fault() -> None:
    program = installed(ACTIONLINT) / "environment/bin/actionlint"
    done = subprocess.run([program, WORKFLOW], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_workflow_calls_scripts_that_exist() -> None:
    scripts = re.findall(r"run: (\S+/\S+)", WORKFLOW.read_text())
    assert ".ci/run" in scripts
    assert [script for script in scripts if not (ROOT / script).is_file()] == []
