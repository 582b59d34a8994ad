"""Measure kvp2p on this machine, with real processes: the named figures, or all.

Every number is the median of the repetitions, with the least and the greatest of them. All writes
are on disk before they are acknowledged. Numbers that are compared are measured in the same run.
Clients run on the same machine, and take processor time from the nodes.

figures:
    replica         Replica.get, against a plain LMDB get
    acknowledge     PUT that waits for a majority or for all voters (KV-Acknowledge)
    round-trip      PUT with 40 ms between three nodes: one client, and 1000
    next-node       against etcd: until the next node shows a write; PUT over 2 and 20 ms
    disk            against etcd: the bytes and requests that a write costs the disk
    https           what HTTPS costs a gateway, for each request and for each connection
    failover        how long writes stop when the leader is killed or moves, or all nodes restart
    propagation     from the acknowledgement of a write until all 5 nodes show it
    watch           1000 watchers: from a write until the last one has it, and what each one costs
    flags           evaluations against GETs; from a write until a page in Chromium shows it
    delivery        from a write to the files of `sync`; the undo of a rollout to 200 machines
    workers         `worker serve`: KV.get against a plain binding; from an import to new code
    edges           1000 edges or sites at one member; waits; thin lines; what an edge costs
    outbox          a queued write against a PUT; 100 000 of them drain; 200 edges return at once
    idempotency     writes and the drain of an outbox, with idempotency keys and without
    sign-in         what 1000 pods that renew their tokens cost the GETs of a member
    sign-in-crowd   1000 pods sign in at once; a sign-in among 10 000 tokens; sign-outs
    history         overwrites with the history of keys, against a node that keeps none
    archive         in SeaweedFS: writes lost with all machines, PUT, GET, restore, requests
    bucket          in SeaweedFS: 20 GB on small nodes, hits, misses, hit ratio, bytes per key
    bootstrap       an empty node joins: MB/s, against a plain websocket
    catch-up        a node restarts and fetches what it missed: entries/s
    catch-up-bytes  a node was cut off: the bytes that it receives, against the bytes that it missed
    repair-bytes    ten rows among a million differ: the bytes that make them equal
    encryption      reads, lists, GET and PUT with an encrypted store, against one that is not
    peers           the goals for reads and writes, against etcd, Redis, NATS and Miniflare
    clients         the clients against redis-py, the commands, and GETs with limited tokens
    cold            GETs, lists and a backup with a cold page cache: time, and bytes read
    import          `import` of keys in random order, against sorted ones: bytes written, memory
    start           the start of a node with ten million keys
    local           the fixtures of kvp2p.testing: one member, three, and an empty namespace
    memory          memory of the node, gateway and api processes, with few keys and with many
    downloads       GET of 20 kB to 5 MB against nginx, also with TLS; 1000 clients that stall
    large           values of 25 MiB: their throughput, and how much they delay small writes
    large-memory    memory while 50 values of 25 MiB are written, or read, at once

Exit status: 0 all figures were measured; 1 a figure could not be measured, or `edges` has missed a
goal; 2 wrong usage. The goals of the other figures do not change it.
"""

import argparse
import json
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from kvp2p.runtime import log_output
from kvp2p.tools.standard_streams import run_program
from scripts.programs.bench.bar_chart import bar_chart
from scripts.programs.bench.bench_report import text_of
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import (
    acknowledge,
    archive,
    bootstrap,
    bucket,
    catch_up,
    catch_up_bytes,
    clients,
    cold,
    delivery,
    disk,
    downloads,
    edges,
    encryption,
    failover,
    flags,
    history,
    https,
    idempotency,
    import_order,
    large_value_memory,
    large_values,
    local_cluster,
    memory,
    next_node,
    other_checkout,
    outbox,
    peers,
    propagation,
    repair_bytes,
    replica,
    round_trip,
    sign_in,
    sign_in_crowd,
    start,
    watch,
    workers,
)
from scripts.programs.bench.results import Figure, document_head
from scripts.programs.command_line import interrupt_on, program_parser
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import checkout_of

Measure = Callable[[Effort], Figure]
FIGURES: dict[str, Measure] = {
    "replica": replica.measure,
    "acknowledge": acknowledge.measure,
    "round-trip": round_trip.measure,
    "next-node": next_node.measure,
    "disk": disk.measure,
    "https": https.measure,
    "failover": failover.measure,
    "propagation": propagation.measure,
    "watch": watch.measure,
    "flags": flags.measure,
    "delivery": delivery.measure,
    "workers": workers.measure,
    "edges": edges.measure,
    "outbox": outbox.measure,
    "idempotency": idempotency.measure,
    "sign-in": sign_in.measure,
    "sign-in-crowd": sign_in_crowd.measure,
    "history": history.measure,
    "archive": archive.measure,
    "bucket": bucket.measure,
    "bootstrap": bootstrap.measure,
    "catch-up": catch_up.measure,
    "catch-up-bytes": catch_up_bytes.measure,
    "repair-bytes": repair_bytes.measure,
    "encryption": encryption.measure,
    "peers": peers.measure,
    "clients": clients.measure,
    "cold": cold.measure,
    "import": import_order.measure,
    "start": start.measure,
    "local": local_cluster.measure,
    "memory": memory.measure,
    "downloads": downloads.measure,
    "large": large_values.measure,
    "large-memory": large_value_memory.measure,
}
# The figure to which each part belongs.
FIGURE_OF_PART = (
    dict.fromkeys(bucket.PARTS, "bucket")
    | dict.fromkeys(clients.PARTS, "clients")
    | dict.fromkeys(edges.PARTS, "edges")
    | dict.fromkeys(idempotency.PARTS, "idempotency")
    | dict.fromkeys(outbox.PARTS, "outbox")
)


