"""Saves what the commands of a release leave behind, apart from the stores of its nodes.

It uses only the command line. So it also runs an earlier release, and can add a file that was not
saved when that release was made. A release that lacks a command gets no file for it.
"""

import json
import os
import re
from pathlib import Path
from typing import Final

from scripts.programs.cluster.node import Node, run_kvp2p, set_checkout
from scripts.programs.cluster.own_code import perform
from scripts.programs.third_party.installing import NPM, installed, node_folder
from tests.releases import saved_files
from tests.releases.saved_files import (
    EDGES,
    HOST,
    NEW_FILES,
    OLD_FILES,
    OUTBOX,
    RUN_OPTIONS,
    STAGES,
    TOOLS,
    VARIABLES,
)
from tests.system.cluster.rig import free_ports, kvp2p_at
from tests.system.edges.rig import empty_cluster
from tests.waiting import wait_until

_WORKER: Final = {
    "wrangler.json": json.dumps(
        {
            "name": "shop",
            "main": "main.js",
            "compatibility_date": "2026-06-01",
            "compatibility_flags": ["global_fetch_strictly_public"],
            "vars": {"CITY": "Berlin", "PRICES": {"tea": 420}},
            "kv_namespaces": [{"binding": "MENU", "id": "0" * 32}],
            "assets": {"directory": "public", "binding": "ASSETS", "html_handling": "none"},
        }
    ),
    "main.js": 'import text from "./hello.txt";\nexport default {fetch: () => new Response(text)};',
    "hello.txt": "hello",
    "public/index.html": "<p>",
}


def files_of_tools(release: str, checkout: Path | None, folder: Path) -> dict[str, bytes]:
    """Run the code of a release in an empty folder. Return the contents of files by their names.

    The stores of the release must be saved already.
    """

    def command(*arguments: object, **variables: str) -> str:
        done = run_kvp2p(checkout, arguments, variables)
        assert done.returncode == 0, done.stderr
        return done.stdout

    commands = set(re.findall(r"^  (\w+) ", command("--help"), re.MULTILINE))
    files = {}
    if "outbox" in commands:
        saved_files.unpack(release, folder / "stores")
        files[OUTBOX] = command("outbox", "export", "--dir", folder / "stores" / EDGES[0]).encode()
    if "rollout" not in commands:
        return files
    (saved := folder / "saved").mkdir()
    settings = {"host": HOST, **free_ports(), "gateways": 1}
    token = perform(checkout, folder / "member", "create_cluster", settings=settings)["admin_token"]
    (saved / "admin_token").write_text(token)
    set_checkout(folder / "member", checkout)
    with empty_cluster(folder, token) as cluster:
        node = cluster.adopt("member")
        node.start()
        if "--state-file" in command("run", "--help"):
            _fill(node, "settings", {f"env/{name}": text for name, text in VARIABLES.items()})
            state = ("--state-file", saved / "run.json")
            kvp2p_at(node, "run", *RUN_OPTIONS, *state, "--", "true")
        _interrupt_rollout(node, _written(folder / "files", NEW_FILES))
    command("backup", folder / "member", saved / "rollout.backup")
    if "worker" in commands:
        programs = (installed(NPM) / "node_modules/.bin", node_folder(), os.environ["PATH"])
        project = _written(folder / "project", _WORKER)
        path = os.pathsep.join(map(str, programs))
        command("worker", "build", project, "--to", saved / "worker", PATH=path)
    paths = (path for path in saved.rglob("*") if path.is_file())
    return files | {TOOLS: saved_files.packed(saved, paths, private=folder)}


def _interrupt_rollout(node: Node, files: Path) -> None:
    """Kill a rollout while it bakes its first stage. Its records and old values stay behind."""
    for stage in STAGES:
        _fill(node, stage, OLD_FILES)
    stages = [f"--stage={stage}" for stage in STAGES]
    with node.running("rollout", files, *stages, "--check", "true", "--bake", "1h"):
        wait_until(lambda: b'"baking"' in node.ask("GET", f"/v1/{STAGES[0]}/.kvp2p/rollout").body)


def _fill(node: Node, namespace: str, values: dict[str, str]) -> None:
    with node.client() as client:
        client.create_namespace(namespace)
        for key, value in values.items():
            client.put(namespace, key, value)


def _written(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder
