"""Files for running and watching nodes: systemd, containers, Kubernetes, Prometheus and Grafana.

`kvp2p deploy` prints them. docs/guides/run/deployment.md says how to use them.
"""

from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).parent
FILES: Final = {
    "kvp2p.service": "systemd unit for one node",
    "kvp2p-sync.service": "systemd unit for `kvp2p sync`, without root",
    "kvp2p-worker.service": "systemd unit for `kvp2p worker serve`, without root",
    "Containerfile": "builds a container image from a wheel",
    "kubernetes.yaml": "a cluster of three nodes in Kubernetes",
    "alerts.yml": "alert rules for Prometheus",
    "prometheus.yml": "lets Prometheus scrape three nodes",
    "dashboard.json": "dashboard for Grafana",
    "deployment.md": "how to use these files",
    "metrics.md": "all metrics, with their units and alerts",
}
_PAGES: Final = {
    "deployment.md": "docs/guides/run/deployment.md",
    "metrics.md": "docs/reference/metrics.md",
}


def path_of(name: str) -> Path:
    """Return where the package has one of FILES. The two pages are among the other documents."""
    return FOLDER.parents[1] / _PAGES[name] if name in _PAGES else FOLDER / name
