"""Show what kvp2p does, on real data and with real processes.

The demo starts three nodes and writes the translations of the pycountry package through a node that
does not lead. It reads every key at every node, and kills the leader for good. Then it shows how
soon writes go on, and compares everything again. All traffic is encrypted, and so are the disks.
The demo looks for clear text there. At the end, a shop with three edges is cut off, keeps
answering and selling, and catches up. Then a bad change of a file stops at the first of two shops.

Exit status: 0 everything worked; 1 a step failed or a value differed; 130 interrupted. No process
keeps running, except with --keep.
"""

import signal
import time
from pathlib import Path

from kvp2p.client import RequestFailed
from kvp2p.core.errors import ConfigError
from kvp2p.tools.standard_streams import run_program
from scripts.programs.cluster.cluster import Cluster, master_key
from scripts.programs.cluster_trial import directory_for_cluster
from scripts.programs.command_line import interrupt_on, program_parser
from scripts.programs.demo.catalogues import DOMAINS, read_catalogues
from scripts.programs.demo.output import console, heading
from scripts.programs.demo.shop import show_shop
from scripts.programs.demo.steps import NAMESPACE, Demo, StepFailed
from scripts.programs.failures import CannotError

NODES, GATEWAYS = 3, 2
# These make the cluster as safe as one on the internet: no plain HTTP, no clear text on the disks,
# and a log of who has written what.
SETTINGS = {"http.plain_http": "never", "audit.keys": "writes"}


def show_all(directory: Path) -> Demo:
    """Start a cluster in `directory`, run all steps, and print the summary."""
    began, entries = time.monotonic(), read_catalogues()
    console.print(
        f"kvp2p demo: {len(entries):,} entries of pycountry's catalogues {' and '.join(DOMAINS)}"
    )
    settings = {**SETTINGS, "master_key": master_key(directory.parent)}
    cluster = Cluster(NODES, directory=directory, settings={**settings, "gateways": GATEWAYS})
    cluster.start()
    demo = Demo(cluster, entries)
    demo.run()
    show_shop(directory.parent / "shop", settings, demo.summary)
    console.print()
    demo.summary.print()
    console.print(f"{time.monotonic() - began:.0f} s in all")
    return demo


def show_kept(demo: Demo) -> None:
    """Print how to use the cluster that keeps running."""
    heading("The cluster keeps running (--keep)")
    demo.print_nodes()
    console.print(f"  export KVP2P_URL={demo.writer.url} KVP2P_TOKEN={demo.writer.token}")
    console.print(f"  export KVP2P_CA_FILE={demo.writer.ca_file}")
    console.print(f"  .venv/bin/kvp2p list {NAMESPACE} --prefix iso4217/de/")


def main() -> int:
    parser = program_parser("demo", __doc__)
    parser.add_argument(
        "--keep",
        action="store_true",
        help="leave the cluster running, and print its addresses and the token",
    )
    parser.add_argument(
        "--dir",
        type=Path,
        help="where the nodes keep their data (default: a new temporary directory)",
    )
    arguments = parser.parse_args()
    interrupt_on(signal.SIGTERM, signal.SIGHUP)
    try:
        with directory_for_cluster("demo", arguments) as directory:
            demo = show_all(directory)
            if arguments.keep:
                show_kept(demo)
        return 0 if demo.summary.is_good else 1
    except (StepFailed, RequestFailed, CannotError, ConfigError) as error:
        console.print(f"[bold red]failed:[/bold red] {error}")
        return 1


if __name__ == "__main__":
    run_program("demo", main)
