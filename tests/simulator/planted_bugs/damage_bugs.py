"""Planted bugs of the checksums. Each gives some flipped records valid checksums again."""

from kvp2p.core.data.row import ROW_HEAD_BYTES, ROW_START
from kvp2p.core.ids import VERSION_BYTES
from kvp2p.core.limits import ROW_VALUE_BYTES_MAX
from kvp2p.store.tables.layout import ROWS
from kvp2p.store.tables.records import CHECKSUMS_BYTES, with_checksums
from scripts.programs.cluster.bit_flips import Flip
from tests.simulator.world.damaged_file import DamagedFile
from tests.simulator.world.host import Host


class _UncheckedBytes(Host):
    unchecked: range  # of a row

    def on_flipped(self, file: DamagedFile, flip: Flip) -> None:
        super().on_flipped(file, flip)
        if flip.table == ROWS and flip.bit // 8 - len(flip.key) in self.unchecked:
            environment = file.store.environment
            with environment.handle.begin(environment.tables[ROWS], write=True) as transaction:
                if stored := transaction.get(flip.key):
                    row = stored[:-CHECKSUMS_BYTES]
                    transaction.put(flip.key, with_checksums(ROWS, flip.key, row))


class VersionIsNotChecked(_UncheckedBytes):
    """No checksum covers the version of a row [I12]."""

    unchecked = range(ROW_START.size, ROW_START.size + VERSION_BYTES)


class OnlyScrubChecksValues(_UncheckedBytes):
    """A damaged value is served and used until a scrub finds it [I12]."""

    unchecked = range(ROW_HEAD_BYTES, ROW_VALUE_BYTES_MAX)
