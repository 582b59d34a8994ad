"""The present interface keeps the promises of the release before."""

import json
from pathlib import Path

import pytest

from tests.cli.command_tree import all_commands
from tests.interface.facts import Facts, breaks
from tests.interface.main import PARTS, RELEASES, save

# The breaks that were decided on, each with a comment that says why it is safe. For example, a
# limit of a message may rise with a new cluster version. Never edit the files of a release.
ACCEPTED = frozenset(
    {
        # The ninth is written only from cluster version 4 on, when 0.3 cannot open the store.
        "outbox message: fields was 8, and is now 9",
        # An edge of 0.3 always sends the epoch of its queued writes. Only one of 0.2 left it out.
        "edge message with tag 21 > item 3: no longer accepts ['none']",
        "edge message with tag 21 > item 3: default was None, and is now None",
        "edge message with tag 21 > item 3: is now required",
        # They stopped at a page with the exit code 0, so a script took a part for all.
        "kvp2p history > --limit: default was 100, and is now none",
        "kvp2p list > --limit: default was 1000, and is now none",
    }
)


def assert_kept(part: str, present: Facts) -> None:
    folders = sorted(RELEASES.glob("*/interface"))
    assert folders
    faults = [
        f"{folder.parent.name}: {fault}"
        for folder in folders
        for fault in breaks(json.loads((folder / f"{part}.json").read_text()), present)
        if fault not in ACCEPTED
    ]
    assert not faults, "\n".join(["These changes break users of a release:", *faults])


@pytest.mark.parametrize("part", [name for name in PARTS if name != "output"])
def test_declared_interface_breaks_no_release(part: str) -> None:
    assert_kept(part, PARTS[part]())


@pytest.mark.long
def test_output_of_a_real_cluster_breaks_no_release() -> None:
    present = PARTS["output"]()
    assert_kept("output", present)
    with_json = [
        f"kvp2p {' '.join(words)} --json"
        for words, command in all_commands()
        if words and any("--json" in parameter.opts for parameter in command.params)
    ]
    assert [name for name in with_json if name not in present] == [], "run it in real_output.py"


def test_saved_interface_is_never_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    facts, folder = Facts(old={}), tmp_path / "0.1.0/interface"
    monkeypatch.setattr("tests.interface.main.PARTS", {"part": lambda: facts})
    assert save(folder) == 0
    facts.add("new")
    assert save(folder) == 1
    assert "never changes" in capsys.readouterr().err
    assert json.loads((folder / "part.json").read_text()) == {"old": {}}
