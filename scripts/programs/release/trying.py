"""Installs a release as a new user does, and runs "Getting started" as it is written.

Decides: which builds of CPython are tried. Each version comes from this machine if it has one, and
otherwise from conda-forge. The oldest and the newest always come from conda-forge too, whose builds
lack some names of the standard library.
Keeps true: nothing of the clone or of `.venv` is used. pip takes the newest libraries that fit.
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from scripts.programs.failures import CannotError
from scripts.programs.release.building import Build
from scripts.programs.release.programs import run
from scripts.programs.release.versions import npm_version

PYTHON_VERSIONS: Final = ("3.14", "3.15")
_TUTORIAL: Final = "kvp2p/docs/tutorials/getting-started.md"
_PORTS: Final = (8787, 8789)  # the tutorial uses the defaults
_START_SECONDS_MAX: Final = 120
_IMPORT_ALL: Final = """
import importlib, pathlib, sys, kvp2p
folder = pathlib.Path(kvp2p.__file__).parent
assert folder.is_relative_to(sys.prefix), folder
for file in set(folder.rglob("*.py")) - {folder / "testing/pytest_plugin.py"}:  # pytest loads it
    importlib.import_module(".".join(file.relative_to(folder.parent).with_suffix("").parts))
print(kvp2p.__version__, kvp2p.Replica("n1").get("settings", "theme"))
"""
_JAVASCRIPT: Final = """
import { Client } from "kvp2p";
const kv = new Client({ url: "http://127.0.0.1:8787", token: process.env.KVP2P_TOKEN });
await kv.put("settings", "language", "de");
const read = async (key) => (await kv.get("settings", key)).text();
console.log(await read("theme"), await read("language"));
"""


def find_pythons(work: Path) -> Iterator[Path]:
    """Yield the interpreters to try. Those of conda-forge are installed into `work`."""
    for version in PYTHON_VERSIONS:
        local = _local_python(version)
        if local is not None:
            yield local
        prefix = work / f"conda-forge-{version}"
        create = ("create", "--quiet", "--yes", "--override-channels", "-c", "conda-forge")
        run("micromamba", *create, "--prefix", prefix, f"python={version}", cwd=work)
        yield prefix / "bin/python3"


def _local_python(version: str) -> Path | None:
    candidates = [Path(folder, f"python{version}") for folder in os.get_exec_path()]
    with suppress(CannotError):
        pyenv = Path(run("pyenv", "root", cwd=Path.cwd()).strip())
        candidates += pyenv.glob(f"versions/{version}.*/bin/python3")
    for candidate in candidates:
        with suppress(CannotError):  # a shim of pyenv fails unless its version is active
            program = "import ensurepip, ssl, sys; print(sys._base_executable)"
            return Path(run(candidate, "-c", program, cwd=Path.cwd()).strip())
    return None


def try_release(build: Build, python: Path, folder: Path) -> None:
    """Follow the tutorial in an empty folder: with the sdist, and again with the wheel.

    Raises CannotError if a command fails, or prints something else than the tutorial says.
    """
    run("tar", "-xf", build.output / f"kvp2p-{build.version}.tar.gz", cwd=folder)
    source = folder / f"kvp2p-{build.version}"
    text = (source / _TUTORIAL).read_text(encoding="utf-8")
    install, *steps = re.findall(r"```\w+\n(.*?)```", text, re.DOTALL)
    (folder / "bin").mkdir()
    (folder / "bin/python3").symlink_to(python)
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("KVP2P_", "PYTHON", "VIRTUAL_ENV"))
    }
    environment["PATH"] = f"{folder}/bin:{environment['PATH']}"
    environment["PATH"] = _shell(f'{install}echo "$PATH"', source, environment).splitlines()[-1]
    installed = shutil.which("kvp2p", path=environment["PATH"])
    if installed is None or not Path(installed).is_relative_to(source):
        raise CannotError(f"after the first step of {_TUTORIAL}, `kvp2p` is {installed}")
    _follow(steps, build, folder / "sdist", environment)
    (wheel,) = build.output.glob("*.whl")
    reinstall = ("pip", "install", "--force-reinstall", "--no-deps", wheel)
    run(*reinstall, cwd=folder, environment=environment)
    _follow(steps, build, folder / "wheel", environment)


def _follow(steps: list[str], build: Build, folder: Path, environment: dict[str, str]) -> None:
    """Run the steps after the installation. Then use `Replica` and the npm package."""
    start, commands, program = steps
    init, serve = start.splitlines()
    folder.mkdir()
    token = re.findall(r"kv_[\w-]+", _shell(init, folder, environment))[0]
    with_token = environment | {"KVP2P_TOKEN": token}

    def expect(ending: str, *command: str | Path) -> None:
        printed = run(*command, cwd=folder, environment=with_token)
        if not printed.endswith(ending):
            raise CannotError(f"{command} has printed {printed!r}; expected {ending!r} at the end")

    with _serving(serve, folder, environment):
        printed = _shell(commands.replace("kv_...", token), folder, environment)
        if not printed.endswith("darkdark"):
            raise CannotError(f"the commands of {_TUTORIAL} have printed {printed!r}")
        expect("b'dark'\n", "python", "-c", program)
        expect("</html>\n", "curl", "--fail", "http://127.0.0.1:8787/console/")
        expect(f"{build.version} b'dark'\n", "python", "-W", "error", "-c", _IMPORT_ALL)
        package = build.output / f"kvp2p-{npm_version(build.version)}.tgz"
        (folder / "package.json").write_text("{}")
        run("npm", "install", "--offline", "--no-audit", package, cwd=folder)
        expect("dark de\n", "node", "--input-type=module", "--eval", _JAVASCRIPT)


def _shell(commands: str, folder: Path, environment: dict[str, str]) -> str:
    return run("bash", "-euo", "pipefail", "-c", commands, cwd=folder, environment=environment)


@contextmanager
def _serving(command: str, folder: Path, environment: dict[str, str]) -> Iterator[None]:
    """Run a node until Ctrl-C. Raises CannotError unless it starts and ends without a complaint."""
    for port in _PORTS:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                raise CannotError(f"the tutorial needs port {port}; stop the program that has it")
    log = folder / "node.log"
    with log.open("wb") as stream:
        node = subprocess.Popen(
            ["bash", "-c", f"exec {command}"],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=stream,
        )
    with node:
        try:
            deadline = time.monotonic() + _START_SECONDS_MAX
            while "all_children_ready" not in log.read_text():
                if node.poll() is not None or time.monotonic() > deadline:
                    raise CannotError(f"the node has not started:\n{log.read_text()}")
                time.sleep(0.1)
            yield
        finally:
            node.send_signal(signal.SIGINT)
    if node.returncode or re.search(r"Traceback|Warning:|child_died", log.read_text()):
        raise CannotError(f"the node has ended with {node.returncode}:\n{log.read_text()}")
