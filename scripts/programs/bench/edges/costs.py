"""Measures what one real edge costs its shop: the bytes of its first copy, and disk wear."""

import json
import time
from itertools import islice
from pathlib import Path
from random import Random

from kvp2p.core.data.row import encode_plain_row
from kvp2p.core.edges.messages import encode
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node

PRICES = 20_000
FIRST_COPY_RATIO_MAX = 0.3
WEAR_SECONDS = 120  # an idle edge writes once a minute
METHOD = (
    f"First copy: a real edge gets {PRICES} prices of about 150 B of JSON, with random names, "
    "amounts, dates and bar codes, written in random order. Its messages in both directions are "
    "compared with the same rows without compression. Wear: the bytes that the node process of "
    f"that edge sends to its disk in {WEAR_SECONDS} s, scaled to a day. First nothing is written, "
    "then one key a second to a namespace that the edge does not hold, and then one price a second."
)

_WORDS = """\
Organic Fresh Smoked Dark Light Classic Mild Spicy Sweet Salted Roasted Frozen Dried Whole Greek
apple almond basil beef cherry chicken coconut garlic ginger honey lemon mango mint oat olive rye
bread biscuits butter cake cheese crisps drink jam juice muesli noodles oil pie salad sauce soup
100g 125g 200g 250g 400g 500g 750g 1kg 330ml 500ml 1l""".splitlines()


def prices(count: int) -> dict[str, bytes]:
    """Return the same varied prices at each call, in random order."""
    random = Random(0)
    values = {}
    for number in random.sample(range(100_000, 100_000 + 3 * count), count):
        price = {
            "sku": f"{number}",
            "ean": f"40{random.randrange(10**11):011d}",
            "name": " ".join(random.choice(words.split()) for words in _WORDS),
            "price": random.randrange(3, 300) * 10 - 1,
            "currency": "EUR",
            "vat": random.choice((7, 19)),
            "valid_from": f"2026-{random.randint(1, 12):02d}-{random.randint(1, 28):02d}",
        }
        values[f"price/{number}"] = json.dumps(price, separators=(",", ":")).encode()
    return values


def measure_rows(effort: Effort) -> tuple[Row, ...]:
    """Return the rows. Bytes hardly vary, so each is measured once."""
    effort.show("edges: the first copy")
    values = prices(effort.pick(2_000, PRICES))
    with Cluster(1) as running, running.leader().client() as client:
        client.create_namespace("prices")
        client.put_many("prices", values)
        edge = running.add_edge(read=["prices"])
        first_copy = _first_copy(edge, values)
        client.create_namespace("other")
        seconds = effort.pick(1, WEAR_SECONDS)
        wear = {}
        for name, namespace in (("idle", None), ("foreign", "other"), ("own", "prices")):
            effort.show(f"edges: the wear of the disk, {name}")
            written = _written_bytes(edge)
            began = time.monotonic()
            for second, (key, value) in enumerate(islice(values.items(), seconds), 1):
                if namespace is not None:
                    client.put(namespace, key, value)
                time.sleep(max(0, began + second - time.monotonic()))
            daily_mb = (_written_bytes(edge) - written) * 86_400 / seconds / 1e6
            wear[f"{name}_mb"] = Spread.of([daily_mb])
        return first_copy, Row("the wear of an edge's disk in a day", wear)


def _written_bytes(edge: Node) -> int:
    counts = Path(f"/proc/{edge.pids()['node']}/io").read_text()
    return int(counts.partition("\nwrite_bytes:")[2].split()[0])


def _first_copy(edge: Node, values: dict[str, bytes]) -> Row:
    line_bytes = sum(edge.metric(f"kvp2p_edge_{way}_bytes_total") for way in ("sent", "received"))
    plain_bytes = sum(
        len(encode((SYSTEM_NAMESPACE, key.encode(), encode_plain_row(value, VERSION_ZERO))))
        for key, value in values.items()
    )
    cells = {
        "line_mb": line_bytes / 1e6,
        "plain_mb": plain_bytes / 1e6,
        "ratio": line_bytes / plain_bytes,
    }
    return Row(
        f"the first copy of {len(values)} prices",
        {column: Spread.of([number]) for column, number in cells.items()},
        (at_most(FIRST_COPY_RATIO_MAX, "ratio"),),
    )
