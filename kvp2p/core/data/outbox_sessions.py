"""What the cluster remembers of the queued writes of one edge: the system row `outbox/{name}`.

An edge may send a queued write several times, and the leader must apply it only once. As with the
client sessions of Raft, the row has the number of the last judged write of each *session*. It also
lists the writes that were refused. The *receipt* for an edge is read from it. Only members have the
row, and only the leader writes it.

The row has at most OUTBOX_ROW_BYTES_MAX, so it must forget old sessions and refusals [I9]. It
records how far it has forgotten them. Such a write then counts as unknown, and never as new or as
applied [O3].

Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 6.3.
"""

from typing import Annotated, Final

from msgspec import field, structs

from kvp2p.core.data.edges import Key32, decode_row_value
from kvp2p.core.data.operations import Outcome, SessionField
from kvp2p.core.data.outbox import UNKNOWN_CODE
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.formats import ArrayStruct, Count, VersionField, length
from kvp2p.core.ids import Version
from kvp2p.core.limits import CODE_CHARS_MAX, OUTBOX_REFUSALS_MAX, OUTBOX_SESSIONS_MAX

_MESSAGE_BYTES_MAX: Final = 240
_SESSION_DROPPED: Final = (
    f"the cluster keeps {OUTBOX_SESSIONS_MAX} sessions of an edge, and may have dropped that of "
    "this write; it may have been applied. Check its keys, and then retry or drop it"
)
_OUTCOME_FORGOTTEN: Final = (
    "later writes were sent by an import, by a copy of this directory, or while its disk was full. "
    "The cluster no longer knows whether this one was applied. Check its keys, and then retry or "
    "drop it"
)
_MESSAGE_FORGOTTEN: Final = "it was refused at an earlier attempt, whose answer was not stored"


class SessionProgress(ArrayStruct, frozen=True):
    """The leader will apply no further write of a session up to the number `upto`.

    Those after `unknown_upto` were applied, unless the row has their refusal.
    """

    session: SessionField
    upto: Count = 0
    unknown_upto: Count = 0


class RefusedRun(ArrayStruct, frozen=True):
    """Successive writes that were refused for the same reason. `message` is in UTF-8."""

    session: SessionField
    first: Count
    last: Count
    code: Annotated[str, length(1, CODE_CHARS_MAX)]
    message: bytes


class OutboxReceipt(ArrayStruct, frozen=True, forbid_unknown_fields=False):
    """What the committed row with this `version` says about one session.

    `dropped_upto` is set only if the session may have been dropped. New ones must be greater.
    """

    version: VersionField
    progress: SessionProgress
    refusals: tuple[RefusedRun, ...] = ()
    dropped_upto: SessionField | None = None

    def settles(self, number: int) -> bool:
        """Return whether the write with this number needs no further attempt."""
        return number <= self.progress.upto or self.dropped_upto is not None

    def failure_of(self, number: int) -> tuple[str, str] | None:
        """Return the code and the message for a settled write, or None if it was applied."""
        if self.dropped_upto is not None:
            return UNKNOWN_CODE, _SESSION_DROPPED
        for run in self.refusals:
            if run.first <= number <= run.last:
                forgotten = _OUTCOME_FORGOTTEN if run.code == UNKNOWN_CODE else _MESSAGE_FORGOTTEN
                return run.code, run.message.decode(errors="ignore") or forgotten
        return (UNKNOWN_CODE, _OUTCOME_FORGOTTEN) if number <= self.progress.unknown_upto else None


