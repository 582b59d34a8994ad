"""`scripts/test` takes either a tier, or options for pytest."""

import subprocess

import pytest

from scripts.programs import ROOT


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--ci -x", "-x --all", "-x --ci -k nothing"])
def test_tier_with_other_options_is_refused(options: str) -> None:
    command = [str(ROOT / "scripts/test"), *options.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, "take no other options" in done.stderr) == (2, True)
