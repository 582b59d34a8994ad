"""What works without an extra, and the bounds of the requirements. See also test_wheel.py."""

import re
import subprocess
import sys
import tomllib

import pytest

from kvp2p.cli.main import _Command
from kvp2p.extras import MODULES, MissingExtra, require_extra
from tests.cli.command_tree import all_commands
from tests.project_files import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
BASE = PYPROJECT["project"]["dependencies"]
EXTRAS = PYPROJECT["project"]["optional-dependencies"]

# Hides the extras, and what Windows or macOS lacks. Then imports what the base has.
WITHOUT_LINUX = f"""
import asyncio, importlib, os, pathlib, select, shutil, signal, subprocess, sys
for name in (*{MODULES["server"]}, "fcntl", "grp", "pwd", "resource", "termios"):
    sys.modules[name] = None
for module, names in (
    (os, "fork register_at_fork memfd_create getuid geteuid pread pwrite O_DIRECTORY O_CLOEXEC"),
    (select, "poll epoll"),
    (signal, "SIGHUP SIGBUS SIGKILL SIGPIPE SIGALRM SIGUSR1 SIGCHLD"),
):
    for name in names.split():
        vars(module).pop(name, None)
import kvp2p
package = pathlib.Path(kvp2p.__file__).parent
base = ("schema", "client", "tools", "cli")
for file in [file for name in base for file in package.glob(name + "/**/*.py")]:
    if file.name != "prepare_pod.py":  # it runs in the container of a node
        importlib.import_module(".".join(file.relative_to(package.parent).with_suffix("").parts))
from kvp2p.cli.main import main
main()
"""


def module_of(requirement: str) -> str:
    name = re.split("[][<>=]", requirement)[0].replace("-", "_")
    return "jwt" if name == "pyjwt" else name


@pytest.mark.parametrize("extra", MODULES)
def test_modules_of_an_extra_are_those_that_it_adds(extra: str) -> None:
    added = set(map(module_of, EXTRAS[extra])) - set(map(module_of, BASE))
    assert {str(name): set(modules) for name, modules in MODULES.items()}[extra] == added


def test_old_application_has_each_lower_bound() -> None:
    bounds = {requirement.replace(">=", "==") for requirement in BASE + EXTRAS["replica"]}
    assert bounds - set(PYPROJECT["dependency-groups"]["old-application"]) == {"lmdb==3.0.0,<4"}


def test_documents_name_exactly_the_commands_that_need_the_server() -> None:
    page = (ROOT / "kvp2p/docs/guides/use/installation.md").read_text()
    sentence = page.partition("These commands need `server`:")[2].partition(", and `export`")[0]
    assert set(re.findall("`(.+?)`", sentence)) == {
        "local" if words[0] == "local" else " ".join(words)
        for words, command in all_commands()
        if isinstance(command, _Command) and command._listed.needs_server
    }


def test_other_system_is_told_that_a_node_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    require_extra("server", "`kvp2p serve`")
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(MissingExtra, match=r"`kvp2p serve` .* needs Linux"):
        require_extra("server", "`kvp2p serve`")


@pytest.mark.long
def test_base_imports_no_extra_and_nothing_that_only_linux_has() -> None:
    command = [sys.executable, "-c", WITHOUT_LINUX, "--version"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout[:6], done.stderr) == ("kvp2p ", "")


def test_python_without_zstd_is_refused_before_a_node_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "_zstd", None)
    require_extra("replica", "kvp2p.Replica")
    with pytest.raises(MissingExtra, match=r"compression\.zstd"):
        require_extra("server", "`kvp2p serve`")
