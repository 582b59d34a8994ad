"""The last steps of the demo: a good change reaches two shops, and a bad one stops at the first."""

import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from kvp2p.tools.failures import UNDONE
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.demo.output import Summary, console, heading
from scripts.programs.demo.steps import StepFailed

STAGE_OF_SHOP = {"berlin": "config-canary", "paris": "config-rest"}
FILE = "till.json"
GOOD, BAD = '{"tax": 19}', '{"tax": 7,5}'


def show_rollout(cluster: Cluster, summary: Summary) -> None:
    """Run these steps on a running cluster."""
    heading("11  Two more shops keep their settings as files with `kvp2p sync`. Roll out a change")
    directory, kv = cluster.directory, cluster.client()
    kv.create_namespace("health")
    token = cluster.leader().new_token("read", "write", name="demo")
    member = cluster.leader().with_token(token)
    with ExitStack() as stack:
        check = f"{shlex.quote(sys.executable)} -m json.tool {{}}/{FILE}"
        for shop, stage in STAGE_OF_SHOP.items():
            kv.create_namespace(stage)
            kv.put(stage, FILE, "{}")
            edge = cluster.add_edge(read=[stage], write_only=["health"], site=shop)
            kv.grant_to_site(shop, write_only=["health"], write_prefixes={"health": ["{site}/"]})
            options = ("--to", directory / shop, "--check", check)
            reports = ("--reports", "health", "--name", f"till-{shop}")
            stack.enter_context(edge.with_token(token).running("sync", stage, *options, *reports))
        _roll_out(directory, member, GOOD, expected_status=0)
        before = list(kv.list(STAGE_OF_SHOP["paris"]))
        heading("12  Roll out a file with a typing error")
        _roll_out(directory, member, BAD, expected_status=UNDONE)
        is_untouched = list(kv.list(STAGE_OF_SHOP["paris"])) == before
    good = sum((directory / shop / FILE).read_text() == GOOD for shop in STAGE_OF_SHOP)
    reach = "the first shop only" if is_untouched else "both shops"
    summary.add("a bad change has reached", reach, good=is_untouched)
    summary.add("tills that have the good file", f"{good} of 2", good=good == 2)


def _roll_out(directory: Path, member: Node, text: str, expected_status: int) -> None:
    (source := directory / "config").mkdir(exist_ok=True)
    (source / FILE).write_text(text)
    options = [word for stage in STAGE_OF_SHOP.values() for word in ("--stage", stage)]
    options += ["--reports", "health", "--bake", "1s"]
    console.print(f"  $ echo '{text}' > config/{FILE}")
    console.print(f"  $ kvp2p rollout config {' '.join(options)}")
    with member.running("rollout", source, *options, output=subprocess.PIPE) as rollout:
        for line in rollout.stdout or ():
            console.print(f"  {line.rstrip()}", markup=False)
        if rollout.wait() != expected_status:
            raise StepFailed(f"the rollout has exited with {rollout.returncode}")
