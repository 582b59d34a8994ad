"""wrangler prints what kvp2p/docs/reference/compatibility.md says."""

import json
import os
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from string import Template

import pytest

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import NPM, installed, with_node
from tests.programs import run_program
from tests.system.conformance.case import Case
from tests.system.conformance.conftest import NAMESPACES, check_objects
from tests.system.conformance.running import wrangler_variables
from tests.system.conformance.wrangler_cases import FILES, LONG, WRANGLER_GROUPS

pytestmark = pytest.mark.long

CASES = [case for group in WRANGLER_GROUPS.values() for case in group]
Run = Callable[[str, str], subprocess.CompletedProcess[str]]


@pytest.fixture
def wrangler(conformance_cluster: Cluster, tmp_path: Path) -> Run:
    """Return a function that runs a wrangler command against the API of a node."""
    program = installed(NPM) / "node_modules" / "wrangler" / "bin" / "wrangler.js"
    for name, content in FILES.items():
        (tmp_path / name).write_text(json.dumps(content))
    environment = os.environ | conformance_cluster.environment | wrangler_variables(tmp_path)

    def run(node: str, command: str) -> subprocess.CompletedProcess[str]:
        url = f"{conformance_cluster.node(node).url}/client/v4"
        variables = with_node({**environment, "CLOUDFLARE_API_BASE_URL": url})
        return run_program(["node", program, *shlex.split(command)], cwd=tmp_path, env=variables)

    return run


@pytest.mark.parametrize(
    "case",
    # Each command starts Node, which takes two seconds. So only `--all` runs more than one case.
    [
        pytest.param(
            case, id=case.name, marks=[] if case.name == "wrangler-key" else pytest.mark.exhaustive
        )
        for case in CASES
    ],
)
def test_wrangler_prints_the_result_of_the_table(
    conformance_cluster: Cluster, wrangler: Run, case: Case
) -> None:
    words = {
        "long": LONG,
        "namespace": NAMESPACES["wrangler"].hex(),
        "other": NAMESPACES["wrangler-2"].hex(),
        "account": conformance_cluster.state.account_id,
    }
    *before, last = Template(case.does).substitute(words).strip().splitlines()
    for command in before:
        done = wrangler("n2", command)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    # There is no need to wait: the writes reach the other node while wrangler starts.
    done = wrangler("n3", last)
    told = done.stdout + done.stderr
    if case.throws:
        assert done.returncode != 0
        assert case.throws in told
    elif isinstance(case.gives, str):
        assert done.returncode == 0, told
        assert Template(case.gives).substitute(words) in told
    else:
        assert done.returncode == 0, told
        # wrangler may print another line after the JSON.
        assert json.JSONDecoder().raw_decode(done.stdout)[0] == case.gives
    check_objects(conformance_cluster, "wrangler", case)
