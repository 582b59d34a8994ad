"""The format of a store: the cluster version to which the store has been upgraded.

Decides: the record `format` in the table `meta`, who may use a store, and when the record changes.
Keeps true
* The record changes in the transaction that stores a higher cluster version, and the new tables
  are created there too. So an older release never meets a newer layout without that record.
* The format never falls, and never exceeds the newest one of the release that writes it.
* Each later transaction of an upgrade also stores its progress. So it can be killed at any moment.
In and out: the tables of a write transaction in. A refusal is StoreVersionError.
"""

from typing import Final

import msgspec
from msgspec import field, structs

from kvp2p.core.data.cluster_version import FIRST_CLUSTER_VERSION
from kvp2p.core.errors import StoreFormatError, StoreVersionError
from kvp2p.core.formats import MapStruct
from kvp2p.store.tables.layout import META, ReadableTables, WritableTables
from kvp2p.store.tables.records import intact_value
from kvp2p.store.tables.upgrade_steps import UPGRADE_STEPS
from kvp2p.version import CLUSTER_VERSIONS, __version__

FORMAT_KEY: Final = b"format"
_UNRELEASED_START: Final = b'{"format":'  # the record of the development versions before 0.1.0


class StoreFormat(MapStruct, frozen=True):
    """The record `format`. All releases keep its key, its checksums and these fields.

    version        the format. Only a release that supports it may write, check or copy the store
    oldest_reader  a `Replica` may read the store if it supports this format, or a later one
    made_by        the release that has set `version`
    rewritten      the last version whose step is finished
    after          the key after which the next step continues
    """

    version: int = field(name="version")
    oldest_reader: int = field(name="oldest_reader")
    made_by: str = field(name="made_by")
    rewritten: int = field(name="rewritten")
    after: bytes = field(name="after", default=b"")

    @property
    def is_finished(self) -> bool:
        return self.rewritten >= self.version


def decode_format(stored: bytes | None, where: object) -> StoreFormat:
    """Decode the record, which still has its checksums. Raises StoreFormatError."""
    stored = bytes(stored or b"")
    if stored.startswith(_UNRELEASED_START):
        raise StoreVersionError(unreleased(f"the store in {where}"))
    try:
        return msgspec.json.decode(intact_value(META, FORMAT_KEY, stored) or b"", type=StoreFormat)
    except ValueError as error:
        raise StoreFormatError(
            f"{where} is not a store of kvp2p: its format is missing or damaged. Use a directory "
            "that `kvp2p init` created. If this is one, replace this node, or restore a backup"
        ) from error


def format_in(tables: ReadableTables) -> StoreFormat:
    """Return the record of a store whose format was checked."""
    return msgspec.json.decode(tables.get(META, FORMAT_KEY) or b"", type=StoreFormat)


def check_format(found: StoreFormat, where: object, *, is_replica: bool) -> None:
    """Raise StoreVersionError if the store is too new for this release. None is too old."""
    if (found.oldest_reader if is_replica else found.version) > CLUSTER_VERSIONS.newest:
        raise StoreVersionError(too_new(f"the store in {where}", found.version, found.made_by))


def too_new(what: str, version: int, made_by: str = "") -> str:
    """Return the message for a store, a backup or an object of a later cluster version."""
    wanted = f"kvp2p {made_by} or newer" if made_by else "a newer kvp2p"
    return (
        f"{what} has cluster version {version}, but kvp2p {__version__} supports only"
        f" {CLUSTER_VERSIONS}. Upgrade to {wanted}; nothing was changed"
    )


def unreleased(what: str) -> str:
    """Return the message for a store or a backup from before the first release."""
    return (
        f"{what} is from a development version before kvp2p 0.1.0, which kvp2p {__version__} cannot"
        " read. Export its keys with the version that made it, and import them into a new cluster;"
        " nothing was changed"
    )


def write_first_format(tables: WritableTables) -> None:
    """Store the record of a new store, and begin the upgrade to the oldest supported format."""
    first = FIRST_CLUSTER_VERSION
    _put(tables, StoreFormat(first, first, __version__, first))
    begin_upgrade(tables, first)


def format_for(cluster_version: int) -> int:
    """Return the format that this release gives a store with that cluster version."""
    return min(max(cluster_version, CLUSTER_VERSIONS.oldest), CLUSTER_VERSIONS.newest)


def begin_upgrade(tables: WritableTables, cluster_version: int) -> None:
    """Raise the format as far as this release goes, and create the new tables."""
    found = format_in(tables)
    version = format_for(cluster_version)
    if version <= found.version:
        return
    steps = [step for number, step in UPGRADE_STEPS.items() if found.version < number <= version]
    for step in steps:
        for name in step.tables:
            tables.add_table(name)
    oldest_reader = max([found.oldest_reader, *(step.oldest_reader for step in steps)])
    _put(
        tables,
        structs.replace(found, version=version, oldest_reader=oldest_reader, made_by=__version__),
    )


def continue_upgrade(tables: WritableTables) -> None:
    """Rewrite the next records, if an upgrade is unfinished."""
    found = format_in(tables)
    if found.is_finished:
        return
    step = UPGRADE_STEPS.get(found.rewritten + 1)
    last = None if step is None else step.rewrite(tables, found.after)
    if last is None:
        _put(tables, structs.replace(found, rewritten=found.rewritten + 1, after=b""))
    else:
        _put(tables, structs.replace(found, after=last))


def _put(tables: WritableTables, record: StoreFormat) -> None:
    tables.put(META, FORMAT_KEY, msgspec.json.encode(record))
