"""Cloudflare's clients get the pinned Node, or without micromamba the machine's own."""

from pathlib import Path

import pytest

from scripts.programs.third_party import installing
from scripts.programs.third_party.installing import has_new_node, node_folder, with_node


def write_programs(folder: Path, version: str, *names: str) -> None:
    for name in names:
        (folder / name).write_text(f"#!/bin/sh\necho {version}\n")
        (folder / name).chmod(0o755)


@pytest.fixture(autouse=True)
def empty_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))


def test_pinned_node_comes_before_that_of_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_programs(tmp_path, "v20.20.2", "node", "npm", "micromamba")
    monkeypatch.setattr(installing, "installed", lambda client: Path("/clients", client))
    assert has_new_node()
    assert with_node({"PATH": "/bin", "A": "a"}) == {
        "PATH": "/clients/node/environment/bin:/bin",
        "A": "a",
    }


@pytest.mark.parametrize(("version", "is_new"), [("v8.17.0", False), ("v26.0.0", True)])
def test_node_of_the_machine_is_used_without_micromamba(
    tmp_path: Path, version: str, *, is_new: bool
) -> None:
    write_programs(tmp_path, version, "node", "npm")
    assert (has_new_node(), node_folder()) == (is_new, tmp_path)


def test_machine_without_node_and_micromamba_gets_advice() -> None:
    assert not has_new_node()
    with pytest.raises(RuntimeError, match="install micromamba"):
        node_folder()
