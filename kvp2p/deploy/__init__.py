"""Files for running and watching nodes: systemd, containers, Kubernetes, Prometheus and Grafana.

`kvp2p deploy` prints them. DEPLOY.md says how to use them.
"""

from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).parent
FILES: Final = {
    "kvp2p.service": "systemd unit for one node",
    "Containerfile": "builds a container image from a wheel",
    "kubernetes.yaml": "a cluster of three nodes in Kubernetes",
    "alerts.yml": "alert rules for Prometheus",
    "prometheus.yml": "lets Prometheus scrape three nodes",
    "dashboard.json": "dashboard for Grafana",
    "DEPLOY.md": "how to use these files, and how far they were tried",
    "METRICS.md": "all metrics, with their units and alerts",
}
