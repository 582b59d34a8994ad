"""Keeps the last report of each edge at a publisher, as the *contact* of that edge.

Reports travel through other edges, which could forge or replay them. So a report counts only if it
is signed by the key in the edge's row, and has a later clock than the last one [E9]. A contact
names its signer, because another member may know that the machine was replaced.

Successive reports also tell for how long an edge has been behind. And if two processes report under
one name in turns, its directory was copied. Contacts stay in memory, and never enter the log.
"""

from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.edges.connection import MS, SILENT_MS
from kvp2p.core.edges.messages import EdgeReport, OutboxReason, decode_signed
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.edges.signatures import Purpose, context, is_signed
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import ClusterId

LATE_EDGES_MAX: Final = 32  # that a member names to the operator; guess
_CLOCK_AHEAD_MS_MAX: Final = 60_000  # of a report; guess
TRUSTED_AHEAD_MS_MAX: Final = 5_000  # an edge overestimates the clock by its round trip; guess
_SIGNER_BYTES: Final = 8  # an edge cannot choose the key of its successor
PROTOCOL_MISMATCH: Final = "edge_protocol_mismatch"
_MISMATCH_NS: Final = 120_000 * MS  # a refused edge dials some member at least once a minute


class Contact(NamedTuple):
    """The last report of an edge that has reached this member.

    heard_ns    when it has arrived
    first_ms    the clock in the first report of the same process
    copied_ms   when two processes last reported under this name in turns, or 0
    behind_ms   for how long all reports have had a lag or a problem, without a silence
    number      it rises with each change of any contact
    """

    report: EdgeReport
    heard_ns: int
    first_ms: int
    previous_instance: bytes = b""
    copied_ms: int = 0
    behind_ms: int = 0
    signer: bytes = b""
    number: int = 0


class ProtocolMismatches:
    """The last edges that were refused for their protocol. They cannot report that themselves."""

    def __init__(self) -> None:
        self._errors: dict[str, tuple[str, int]] = {}  # by edge, each with its time

    def note(self, name: str, error: str, now_ns: int) -> None:
        """Remember the error for an edge that has proved its key."""
        self.forget(name)
        self._errors[name] = (error, now_ns)
        if len(self._errors) > LATE_EDGES_MAX:
            del self._errors[next(iter(self._errors))]

    def forget(self, name: str) -> None:
        """Forget the error for an edge."""
        self._errors.pop(name, None)

    def recent(self, now_ns: int) -> tuple[tuple[str, OutboxReason], ...]:
        """Return the `obstacles` of a `ContactPage`."""
        return tuple(
            (name, OutboxReason.of(PROTOCOL_MISMATCH, error))
            for name, (error, at_ns) in self._errors.items()
            if now_ns < at_ns + _MISMATCH_NS
        )


def signer_of(public_key: bytes) -> bytes:
    """Return what a contact keeps of the key that has signed its report."""
    return public_key[:_SIGNER_BYTES]


class EdgeContacts:
    """`contacts` has the last report of each edge, by name."""

    def __init__(self, directory: Directory) -> None:
        self.contacts: dict[str, Contact] = {}
        self._directory = directory
        self._changes = 0

    def add(self, signed: bytes, cluster: ClusterId, clock_ms: int, now_ns: int) -> None:
        """Note a report. An invalid one is no fault of the link: a relay passes on all of them."""
        try:
            report = decode_signed(signed, EdgeReport)
        except RemoteProtocolError:
            return
        known = self._directory.edges.get(report.name)
        if known is None:
            return
        signer = signer_of(known.row.public_key)
        last = self.contacts.get(report.name)
        latest_ms = clock_ms + _CLOCK_AHEAD_MS_MAX
        is_first = last is None or last.report.clock_ms > latest_ms  # the clock was set back
        earliest_ms = 0 if last is None or is_first else last.report.clock_ms + 1
        if earliest_ms <= report.clock_ms <= latest_ms and is_signed(
            known.row.public_key, context(Purpose.REPORT, cluster), signed
        ):
            if report.clock_ms > clock_ms + TRUSTED_AHEAD_MS_MAX:
                # The clock was set back, and the edge did not know it yet. With this time, the
                # report would hide all later ones.
                report = structs.replace(report, clock_ms=clock_ms)
            contact = Contact(report, now_ns, report.clock_ms, signer=signer)
            self._keep(contact if last is None else _following(last, contact))

    def set_clock_back(self, back_ms: int) -> None:
        """Shift the times of the contacts. Otherwise new reports would look old."""
        for last in list(self.contacts.values()):
            report = structs.replace(last.report, clock_ms=last.report.clock_ms - back_ms)
            self._keep(Contact(report, last.heard_ns, report.clock_ms, signer=last.signer))

    def _keep(self, contact: Contact) -> None:
        self._changes += 1
        self.contacts[contact.report.name] = contact._replace(number=self._changes)


def _following(last: Contact, new: Contact) -> Contact:
    """Return a new contact with what it takes over from the last one."""
    pause_ms = (new.heard_ns - last.heard_ns) // MS
    stays_behind = _is_behind(last.report) and _is_behind(new.report) and pause_ms <= SILENT_MS
    new = new._replace(behind_ms=last.behind_ms + pause_ms if stays_behind else 0)
    if new.report.instance == last.report.instance:
        return last._replace(report=new.report, heard_ns=new.heard_ns, behind_ms=new.behind_ms)
    is_copy = new.report.instance == last.previous_instance
    copied_ms = new.report.clock_ms if is_copy else last.copied_ms
    return new._replace(previous_instance=last.report.instance, copied_ms=copied_ms)


def _is_behind(report: EdgeReport) -> bool:
    return bool(report.lag_ms or report.problem)
