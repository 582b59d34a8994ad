"""All features by name, in the order in which a run calls them."""

from typing import Final

from tests.simulator.features.archive.feature import Archive
from tests.simulator.features.broken_minority import BrokenMinority
from tests.simulator.features.bucket.feature import Bucket
from tests.simulator.features.copies.backups import Backups
from tests.simulator.features.counters import Counters
from tests.simulator.features.edges.feature import Edges
from tests.simulator.features.feature import Feature
from tests.simulator.features.quotas import Quotas
from tests.simulator.features.sales.feature import Sales
from tests.simulator.features.thin_line import ThinLine

# Quotas are first, because the others need room for their last writes.
# Sales come before edges, because a full share makes their queues wait.
# The archive is last, because it ends with a wait until nothing is written any more.
FEATURES: Final[dict[str, type[Feature]]] = {
    feature.NAME: feature
    for feature in (
        Quotas,
        BrokenMinority,
        ThinLine,
        Counters,
        Bucket,
        Backups,
        Sales,
        Edges,
        Archive,
    )
}
