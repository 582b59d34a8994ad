"""The report of a machine: `kvp2p sync --reports` writes it, and `kvp2p rollout` reads it.

Decides:
* A report is a plain put with a lifetime, so it passes an edge that may only write.
* Behind an edge, its key is `SITE/NAME`, so a write prefix can reserve it for that site.
Keeps true: a report that cannot be written never delays the files, and delays the end only briefly.
In and out: `Reporter` gets each new report, and its thread sends the newest one.
"""

from __future__ import annotations

import re
import secrets
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from kvp2p.client import OutcomeUnknown, RequestFailed
from kvp2p.core.formats import MapStruct
from kvp2p.schema.names import NAME_PATTERN
from kvp2p.tools.output import say

if TYPE_CHECKING:
    from kvp2p.client.client import Client

MESSAGE_CHARS_MAX: Final = 1_500  # a sentence, and the output of a hook
_RENEWALS_PER_LIFETIME: Final = 3  # so one may be lost
_RETRY_PAUSE_S: Final = 1.0  # guess
_END_WAIT_S: Final = 5.0  # `docker stop` kills after 10 s
# A rollout that is continued on the next morning must still find the clean end.
_ENDED_LIFETIME_S: Final = 86_400
_SITE_NAME: Final = re.compile(NAME_PATTERN)


class LastRefusal(MapStruct, frozen=True):
    """What `refused` and `rollouts` of an earlier report had."""

    message: str = field(name="message")
    rollouts: dict[str, str] = field(name="rollouts")


class SyncReport(MapStruct, frozen=True):
    """The value of a report, as JSON. Its key has the site and the name of the machine.

    `running` has each namespace, with the version of the newest key in the files, or null.
    `refused` says why the files are not those of the last state that the machine has tried.
    `rollouts` has the version that the reserved key of each rollout had in that state.
    `waiting` says why the machine gets no newer state. `edge` is the edge that it uses.
    `process` is random, and new at each start. `sync --once` has none.
    `last_refusal` is for the console: the undo of a rollout ends a refusal within a second.

    After a clean end, `ended` replaces `running`. So no later roll call waits for the machine.
    """

    running: dict[str, str | None] = field(name="running")
    refused: str | None = field(name="refused", default=None)
    rollouts: dict[str, str] = field(name="rollouts", default_factory=dict)
    waiting: str | None = field(name="waiting", default=None)
    edge: str | None = field(name="edge", default=None)
    ended: dict[str, str | None] | UnsetType = field(name="ended", default=UNSET)
    process: str | UnsetType = field(name="process", default=UNSET)
    last_refusal: LastRefusal | UnsetType = field(name="last_refusal", default=UNSET)

    @property
    def has_ended(self) -> bool:
        return self.ended is not UNSET

    @property
    def versions(self) -> dict[str, str | None]:
        """The versions in the files, also after the end."""
        return self.running if self.ended is UNSET else self.ended


def parse_report(value: bytes) -> SyncReport | None:
    """Return the report in a value, or None if it is something else."""
    try:
        return msgspec.json.decode(value, type=SyncReport)
    except ValueError, RecursionError:
        return None


def site_in(key: str) -> str | None:
    """Return the site that the key of a report names. `HOSTNAME:/etc/till` names none."""
    site, slash, _ = key.partition("/")
    return site if slash and _SITE_NAME.match(site) else None


class Reporter:
    """Writes the reports of one machine. A `name` that has a site already is the whole key."""

    def __init__(self, client: Client, namespace: str, name: str, lifetime_s: int) -> None:
        self._client = client
        self._namespace = namespace
        self._name = name
        self._key = name  # until an edge names its site
        self._last_key: str | None = None  # of the last report that was stored
        self._lifetime_s = lifetime_s
        self._report: SyncReport | None = None
        self._is_due = threading.Event()
        self._process = secrets.token_hex(4)
        self._is_failing = False
        self._is_end_sent = threading.Event()

    def update(self, report: SyncReport) -> None:
        """Let the thread send a report at once if it differs. The first call starts the thread."""
        earlier, self._report = self._report, replace(report, process=self._process)
        if earlier is None:
            threading.Thread(target=self._renew, daemon=True).start()
        elif self._report != earlier:
            self._is_due.set()

    def end(self) -> None:
        """Let the thread send a last report, which says that this process ends cleanly."""
        if (last := self._report) is not None:
            self.update(replace(last, running={}, ended=last.running))
            if not self._is_end_sent.wait(_END_WAIT_S):
                say(f"Warning: the report {self._key} does not say that this machine has ended.")

    def _renew(self) -> None:
        while True:
            self._is_due.clear()
            report = self._report
            assert report is not None
            if (is_sent := self.send(report)) and report.has_ended:
                self._is_end_sent.set()
                return
            renewal_s = self._lifetime_s / _RENEWALS_PER_LIFETIME
            self._is_due.wait(renewal_s if is_sent else _RETRY_PAUSE_S)

    def send(self, report: SyncReport) -> bool:
        """Write a report now, and return whether it is stored."""
        ends_in_rollout = report.has_ended and report.rollouts
        try:
            node = self._client.health()
            if node.site is not None and site_in(self._name) is None:
                self._key = f"{node.site}/{self._name}"
            self._client.put(
                self._namespace,
                self._key,
                msgspec.json.encode(replace(report, edge=node.name if node.is_edge else None)),
                headers={"content-type": "application/json"},
                expires_in_s=_ENDED_LIFETIME_S if ends_in_rollout else self._lifetime_s,
            )
            self._delete_moved_report()
        except RuntimeError:  # the command has given up its last report, and closed the client
            if not report.has_ended:
                raise
            return False
        except (RequestFailed, OutcomeUnknown) as error:
            if not self._is_failing:
                say(f"Warning: the report {self._key} cannot be written: {error}")
            self._is_failing = True
            return False
        if self._is_failing:
            say("The report is written again.")
        self._is_failing = False
        return True

    def _delete_moved_report(self) -> None:
        """A report under an earlier key would look like a silent machine."""
        last, self._last_key = self._last_key, self._key
        if last is not None and last != self._key:
            with suppress(RequestFailed, OutcomeUnknown):  # it then expires
                self._client.delete(self._namespace, last)