def run(
    names: Sequence[str], effort: Effort, figures: Mapping[str, Measure] = FIGURES
) -> dict[str, Any]:
    """Measure figures one after the other, and return the document with all of them."""
    document = {**document_head(), "figures": [], "not_measured": {}}
    for name in names:
        try:
            document["figures"].append(figures[name](effort).as_json())
        except CannotError as reason:
            effort.show(f"{name} cannot be measured: {reason}")
            document["not_measured"][name] = str(reason)
    return document


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = program_parser("bench", __doc__)
    parser.add_argument(
        "figures", nargs="*", metavar="FIGURE", help="what to measure (default: all)"
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=3.0,
        metavar="S",
        help="length of each repetition (default: 3)",
    )
    parser.add_argument(
        "--repetitions",
        type=int,
        default=5,
        metavar="N",
        help="how often each figure is measured, 3 or more (default: 5)",
    )
    parser.add_argument(
        "--quick", action="store_true", help="for a first look: 3 short repetitions and less data"
    )
    parser.add_argument(
        "--json", action="store_true", help="print one JSON document and nothing else"
    )
    parser.add_argument(
        "--part",
        action="append",
        choices=FIGURE_OF_PART,
        help="measure only this part of a figure; may be repeated",
    )
    parser.add_argument(
        "--plot", type=Path, metavar="FILE", help="write the figure `peers` as an SVG image"
    )
    parser.add_argument(
        "--against",
        metavar="COMMIT",
        help="compare with a commit, a release or the folder of a checkout: the bulk writes of the "
        "figure `peers`, the figures `cold` and `idempotency`, or without a figure, GET and PUT on "
        "three nodes",
    )
    parsed = parser.parse_args(arguments)
    unknown = [name for name in parsed.figures if name not in FIGURES]
    if unknown:
        parser.error(f"there is no figure {unknown[0]!r}; there are {', '.join(FIGURES)}")
    if parsed.against and parsed.figures not in ([], ["peers"], ["cold"], ["idempotency"]):
        parser.error("--against takes no figure except `peers`, `cold` or `idempotency`")
    try:
        parsed.against = parsed.against and checkout_of(parsed.against)
    except CannotError as error:
        parser.error(str(error))
    for part in parsed.part or ():
        if parsed.figures != [figure := FIGURE_OF_PART[part]]:
            parser.error(f"this is a part of one figure: scripts/bench --part {part} {figure}")
    if parsed.plot and parsed.figures != ["peers"]:
        parser.error("--plot shows only the figure `peers`: scripts/bench --plot FILE peers")
    if parsed.plot and not parsed.plot.parent.is_dir():
        parser.error(f"there is no directory {parsed.plot.parent}")
    if parsed.quick:
        parsed.seconds = 0.6
        parsed.repetitions = 3
    if not 0.1 <= parsed.seconds <= 60 or not 3 <= parsed.repetitions <= 20:
        parser.error("--seconds must be from 0.1 to 60, --repetitions from 3 to 20")
    return parsed


def main() -> int:
    arguments = parse(sys.argv[1:])
    interrupt_on(signal.SIGTERM)
    # Log only errors: `NodeClient` writes log lines to stdout, but stdout is for the figures.
    log_output.configure("error", "console", "bench")
    effort = Effort(
        seconds=arguments.seconds,
        repetitions=arguments.repetitions,
        is_quick=arguments.quick,
    )
    figures = FIGURES
    if arguments.against and arguments.figures:
        figures = {
            "peers": partial(peers.measure, checkout=arguments.against),
            "cold": partial(cold.measure, checkout=arguments.against),
            "idempotency": partial(
                idempotency.measure, parts=arguments.part or (), checkout=arguments.against
            ),
        }
    elif arguments.against:
        figures = {"against": partial(other_checkout.measure, arguments.against)}
    elif arguments.part:
        figures = {
            "bucket": partial(bucket.measure, parts=arguments.part),
            "clients": partial(clients.measure, parts=arguments.part),
            "edges": partial(edges.measure, parts=arguments.part),
            "idempotency": partial(idempotency.measure, parts=arguments.part),
            "outbox": partial(outbox.measure, parts=arguments.part),
        }
    document = run(arguments.figures or list(figures), effort, figures)
    print(json.dumps(document, indent=1) if arguments.json else text_of(document))
    if arguments.plot and document["figures"]:
        arguments.plot.write_text(bar_chart(document["figures"][0]), encoding="utf-8")
    return exit_status(document)


def exit_status(document: Mapping[str, Any]) -> int:
    rows = (
        row for figure in document["figures"] if figure["name"] == "edges" for row in figure["rows"]
    )
    is_missed = any(not budget["is_kept"] for row in rows for budget in row["budgets"])
    return 1 if document["not_measured"] or is_missed else 0


if __name__ == "__main__":
    run_program("bench", main)
