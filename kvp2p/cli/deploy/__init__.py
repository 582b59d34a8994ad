"""Files for running and watching nodes: systemd, containers, Kubernetes, Prometheus and Grafana.

`kvp2p deploy` prints them. The guides in docs/guides/run say how to use them.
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
    "deployment.md": "how to install a release, and run it with systemd",
    "containers.md": "how to build and run the image",
    "kubernetes.md": "how to start, change and upgrade a cluster in Kubernetes",
    "monitoring.md": "how to use the files for Prometheus and Grafana",
    "metrics.md": "all metrics, with their units and alerts",
}
_PAGES: Final = {
    "deployment.md": "docs/guides/run/deployment.md",
    "containers.md": "docs/guides/run/containers.md",
    "kubernetes.md": "docs/guides/run/kubernetes.md",
    "monitoring.md": "docs/guides/run/monitoring.md",
    "metrics.md": "docs/reference/metrics.md",
}


def path_of(name: str) -> Path:
    """Return where the package has one of FILES. The pages are among the other documents."""
    return FOLDER.parents[1] / _PAGES[name] if name in _PAGES else FOLDER / name
