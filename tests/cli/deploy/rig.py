"""What the tests of the files for deployment share."""

import fcntl
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from scripts.programs.third_party.installing import CLIENTS
from tests.programs import run_program


def replaced(text: str, changes: Mapping[str, str]) -> str:
    """Return a text with replacements. Each of them must occur."""
    for old, new in changes.items():
        assert old in text, f"the file no longer has {old}"
        text = text.replace(old, new)
    return text


def prometheus_program(name: str) -> str:
    """Return the path of `prometheus` or `promtool`.

    If it is not on PATH, unpack Debian's package into `.clients`. Installing the package would need
    root, and would start a server.
    """
    if found := shutil.which(name):
        return found
    program = CLIENTS / "prometheus/usr/bin" / name
    CLIENTS.mkdir(exist_ok=True)
    with (CLIENTS / "prometheus.lock").open("w") as lock, tempfile.TemporaryDirectory() as folder:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # Since Debian 13, promtool has its own package.
        for package in dict.fromkeys(("prometheus", name)):
            if not program.exists():
                _unpack(package, Path(folder))
    return str(program)


def _unpack(package: str, folder: Path) -> None:
    """Download a package with its own lists of packages: those of the machine may be missing."""
    script = f"""
        mkdir -p lists/partial cache
        options="-qq -o Dir::State::Lists=$PWD/lists -o Dir::Cache=$PWD/cache"
        apt-get $options update && apt-get $options download {package} &&
            dpkg-deb --extract {package}_*.deb unpacked &&
            mkdir -p "$0" && mv unpacked/usr/bin/prom* "$0"
    """
    done = run_program(
        ["sh", "-c", script, CLIENTS / "prometheus/usr/bin"], cwd=folder, timeout=None
    )
    assert done.returncode == 0, f"put prometheus and promtool on PATH; apt failed: {done.stderr}"
