"""schemathesis sends valid and invalid requests to a real member, and checks the responses.

For a wider search, set SCHEMATHESIS_OPTIONS, for example to
`--seed 7 --max-examples 100 --phases fuzzing,stateful`.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import httpx
import pytest

from kvp2p.http.api.openapi import openapi_json
from kvp2p.schema.routes.table import described_routes
from scripts.programs.third_party.installing import SCHEMATHESIS, installed
from tests.system.edges.rig import edge_cluster
from tests.system.openapi.real_things import NEVER_SERVED, real_things

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
# Below /nodes, this member answers with the same handlers. So one such route is enough.
# A member has no outbox. The generated clients call those routes at an edge.
LEFT_OUT = "/nodes/.*/(members|traffic|leader)|/outbox"
OPTIONS = f"--seed 34 --max-examples 3 --phases coverage,fuzzing --exclude-path-regex {LEFT_OUT}"


def test_schemathesis_has_no_finding(tmp_path: Path) -> None:
    program = installed(SCHEMATHESIS) / "bin/st"
    options = os.environ.get("SCHEMATHESIS_OPTIONS")
    with edge_cluster({"http.min_version_wait_ms": 1}) as cluster:
        member = cluster.member
        edge = cluster.join_edge("till")
        assert httpx.get(f"{edge.url}/openapi.json", trust_env=False).content == openapi_json()
        assert edge.stop() == 0
        (tmp_path / "real.json").write_text(json.dumps(real_things(cluster)))
        done = subprocess.run(
            [
                *(program, "--config-file", HERE / "schemathesis.toml", "run"),
                *(f"{member.url}/openapi.json", "-H", f"Authorization: Bearer {member.token}"),
                *(options or OPTIONS).split(),
            ],
            cwd=tmp_path,
            env={"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py"), "PYTHONHASHSEED": "0"},
            check=False,
        )
        assert done.returncode == 0, "the output has the findings"
        assert "Traceback" not in member.log.read_text()
    lines = [route.line for route in described_routes()]
    wanted = {line for line in lines if not re.search(f"{LEFT_OUT}|{NEVER_SERVED}", line)}
    missing = wanted - set((tmp_path / "served.txt").read_text().splitlines())
    assert options or not missing, f"no success was checked for {missing}"
