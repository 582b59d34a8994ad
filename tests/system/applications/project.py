"""Takes a project of this folder the way of a user: build, import, serve."""

import os
import shutil
from pathlib import Path
from typing import NamedTuple

from kvp2p.testing.ports import choose_ports
from scripts.programs.third_party.installing import (
    APPLICATIONS,
    installed,
    with_node,
    workerd_program,
)
from tests.programs import KVP2P, output_of
from tests.system.conformance.running import wrangler_variables
from tests.system.delivery.rig import Fleet, Running

_BUILD_S_MAX = 900  # Next.js needs half a minute on an idle machine
_ALIASES = {"hono": "hono-5"}  # a project gets the newest Hono, but OpenAuth needs version 4
_OFFLINE = {
    "ASTRO_TELEMETRY_DISABLED": "1",
    "NEXT_TELEMETRY_DISABLED": "1",
    "CLOUDFLARE_CF_FETCH_ENABLED": "false",
    "npm_config_offline": "true",
}


class Served(NamedTuple):
    """A running application."""

    url: str
    command: Running


class Project:
    """A copy of a project, with the packages of a client.

    `release` and `data` are its namespaces. `binding` is the name by which it uses `data`.
    """

    def __init__(self, fleet: Fleet, name: str, binding: str, client: str = APPLICATIONS) -> None:
        self.folder = shutil.copytree(Path(__file__).with_name(name), fleet.folder / name)
        self.release, self.data = fleet.namespace(), fleet.namespace()
        self._fleet = fleet
        self._binding = binding
        self._packages = installed(client) / "node_modules"
        (modules := self.folder / "node_modules").mkdir()
        for package in self._packages.iterdir():
            target = _ALIASES.get(package.name, package.name)
            (modules / package.name).symlink_to(self._packages / target)
        self._variables = with_node(os.environ) | wrangler_variables(fleet.folder) | _OFFLINE

    def own_packages(self) -> None:
        """Replace the links to the packages by copies. A framework needs them in its project."""
        shutil.rmtree(modules := self.folder / "node_modules")
        is_one_disk = self.folder.stat().st_dev == self._packages.stat().st_dev
        output_of(["cp", "-al" if is_one_disk else "-a", self._packages, modules])

    def run(self, *command: str | Path, **variables: str) -> str:
        """Run a command in the project, with Node."""
        env = self._variables | variables
        return output_of(command, cwd=self.folder, env=env, timeout=_BUILD_S_MAX)

    def deploy(self, *options: str) -> None:
        """Build a release with these options, and import it with a token that can do only that."""
        built = self._fleet.folder / "release"
        self.run(*KVP2P, "worker", "build", ".", "--to", built, *options)
        token = self._fleet.token("--write", self.release)
        self._fleet.run("import", self.release, built, "--replace", "--yes", "--token", token)

    def serve(self, *options: str, **secrets: str) -> Served:
        """Serve the release as a machine without Node does, and with the smallest rights."""
        (port,) = choose_ports(1)
        (programs := self._fleet.folder / f"programs-{port}").mkdir()
        (programs / "workerd").symlink_to(workerd_program(self._packages))
        token = self._fleet.token("--read", self.release, "--write", self.data)
        variables = {"PATH": programs, "KVP2P_TOKEN": token, **secrets}
        command = self._fleet.start(
            *("worker", "serve", self.release, "--bind", f"{self._binding}={self.data}"),
            *("--listen", f"127.0.0.1:{port}", "--state-dir", f"state-{port}", *options),
            program=["env", *(f"{name}={value}" for name, value in variables.items()), *KVP2P],
        )
        command.wait_for("The release runs.")
        return Served(f"http://127.0.0.1:{port}", command)

    def dev(self) -> Served:
        """Run the project with `kvp2p dev`."""
        (port,) = choose_ports(1)
        variables = (f"{name}={self._variables[name]}" for name in ("PATH", "HOME"))
        program = ["env", *variables, *KVP2P]
        command = self._fleet.start("dev", self.folder, "--port", port, program=program)
        command.wait_for("Stop it with Ctrl-C.")
        return Served(f"http://127.0.0.1:{port}", command)

    def stored(self) -> dict[str, bytes]:
        """Return what the application has in kvp2p."""
        return {key: value or b"" for key, value in self._fleet.keys(self.data).items()}
