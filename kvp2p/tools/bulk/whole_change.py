"""Writes the change of an import, an undo or a delete, so that no reader takes a part for all.

Decides: whether a change is one atomic write.
Keeps true: any other change has its mark from before its first write until after its last.
In and out: writes in; a `Tally` out.
"""

from __future__ import annotations

from itertools import chain, islice
from typing import NamedTuple

from kvp2p.client import Namespace
from kvp2p.core.limits import ATOMIC_OPERATIONS_MAX
from kvp2p.tools.bulk.import_changes import fits_atomic_write
from kvp2p.tools.bulk.import_mark import ChangeMarks
from kvp2p.tools.bulk.spool import Spool
from kvp2p.tools.bulk.writes import PARALLEL_DEFAULT, Tally, WriteList, Writes, write_all
from kvp2p.tools.failures import Failure
from kvp2p.tools.session import Session


class Written(NamedTuple):
    """How the writes of a change have ended."""

    tally: Tally
    is_atomic: bool

    def advice(self, for_parts: str) -> str:
        """Return what to say if the change has failed."""
        if not self.is_atomic:
            return for_parts
        how = (
            "all its keys are stored, or none"
            if self.tally.unknown
            else "none of its keys is stored"
        )
        return f"It was one atomic write, so {how}."


def write_change(
    session: Session,
    namespace: Namespace,
    marks: ChangeMarks,
    writes: Writes,
    spool: Spool,
    parallel: int = PARALLEL_DEFAULT,
    *,
    last: Writes = (),
) -> Written:
    """Send the writes, and end the marks. The other arguments work as in `write_all`."""

    def fits(*parts: Writes) -> bool:
        return fits_atomic_write(chain(*parts), has_flags=namespace.has_flags)

    count = len(writes) + len(last)
    tally = None
    if fits(writes, last):
        # Within a quota, the last key may need the room of an earlier mark.
        ending = (
            [*last, *marks.deletes()] if count and fits(writes, last, marks.deletes()) else last
        )
        tally = write_all(session, namespace.id, writes, spool, last=ending, is_atomic=True)
        if tally.left_alone and tally.total > 1:
            tally = None  # one condition has failed them all. The other keys must still be written
    is_atomic = tally is not None
    if tally is None:
        try:
            done = _put_mark(marks, writes, last) if count > 1 else set()
        except Failure as failure:
            tally = Tally(count, cut_short=failure)
        else:
            if done:
                writes, last = (
                    WriteList(spool, (write for write in part if write.key not in done))
                    for part in (writes, last)
                )
            tally = write_all(
                session, namespace.id, writes, spool, parallel, last=last, marks=marks.deletes()
            )
            tally.add(Tally(len(done), begun=len(done), acked=len(done)))
    marks.end(tally)
    return Written(tally, is_atomic)


def _put_mark(marks: ChangeMarks, writes: Writes, last: Writes) -> set[str]:
    """Store the mark. Return the keys whose deletes have made room for it in a full quota."""
    try:
        marks.put()
    except Failure as failure:
        deletes = (write for write in chain(writes, last) if write.value is None)
        first = list(islice(deletes, ATOMIC_OPERATIONS_MAX - 1))
        if failure.code != "quota_exceeded" or not first:
            raise
        marks.put(first)
        return {write.key for write in first}
    return set()
