"""`kvp2p worker build` and `kvp2p dev` with a project and the real wrangler."""

import json
import os
from pathlib import Path

import pytest

from kvp2p.testing.ports import choose_ports
from kvp2p.tools.failures import REFUSED, USAGE
from scripts.programs.third_party.installing import NPM, installed, with_node
from tests.system.conformance.running import wrangler_variables
from tests.system.delivery.rig import checkout, files_in, write_files
from tests.system.workers.rig import Machine, Site
from tests.waiting import wait_until

pytestmark = pytest.mark.long

CODE = b"""
import greeting from "./greeting.txt";
import bytes from "./bytes.bin";
export class Room {}
export default {
  async fetch(request, { NOTES, STAGE, LIMITS, API_KEY }) {
    await NOTES.put("visited", "yes");
    return Response.json([greeting, [...new Uint8Array(bytes)], STAGE, LIMITS, API_KEY]);
  },
};
"""
CONFIG = {
    "name": "notes",
    "main": "src/index.js",
    "compatibility_date": "2026-06-01",
    "kv_namespaces": [{"binding": "NOTES"}],
    "vars": {"STAGE": "test", "LIMITS": {"notes": 5}},
    "assets": {"directory": "public"},
}
FOREIGN = {
    "d1_databases": [{"binding": "DB", "database_name": "db"}],
    "r2_buckets": [{"binding": "FILES", "bucket_name": "files"}],
    "durable_objects": {"bindings": [{"name": "ROOMS", "class_name": "Room"}]},
    "migrations": [{"tag": "1", "new_sqlite_classes": ["Room"]}],
    "queues": {
        "producers": [{"binding": "JOBS", "queue": "jobs"}],
        "consumers": [{"queue": "mail"}],
    },
    "triggers": {"crons": ["0 * * * *"]},
}


@pytest.fixture
def project(site: Site, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, text in (with_node(os.environ) | wrangler_variables(site.folder)).items():
        monkeypatch.setenv(name, text)
    (site.folder / "node_modules").symlink_to(installed(NPM) / "node_modules")
    files = {
        "wrangler.jsonc": json.dumps(CONFIG).encode(),
        "src/index.js": CODE,
        "src/greeting.txt": "Grüße\r\n".encode(),
        "src/bytes.bin": b"\xff\r\n--\x00",
        "public/about.html": b"about",
        ".dev.vars": b"API_KEY=local-secret\n",
    }
    return write_files(site.folder / "notes", files)


def configure(project: Path, **fields: object) -> None:
    (project / "wrangler.jsonc").write_text(json.dumps(CONFIG | fields))


def test_dev_runs_a_project_and_keeps_it_running_through_a_bad_edit(
    site: Site, project: Path
) -> None:
    (port,) = choose_ports(1)
    machine = Machine(site.start("dev", project, "--port", port), port, site.folder)
    machine.command.wait_for("notes runs on")
    expected = ["Grüße\r\n", [255, 13, 10, 45, 45, 0], "test", {"notes": 5}, "local-secret"]
    assert json.loads(machine.get("/")[1]) == expected
    assert site.keys("notes") == {"visited": b"yes"}
    (project / "src/index.js").write_text("export default {")
    machine.command.wait_for("Not reloaded, because wrangler has failed")
    assert machine.get("/about") == (200, b"about")
    write_files(project, {"src/index.js": CODE, "src/greeting.txt": b"Hello"})
    wait_until(lambda: json.loads(machine.get("/")[1])[0] == "Hello")


def test_build_names_each_part_that_it_cannot_serve(site: Site, project: Path) -> None:
    configure(project, **FOREIGN)
    output = site.run("worker", "build", project, "--to", "release", status=REFUSED)
    for line in (
        "DB: a D1",
        "FILES: an R2",
        "ROOMS: Durable",
        "JOBS: a queue",
        "mail: a",
        "crons:",
    ):
        assert f"\n  {line}" in output
    assert not (site.folder / "release").exists()
    site.run("worker", "build", project, "--to", "release", *output.rpartition("add: ")[2].split())
    manifest = json.loads((site.folder / "release/worker.json").read_text())
    assert set(manifest["bindings"]) == {"NOTES", "STAGE", "LIMITS"}


def test_release_has_no_secret_and_no_ignored_file(site: Site, project: Path) -> None:
    configure(project, assets={"directory": "."})
    (project / "link").symlink_to(".dev.vars")
    build = ("worker", "build", project, "--to", project / "release")
    assert "may have secrets, but would become a public asset" in site.run(*build, status=REFUSED)
    (project / ".assetsignore").write_text(".dev.vars\nsrc/\n*.jsonc\n")
    assert "needs: --bind NOTES=NAMESPACE --secret API_KEY" in site.run(*build)
    files = files_in(project / "release")
    assert [name for name in files if name.startswith("assets/")] == ["assets/public/about.html"]
    assert not any(b"local-secret" in content for content in files.values())
    site.run(*build)
    assert files_in(project / "release") == files


def test_file_that_git_ignores_is_no_asset_of_a_project_that_is_its_own_folder_of_assets(
    site: Site, project: Path
) -> None:
    rules = b".dev.vars\nsrc/\n*.jsonc\nnode_modules\n"
    ignored = {"key.json": b"secret", "public/built.css": b"p {}"}
    write_files(checkout(project), {".gitignore": b"key.json\n*.css\n", **ignored})
    build = ("worker", "build", project, "--to", "release")
    configure(project, assets={"directory": "public"})
    site.run(*build)
    configure(project, assets={"directory": "."})
    write_files(project, {".assetsignore": rules})
    assert "public assets: key.json and public/built.css" in site.run(*build, status=REFUSED)
    write_files(project, {".assetsignore": rules + b".gitignore\nkey.json\n!*.css\n"})
    site.run(*build)
    assets = files_in(site.folder / "release/assets")
    assert assets.keys() == {"public/about.html", "public/built.css"}


def test_project_with_only_assets_is_served(site: Site, project: Path) -> None:
    assets = {"directory": "public", "not_found_handling": "single-page-application"}
    config = {"name": "page", "compatibility_date": "2026-06-01", "assets": assets}
    write_files(project, {"wrangler.jsonc": json.dumps(config).encode(), "public/index.html": b"i"})
    site.run("worker", "build", project, "--to", "release")
    site.run("import", site.app, "release", "--replace", "--yes")
    site.kv.wait(site.app)
    machine = site.serve(runs=None)
    machine.command.wait_for("The release runs.")
    assert machine.get("/any/page") == (200, b"i")


def test_build_replaces_no_directory_that_is_no_release(site: Site, project: Path) -> None:
    output = site.run("worker", "build", project, "--to", project / "src", status=USAGE)
    assert "neither empty nor a release" in output
