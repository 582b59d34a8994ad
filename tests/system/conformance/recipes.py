"""Runs the Workers of the examples."""

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import httpx

from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import with_node
from tests.documents.pages import ROOT, shell_environment
from tests.system.conformance.conftest import NAMESPACES
from tests.system.conformance.running import running

EXAMPLES: Final = (ROOT / "scripts/examples/README.md").read_text(encoding="utf-8")
SETTINGS: Final = NAMESPACES["recipes"].hex()


def environment(cluster: Cluster, node: str = "n2") -> dict[str, str]:
    """Return the environment variables of a user who follows the documents."""
    state = cluster.state
    ca_file = state.node(node).ca_file
    return {
        **with_node(shell_environment()),
        "KVP2P_URL": https_url(cluster, node),
        **dict.fromkeys(("KVP2P_TOKEN", "CLOUDFLARE_API_TOKEN"), state.token),
        "CLOUDFLARE_ACCOUNT_ID": state.account_id,
        "NAMESPACE_ID": SETTINGS,
        **dict.fromkeys(("KVP2P_CA_FILE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE"), ca_file),
    }


def https_url(cluster: Cluster, node: str = "n2") -> str:
    return f"https://127.0.0.1:{cluster.node(node).data_port}"


@contextmanager
def running_worker(
    command: str, variables: Mapping[str, str], folder: Path
) -> Iterator[httpx.Client]:
    """Run a Worker with a documented `kvp2p dev` command, and return an HTTP client for it."""
    (port,) = choose_ports(1)
    words = [*shlex.split(command, comments=True), "--port", str(port)]
    with (
        running(words, port, cwd=folder, env=dict(variables)) as url,
        httpx.Client(base_url=url) as client,
    ):
        yield client


def example(name: str) -> tuple[list[str], str]:
    """Return the commands that store the data of an example, and the command that runs it."""
    (row,) = re.findall(rf"^\| `{name}` \|(.*)\|$", EXAMPLES, re.MULTILINE)
    *_, data, run = row.split("|")
    return re.findall(r"`([^`]+)`", data), re.findall(r"`([^`]+)`", run)[0]