class SessionsRow(Record, frozen=True, omit_defaults=True):
    """The sessions of the machine with this key, and its last refusals, the oldest first.

    `dropped_upto` is the greatest id of a session that was dropped. `site` is set only after the
    edge was removed or replaced.
    """

    public_key: Key32 = field(name="public_key")
    sessions: tuple[SessionProgress, ...] = field(name="sessions", default=())
    refusals: tuple[RefusedRun, ...] = field(name="refusals", default=())
    dropped_upto: bytes = field(name="dropped_upto", default=b"")
    site: str = field(name="site", default="")

    def progress_of(self, session: bytes) -> SessionProgress | None:
        """Return the progress of a known or a new session, or None if it may have been dropped."""
        new = SessionProgress(session) if session > self.dropped_upto else None
        return next((known for known in self.sessions if known.session == session), new)

    def receipt(self, session: bytes, version: Version) -> OutboxReceipt:
        """Return the receipt for a session. `version` is that of this row."""
        progress = self.progress_of(session)
        if progress is None:
            return OutboxReceipt(version, SessionProgress(session), dropped_upto=self.dropped_upto)
        refusals = tuple(run for run in self.refusals if run.session == session)
        return OutboxReceipt(version, progress, refusals)


def sessions_in(row: bytes | None, public_key: bytes) -> SessionsRow:
    """Decode a row. A machine that replaces an edge has another key, and begins anew."""
    stored = decode_row_value(row, SessionsRow)
    return stored if stored and stored.public_key == public_key else SessionsRow(public_key)


class OpenSession:
    """Changes a row while the leader judges the writes of one session, from `first` on.

    The edge has stored the outcomes of all earlier writes. Only a copy of it may ask again.
    """

    def __init__(self, row: SessionsRow, progress: SessionProgress, first: int) -> None:
        self.upto = progress.upto
        self._row = row
        self._session = progress.session
        self._first = first
        self._sessions = {known.session: known for known in (*row.sessions, progress)}
        # Each batch writes the row again, so it must not keep long texts.
        self._refusals = [
            run
            if (run.session, run.last) >= (self._session, first)
            else structs.replace(run, message=b"")
            for run in row.refusals
        ]
        if first > self.upto + 1:  # damage or a new epoch has taken the writes between
            self._add_run(RefusedRun(self._session, self.upto + 1, first - 1, UNKNOWN_CODE, b""))

    def _is_awaited(self, run: RefusedRun) -> bool:
        return run.session == self._session and run.last >= self._first

    def add_applied(self, count: int = 1) -> None:
        """Note that the next writes were applied."""
        self.upto += count

    def add_refusal(self, refusal: Outcome) -> bool:
        """Note that the next write was refused. Return False if the row has no room for that."""
        number = self.upto + 1
        message = refusal.message.encode()[:_MESSAGE_BYTES_MAX]
        return self._add_run(RefusedRun(self._session, number, number, refusal.code, message))

    def _add_run(self, new: RefusedRun) -> bool:
        runs = self._refusals
        if runs and runs[-1] == structs.replace(new, first=runs[-1].first, last=self.upto):
            runs[-1] = structs.replace(runs[-1], last=new.last)
        elif len(runs) < OUTBOX_REFUSALS_MAX or self._forget_a_refusal():
            runs.append(new)
        else:
            return False
        self.upto = new.last
        return True

    def _forget_a_refusal(self) -> bool:
        oldest = next((run for run in self._refusals if not self._is_awaited(run)), None)
        if oldest is None:
            return False
        self._refusals.remove(oldest)
        progress = self._sessions[oldest.session]
        unknown_upto = max(progress.unknown_upto, oldest.last)
        self._sessions[oldest.session] = structs.replace(progress, unknown_upto=unknown_upto)
        return True

    def row(self) -> SessionsRow:
        """Return the new row. Beyond the limit, it lacks the oldest of the other sessions."""
        sessions = dict(self._sessions)
        sessions[self._session] = structs.replace(sessions[self._session], upto=self.upto)
        dropped_upto = self._row.dropped_upto
        if len(sessions) > OUTBOX_SESSIONS_MAX:
            oldest = min(sessions.keys() - {self._session})
            del sessions[oldest]
            dropped_upto = max(dropped_upto, oldest)
        return structs.replace(
            self._row,
            sessions=tuple(sessions.values()),
            refusals=tuple(run for run in self._refusals if run.session in sessions),
            dropped_upto=dropped_upto,
        )
