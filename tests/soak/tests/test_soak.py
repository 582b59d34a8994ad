"""The command `scripts/soak` runs for a few seconds on real processes."""

import json
from pathlib import Path

import pytest

from scripts.programs import ROOT
from tests.programs import run_program


@pytest.mark.exhaustive
def test_short_soak_samples_every_process_and_fails_without_a_verdict(short_tmp_path: Path) -> None:
    options = ["--minutes", "0.05", "--nodes", "3", "--edges", "2", "--rate", "30", "--seed", "1"]
    command = [ROOT / "scripts" / "soak", *options, "--json", "--dir", short_tmp_path]
    done = run_program(command, timeout=300)
    assert done.returncode == 1, done.stderr
    assert done.stdout, done.stderr
    document = json.loads(done.stdout)
    assert document["violations"] == [
        "nothing could be judged, because every series is too short; run 9 minutes or more"
    ]
    series = {(row["node"], row["what"]): row for row in document["series"]}
    for node in ("n1", "n2"):
        for name in ("supervisor", "node", "api", "gateway 1"):
            assert series[node, f"{name} memory"]["last"] > 1
            assert series[node, f"{name} descriptors"]["last"] > 3
            assert series[node, f"{name} threads"]["last"] >= 1
        assert series[node, "store file"]["last"] > 0
        assert series[node, "history"]["last"] < series[node, "store file"]["last"]
        assert series[node, "node tasks"]["last"] > 1
        assert series[node, "log positions"]["last"] > 0
    for role in ("archiver", "bucket"):
        assert series["n1", f"{role} memory"]["last"] > 1
    assert "publisher memory" in {what for _, what in series}, "at a member that an edge has chosen"
    assert series["e1", "node descriptors"]["last"] > 3
    for disk in (("e1", "store file"), ("n1", "other files"), ("cluster", "archive")):
        assert series[disk]["last"] > 0
    assert series["cluster", "bucket"]["last"] > 0
    assert {row["verdict"] for row in document["series"]} == {"too short"}
    assert document["counts"]["joins"] == 1
    assert document["counts"]["queued"] > 0
