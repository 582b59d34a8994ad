"""`kvp2p deploy` prints the files, and the commands in them exist."""

import json
import re
import shlex
from pathlib import Path

import pytest

from kvp2p.cli.deploy import FILES, FOLDER, path_of
from tests.cli.command_tree import parse
from tests.documents.pages import run_shell, shell_environment
from tests.programs import KVP2P, run_program


def test_list_has_every_file_of_the_folder() -> None:
    found = {path.name for path in FOLDER.iterdir() if path.is_file() and path.suffix != ".py"}
    pages = {name for name in FILES if name.endswith(".md")}
    assert found == FILES.keys() - pages
    guides = "".join(path_of(page).read_text() for page in pages)
    assert [name for name in found if f"/cli/deploy/{name})" not in guides] == []


@pytest.mark.long
def test_command_lists_and_prints_the_files(tmp_path: Path) -> None:
    environment = shell_environment()
    listing = run_shell("kvp2p deploy; kvp2p deploy alerts.yml > a", tmp_path, environment)
    assert [line.split("\t")[0] for line in listing.splitlines()] == ["NAME", *FILES]
    assert (tmp_path / "a").read_bytes() == (FOLDER / "alerts.yml").read_bytes()
    done = run_program([*KVP2P, "deploy", "../config.py"])
    assert (done.returncode, done.stdout) == (2, "")
    assert "unknown file '../config.py'; the files are kvp2p.service, " in done.stderr


@pytest.mark.long
def test_commands_in_the_unit_the_image_and_the_alerts_exist() -> None:
    unit, image, alerts = (
        (FOLDER / name).read_text() for name in ("kvp2p.service", "Containerfile", "alerts.yml")
    )
    (started,), (default,) = re.findall("ExecStart=(.*)", unit), re.findall("CMD (.*)", image)
    advised = re.findall("`kvp2p ([^`]+)`", alerts)
    assert len(advised) > 10
    for words in [shlex.split(started)[1:], json.loads(default), *map(str.split, advised)]:
        parse(words)  # raises an error for wrong arguments


def test_unit_for_sync_has_a_valid_command_and_the_sandbox_of_a_node() -> None:
    node, sync = ((FOLDER / f"{name}.service").read_text() for name in ("kvp2p", "kvp2p-sync"))
    (started,) = re.findall("ExecStart=(.+)", sync.replace("\\\n", "").partition("[Service]")[2])
    parse(shlex.split(started)[1:])
    assert "\nUser=kvp2p-sync\n" in sync
    assert sync.endswith(node[node.index("ProtectSystem=") :])
