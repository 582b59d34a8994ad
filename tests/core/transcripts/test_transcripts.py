"""The machines still do what the transcripts say."""

import re
from pathlib import Path

import pytest

from tests.core.transcripts.runner import TRANSCRIPTS, replay

FOLDER = Path(__file__).parent


@pytest.mark.long
@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_machines_give_the_output_of_the_transcript(path: Path) -> None:
    assert replay(path) == path.read_text(), (
        "if the change is intended, run `python -m tests.core.transcripts.runner` and read the diff"
    )


def test_replay_replaces_wrong_output_and_keeps_the_comments(tmp_path: Path) -> None:
    right = (FOLDER / "raft/commit.txt").read_text()
    wrong = tmp_path / "raft/commit.txt"
    wrong.parent.mkdir()
    wrong.write_text(right.replace("    sends", "    loses"))
    assert replay(wrong) == right != wrong.read_text()


def test_readme_links_each_transcript() -> None:
    links = re.findall(r"\((\S+\.txt)\)", (FOLDER / "README.md").read_text())
    assert sorted(FOLDER / link for link in links) == TRANSCRIPTS
