"""All features by name, in the order in which a run calls them."""

from __future__ import annotations

from typing import Final

from scripts.simulator.archive.feature import Archive
from scripts.simulator.bucket.feature import Bucket
from scripts.simulator.copies.backups import Backups
from scripts.simulator.counters import Counters
from scripts.simulator.edges.feature import Edges
from scripts.simulator.feature import Feature
from scripts.simulator.quotas import Quotas

# Quotas are first, because the others need room for their last writes.
# The archive is last, because it ends with a wait until nothing is written any more.
FEATURES: Final[dict[str, type[Feature]]] = {
    feature.NAME: feature for feature in (Quotas, Counters, Bucket, Backups, Edges, Archive)
}
