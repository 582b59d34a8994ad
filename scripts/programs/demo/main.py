"""Show what kvp2p does, on real data and with real processes.

The demo starts three nodes and writes the translations of the pycountry package through a node that
does not lead. It reads every key at every node, and kills the leader for good. Then it shows how
soon writes go on, and compares everything again. All traffic is encrypted, and so are the disks.
The demo looks for clear text there. At the end, a shop with three edges is cut off, keeps
answering and selling, and catches up. Then a bad change of a file stops at the first of two shops.

Exit status: 0 everything worked; 1 a step failed or a value differed; 130 interrupted. No process
keeps running, except with --keep.
"""

from __future__ import annotations

import argparse
import os
import secrets
import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

from kvp2p.cli.standard_streams import run_program
from kvp2p.client import RequestFailed
from kvp2p.core.errors import ConfigError
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.demo.catalogues import DOMAINS, read_catalogues
from scripts.programs.demo.output import console, heading
from scripts.programs.demo.shop import show_shop
from scripts.programs.demo.steps import NAMESPACE, Demo, StepFailed
from scripts.programs.failures import CannotError

NODES, GATEWAYS = 3, 2
# These make the cluster as safe as one on the internet: no plain HTTP, no clear text on the disks,
# and a log of who has written what.
SETTINGS = {"http.plain_http": "never", "audit.keys": "writes"}


def create_master_key(directory: Path) -> str:
    """Create a key for the encryption of the disks. Return the setting with its place."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "master.key"
    if not path.exists():
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w") as file:
            file.write(secrets.token_hex(32))
    return f"file:{path}"


def show_kept(demo: Demo) -> None:
    """Print how to use the cluster that keeps running."""
    heading("The cluster keeps running (--keep)")
    demo.print_nodes()
    console.print(f"  export KVP2P_URL={demo.writer.url} KVP2P_TOKEN={demo.writer.token}")
    console.print(f"  export KVP2P_CA_FILE={demo.writer.ca_file}")
    console.print(f"  .venv/bin/kvp2p list {NAMESPACE} --prefix iso4217/de/")
    console.print(f"  stop it: scripts/cluster stop --dir {demo.cluster.directory}")


def interrupt(_number: int, _frame: Any) -> None:
    """Handle SIGTERM and SIGHUP like Ctrl-C."""
    signal.raise_signal(signal.SIGINT)


def main() -> int:
    summary, _, rest = (__doc__ or "").partition("\n")
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description=summary,
        epilog=rest,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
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
    # Set the handler of SIGINT, because a shell starts background programs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    began = time.monotonic()
    place = Path(arguments.dir or tempfile.mkdtemp(prefix="kvp2p-demo-")).absolute()
    directory = place / "cluster"
    if directory.exists():
        parser.error(f"{place} already has a cluster; name a new directory")
    kept: Demo | None = None
    try:
        entries = read_catalogues()
        console.print(
            f"kvp2p demo: {len(entries):,} entries of pycountry's catalogues "
            f"{' and '.join(DOMAINS)}"
        )
        settings = {**SETTINGS, "master_key": create_master_key(place)}
        cluster = Cluster(NODES, directory=directory, settings={**settings, "gateways": GATEWAYS})
        cluster.start(owner=0 if arguments.keep else None)
        demo = Demo(cluster, entries)
        demo.run()
        show_shop(place / "shop", settings, demo.summary)
        console.print()
        demo.summary.print()
        console.print(f"{time.monotonic() - began:.0f} s in all")
        kept = demo if arguments.keep else None
        return 0 if demo.summary.is_good else 1
    except (StepFailed, RequestFailed, CannotError, ConfigError) as error:
        console.print(f"[bold red]failed:[/bold red] {error}")
        return 1
    except (KeyboardInterrupt, BaseExceptionGroup) as error:
        if isinstance(error, BaseExceptionGroup) and error.split(KeyboardInterrupt)[0] is None:
            raise
        console.print("interrupted, cleaning up")
        return 130
    finally:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not leave processes behind
        if kept is not None:
            show_kept(kept)
        else:
            Cluster(directory=directory).stop()
            if arguments.dir is None:
                shutil.rmtree(place, ignore_errors=True)


if __name__ == "__main__":
    run_program("demo", main)
