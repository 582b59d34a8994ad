"""The audit log: who did what, with which outcome. Each process of a node has an `AuditLog`.

An operator must be able to trace a change to its token, but requests must not wait for a log. So
the log is written asynchronously. When an operation has ended, `record` puts one line of JSON into
a buffer, and a thread writes it to a file, stdout or syslog (`outputs.py`). If the output fails and
the buffer is full, lines are dropped and counted. The settings can stop changes instead.

Keeps true:
* A line contains no tokens, values or metadata.
* A line is one JSON object in ASCII, with at most LINE_BYTES_MAX bytes. So no client can forge a
  line with a newline in a key.
* Lines that are not written yet take up at most AUDIT_BUFFER_BYTES_MAX [I9].
* Clients without permission cannot fill the log. Each process logs at most
  AUDIT_REFUSALS_PER_MINUTE_MAX refused attempts a minute, whatever their status, and none in the
  second half of the file. It counts the others.
* Sign-ins, and the writes of signed-in tokens, each go to a side file that rotates itself. So they
  cannot fill the main one, or push out each other's lines.
* A revocation is never refused. So its line also goes to the node's own log.
In and out: operations that have ended in, lines out. `require_room` rejects further operations
while the log cannot be written, if the settings say so.

Because of the thread, a full disk, a slow disk or a blocked pipe delays no request. A line is
written a moment after its operation has ended. If the process is killed in this moment, the line is
lost. A line that waits for over WAIT_SECONDS_MAX counts as a failure of the output.
"""

import json
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from time import monotonic
from typing import Final, NamedTuple

import structlog

from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import Version
from kvp2p.core.limits import AUDIT_REFUSALS_PER_MINUTE_MAX, KEY_BYTES_MAX, SUBJECT_CHARS_MAX
from kvp2p.runtime.audit.outputs import Output, RotatingFileOutput, output_of
from kvp2p.runtime.audit.settings import (
    EXCHANGES_FILE,
    SIGNED_IN_FILE,
    AuditSettings,
    parse_destination,
)
from kvp2p.runtime.secret_hiding import hide_secrets_in_bytes, hide_secrets_in_name

# Lines of one process that are not written yet. A bulk write of 10 000 keys has 3 MB of lines.
AUDIT_BUFFER_BYTES_MAX: Final = 16 * 1024 * 1024

_LOG = structlog.get_logger("kvp2p.audit")

# The longest line that a pipe accepts in one piece (PIPE_BUF on Linux).
LINE_BYTES_MAX: Final = 4_096
# How long the thread collects lines before it writes them. Without this, it competes with the
# requests for Python's global lock: a logged read took 245 µs instead of 190 µs (measured).
COLLECT_SECONDS: Final = 0.02
RETRY_SECONDS: Final = 1.0
# A line that waits for longer counts as a failure, although the output has reported none. Guess.
WAIT_SECONDS_MAX: Final = 2.0
WARNING_SECONDS: Final = 60.0  # between two warnings that the log cannot be written
CLOSE_SECONDS: Final = 0.5  # how long the end of a process may wait for the last lines
_LINES_PER_WRITE: Final = 1_000  # guess
_NAME_CHARS_MAX: Final = 40  # of a name that a client made up; guess
_SUBJECT_CHARS_MAX: Final = 512  # room for the longest title, or for settings with nine voters
_REASON_CHARS_MAX: Final = 200  # guess

# The client had no permission, or was over its limit.
_DENIED_STATUSES: Final = frozenset({401, 403, 429})

_JSON = json.JSONEncoder(separators=(",", ":"))


class _Line(NamedTuple):
    """A line that waits since `added_at`. `refusals` is the number of refused attempts that it
    reports, with the omitted ones, or 0 if it is no refusal itself.
    """

    text: bytes
    added_at: float
    refusals: int


class AuditLog:
    """The audit log of one process. `node` is the name of the node.

    `logged` contains the permissions whose use on keys is logged. `file_with_writes` is the path of
    the log, if it is a file that has the writes of keys. With an `output`, this is a side log.
    """

    def __init__(
        self,
        settings: AuditSettings,
        directory: Path,
        node: str,
        clock: Callable[[], float] = monotonic,
        output: Output | None = None,
    ) -> None:
        self.logged = {
            "none": frozenset[Permission](),
            "writes": frozenset({Permission.WRITE}),
            "all": frozenset({Permission.READ, Permission.WRITE}),
        }[settings.keys]
        path = settings.file_with_writes
        self.file_with_writes = directory / path if path else None
        self._side_logs: dict[str, AuditLog] = {}
        if output is None and settings.signed_in_bytes_max:
            for name in (SIGNED_IN_FILE, EXCHANGES_FILE):
                file = RotatingFileOutput(directory / name, settings.signed_in_bytes_max)
                self._side_logs[name] = AuditLog(settings, directory, node, clock, file)
        self._is_file = parse_destination(settings.to).kind == "file"
        self._stops_writes = settings.when_full == "stop_writes"
        self._node = node
        self._output: Output = output or output_of(settings, directory)
        self._clock = clock
        self._second = 0  # the unix second that `_second_text` shows
        self._second_text = ""
        self._minute_ends = 0.0
        self._refusals = 0  # in this minute
        self._thread: threading.Thread | None = None
        # The thread and the other methods share the fields below.
        self._changed = threading.Condition()
        self._lines: deque[_Line] = deque()
        self._buffered_bytes = 0
        self._omitted = 0  # refused attempts without a line, since the last line
        self._is_closing = False
        self._error = ""  # why the last write failed
        self._written = 0
        self._dropped = 0
        self._is_failure_reported = False
        self._warn_at = 0.0
        if self._stops_writes and output is None:
            # Find out whether the log can be written before the first change is applied.
            self.record(BEGIN_LOG, "done", subject=f"process {os.getpid()}")

    def record(
        self,
        operation: Operation,
        outcome: str,
        *,
        address: str = "",
        token: Token | None = None,
        namespace: str = "",
        key: bytes | None = None,
        subject: str = "",
        status: int = 0,
        version: Version | None = None,
        reason: str = "",
        is_unverified: bool = False,
    ) -> None:
        """Log an operation that has ended. This never waits, and never raises.

        `outcome` is `done`, `queued`, `unchanged`, `not_found`, `refused` or `unknown`. `namespace`
        is an id, or the name that the client used. `subject` is what was changed, such as the id of
        a token or the name of a member. `status` is the HTTP status, or 0 if there was no request.
        `version` is that of a key that was written. `reason` says why a sign-in was refused.
        With `is_unverified`, only an edge says that `token` has made the write.
        """
        is_refusal = _is_refusal(operation, outcome)
        omitted = 0
        if is_refusal or self._omitted:
            with self._changed:
                if is_refusal and not self._count_refusal():
                    self._omitted += 1
                    return
                omitted, self._omitted = self._omitted, 0
        now = self._time()
        signed_in = "" if token is None else shorten(token.subject, SUBJECT_CHARS_MAX)
        who = "claimed_as" if is_unverified else "signed_in_as"
        proven = None if is_unverified else token
        fields: dict[str, object] = {
            "time": now,
            "node": self._node,
            "address": address,
            "token_id": "" if proven is None else proven.token_id,
            "token_name": "" if proven is None else hide_secrets_in_name(proven.name),
            who: signed_in,
            "rule": "" if token is None else token.rule,
            "operation": operation.name,
            "namespace": shorten(namespace),
            "key": "" if key is None else _format_key(key),
            "version": "" if version is None else version.hex(),
            "subject": shorten(subject, _SUBJECT_CHARS_MAX),
            "outcome": outcome,
            "status": status,
            "reason": shorten(reason, _REASON_CHARS_MAX),
            "omitted_refusals": omitted,
        }
        fields = {name: value for name, value in fields.items() if value}
        document = _encode(fields)
        if subject and (is_refusal or len(document) >= LINE_BYTES_MAX):
            fields["subject"] = shorten(subject, 2 * _NAME_CHARS_MAX)
            document = _encode(fields)
        if signed_in and len(document) >= LINE_BYTES_MAX:
            fields[who] = shorten(signed_in)
            document = _encode(fields)
        for optional in ("token_name", "subject", "rule", who):
            # A key of control characters leaves too little room for long names in other scripts.
            if len(document) >= LINE_BYTES_MAX:
                fields.pop(optional, None)
                document = _encode(fields)
        line = self._output.encode(now, operation.name, document, is_refused=outcome == "refused")
        if operation.revokes and not is_refusal:
            (_LOG.warning if self._is_full else _LOG.info)("access_revoked", **fields)
        self._add(_Line(line, monotonic(), 1 + omitted if is_refusal else 0))

    def _time(self) -> str:
        """Return the current time with microseconds. The rest is formatted once a second."""
        second, rest_ns = divmod(time.time_ns(), 1_000_000_000)
        if second != self._second:
            self._second = second
            self._second_text = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
        return f"{self._second_text}.{rest_ns // 1_000:06}Z"

    def may_log(self, operation: Operation, status: int | None = None) -> bool:
        """Return whether an operation is logged if it ends with this status, or with any status."""
        if operation.permission is None:
            return not operation.only_reads or status is None or status in _DENIED_STATUSES
        return operation.permission in self.logged

    def logs_for(
        self, operation: Operation, token: Token | None, status: int | None = None
    ) -> tuple[AuditLog, ...]:
        """Return the logs that get an operation of a token. `status` is as for `may_log`."""
        is_sign_in = operation is SIGN_IN  # one with an invalid JWT has no token
        has_side_file = is_sign_in or operation.permission is Permission.WRITE
        if token and token.subject and has_side_file and self._side_logs:
            side = self._side_logs[EXCHANGES_FILE if is_sign_in else SIGNED_IN_FILE]
            # Stdout and syslog have no size, and their reader expects all lines there.
            return (side,) if self._is_file and not self.logged else (self, side)
        return (self,) if self.may_log(operation, status) else ()

    def _count_refusal(self) -> bool:
        """Count a refusal against the limit of this minute. Return whether it may be logged."""
        now = self._clock()
        if now >= self._minute_ends:
            self._minute_ends = now + 60
            self._refusals = 0
        self._refusals += 1
        # While the log cannot be written, keep the buffer for operations that were carried out.
        return self._refusals <= AUDIT_REFUSALS_PER_MINUTE_MAX and not self._failure

    def _add(self, line: _Line) -> None:
        with self._changed:
            if self._buffered_bytes + len(line.text) > AUDIT_BUFFER_BYTES_MAX:
                self._dropped += 1
                return
            if not self._lines:
                self._changed.notify()
            self._lines.append(line)
            self._buffered_bytes += len(line.text)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="audit-log", daemon=True)
            self._thread.start()

    @property
    def _failure(self) -> str:
        """Why the log cannot be written, or ""."""
        with self._changed:
            waited_s = monotonic() - self._lines[0].added_at if self._lines else 0.0
        is_stuck = waited_s > WAIT_SECONDS_MAX
        return self._error or (f"a line has waited for {waited_s:.0f} s" if is_stuck else "")

    @property
    def _is_full(self) -> bool:
        return bool(self._failure) or self._buffered_bytes > AUDIT_BUFFER_BYTES_MAX // 2

    def refuses(self, operation: Operation) -> bool:
        """Return whether `require_room` would refuse a change of this kind now."""
        return self._stops_writes and self.may_log(operation) and self._is_full

    def require_room(self) -> None:
        """Raise RequestError if the next operation must not begin, because it cannot be logged.

        Do not call this for an operation that `revokes`.
        """
        if self._stops_writes and self._is_full:
            raise RequestError(
                "audit_log_unavailable",
                "nothing was written, because this node cannot write its audit log; "
                "see the log of the node",
            )

    def samples(self) -> dict[str, int]:
        """Return the metrics. Also log a failure, because the thread may be blocked."""
        self._report_failure()
        sides = sum((Counter(log.samples()) for log in self._side_logs.values()), Counter[str]())
        failing = "kvp2p_audit_failing_processes"
        counts = {
            "kvp2p_audit_lines_total": self._written,
            "kvp2p_audit_dropped_lines_total": self._dropped,
        }
        sums = {name: count + sides[name] for name, count in counts.items()}
        return sums | {failing: int(bool(self._failure or sides[failing]))}

    def close(self) -> None:
        """Write the last lines, but wait no longer than CLOSE_SECONDS for each output."""
        for log in self._side_logs.values():
            log.close()
        with self._changed:
            self._is_closing = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(CLOSE_SECONDS)
        if self._lines:
            _LOG.error("audit_lines_lost", lines=len(self._lines), reason=self._failure)

    # --- the thread

    def _run(self) -> None:
        while self._wait_for_lines():
            with self._changed:
                lines = tuple(islice(self._lines, _LINES_PER_WRITE))
            lines = self._without_surplus_refusals(lines)
            if not lines:
                continue
            try:
                count = self._output.write([line.text for line in lines])
                failure = ""
            except OSError as error:
                count = 0
                failure = error.strerror or str(error)
            with self._changed:
                for _ in range(count):
                    self._buffered_bytes -= len(self._lines.popleft().text)
                self._written += count
                self._error = failure
            self._report_failure()
            if failure:
                with self._changed:
                    if self._changed.wait_for(lambda: self._is_closing, RETRY_SECONDS):
                        break
        self._output.close()

    def _without_surplus_refusals(self, lines: tuple[_Line, ...]) -> tuple[_Line, ...]:
        """Drop the refusals that the output has no room for. `lines` are the first of `_lines`."""
        if not any(line.refusals for line in lines):
            return lines
        room = self._output.room_for_refusals()
        kept = []
        omitted = 0
        for line in lines:
            if line.refusals and len(line.text) > room:
                omitted += line.refusals
            else:
                kept.append(line)
                room -= len(line.text)
        with self._changed:
            self._omitted += omitted
            for _ in lines:
                self._buffered_bytes -= len(self._lines.popleft().text)
            self._lines.extendleft(reversed(kept))
            self._buffered_bytes += sum(len(line.text) for line in kept)
            if not self._lines:
                self._error = ""  # no later write would clear it
        return tuple(kept)

    def _wait_for_lines(self) -> bool:
        """Wait until there are lines to write. Return False when the log is closed."""
        with self._changed:
            while not self._lines:
                if self._is_closing:
                    return False
                self._changed.wait()
            is_urgent = self._is_closing or len(self._lines) >= _LINES_PER_WRITE
        if not is_urgent:
            time.sleep(COLLECT_SECONDS)
        return True

    def _report_failure(self) -> None:
        """Warn when the log cannot be written, and say when it can be written again."""
        now = self._clock()
        failure = self._failure
        if failure and now >= self._warn_at:
            self._warn_at = now + WARNING_SECONDS
            self._is_failure_reported = True
            _LOG.error(
                "audit_log_failed",
                reason=failure,
                effect="operations that must be logged are refused"
                if self._stops_writes
                else "lines are dropped when the buffer in memory is full",
            )
        elif self._is_failure_reported and not failure:
            self._is_failure_reported = False
            _LOG.warning("audit_log_works_again", lines_dropped=self._dropped)


def _is_refusal(operation: Operation, outcome: str) -> bool:
    """Return whether an attempt has done nothing. The read of a missing key is still a read."""
    if operation is JOIN_MEMBER:
        return outcome != "done"  # even an unknown outcome needs no valid join token
    return outcome in {"refused", "unchanged"} or (
        outcome == "not_found" and operation is not GET_KEY
    )


def shorten(text: str, chars_max: int = _NAME_CHARS_MAX) -> str:
    """Return a text without secrets, cut after `chars_max` characters."""
    shown = hide_secrets_in_name(text)
    return shown if len(shown) <= chars_max else shown[:chars_max] + "..."


def _format_key(key: bytes) -> str:
    """Return a key without secrets, cut after KEY_BYTES_MAX bytes."""
    return hide_secrets_in_bytes(key)[:KEY_BYTES_MAX].decode("utf-8", "backslashreplace")


def _encode(fields: dict[str, object]) -> bytes:
    return _JSON.encode(fields).encode("ascii")


# The outcome of an operation whose write ended in this way.
OUTCOMES: Final = {Ending.ACKED: "done", Ending.REFUSED: "refused", Ending.UNKNOWN: "unknown"}


class Operation(NamedTuple):
    """An operation. `permission` is the one that it needs on keys, or None for administration.

    Changes of namespaces, tokens, accounts, members, settings and the leadership are always logged.
    Reading about them is logged only if it was refused. For keys, the settings decide.
    An operation that `revokes` takes access away. It works even while the log is full.
    """

    name: str
    permission: Permission | None = None
    only_reads: bool = False
    revokes: bool = False


GET_KEY: Final = Operation("key.get", Permission.READ, only_reads=True)
LIST_KEYS: Final = Operation("key.list", Permission.READ, only_reads=True)
KEY_HISTORY: Final = Operation("key.history", Permission.READ, only_reads=True)
WATCH_KEYS: Final = Operation("key.watch", Permission.READ, only_reads=True)
CREATE_URL_TOKEN: Final = Operation("url_token.create", Permission.READ, only_reads=True)
EVALUATE_FLAG: Final = Operation("flag.evaluate", Permission.READ, only_reads=True)
PUT_KEY: Final = Operation("key.put", Permission.WRITE)
DELETE_KEY: Final = Operation("key.delete", Permission.WRITE)

LIST_OUTBOX: Final = Operation("outbox.list", only_reads=True)
RETRY_QUEUED: Final = Operation("outbox.retry")
DROP_QUEUED: Final = Operation("outbox.drop")

CREATE_NAMESPACE: Final = Operation("namespace.create")
RENAME_NAMESPACE: Final = Operation("namespace.rename")
DELETE_NAMESPACE: Final = Operation("namespace.delete")
UNDELETE_NAMESPACE: Final = Operation("namespace.undelete")
DELETE_NAMESPACE_FOREVER: Final = Operation("namespace.delete_forever")
AWAIT_ARRIVAL: Final = Operation("namespace.wait", only_reads=True)
LIST_NAMESPACES: Final = Operation("namespace.list", only_reads=True)

CREATE_TOKEN: Final = Operation("token.create")
GRANT_TO_TOKEN: Final = Operation("token.grant")
REVOKE_TOKEN: Final = Operation("token.revoke", revokes=True)
RECOVER_TOKEN: Final = Operation("token.recover")
LIST_TOKENS: Final = Operation("token.list", only_reads=True)
SIGN_IN: Final = Operation("token.sign_in")
SIGN_OUT: Final = Operation("token.sign_out", revokes=True)

ADD_TRUST: Final = Operation("trust.add")
SET_TRUST_KEYS: Final = Operation("trust.set_keys")
REMOVE_TRUST: Final = Operation("trust.remove", revokes=True)
LIST_TRUST: Final = Operation("trust.list", only_reads=True)

CREATE_ACCOUNT: Final = Operation("account.create")
CHANGE_QUOTA: Final = Operation("quota.change")
LIST_ACCOUNTS: Final = Operation("account.list", only_reads=True)

CREATE_JOIN_TOKEN: Final = Operation("join_token.create")
REVOKE_JOIN_TOKEN: Final = Operation("join_token.revoke", revokes=True)
LIST_JOIN_TOKENS: Final = Operation("join_token.list", only_reads=True)
JOIN_EDGE: Final = Operation("edge.join")
ROTATE_AUTHORITY: Final = Operation("authority.rotate", revokes=True)
FINALIZE: Final = Operation("cluster.finalize")
START_ARCHIVE: Final = Operation("archive.start")
STOP_ARCHIVE: Final = Operation("archive.stop")
CHANGE_BUCKET: Final = Operation("bucket.set")
CHANGE_STORAGE: Final = Operation("namespace.storage")
CHANGE_FLAGS: Final = Operation("namespace.flags")
CHANGE_NAMESPACE_QUOTA: Final = Operation("namespace.quota")
JOIN_MEMBER: Final = Operation("member.join")
REMOVE_MEMBER: Final = Operation("member.remove", revokes=True)
SET_SITE: Final = Operation("site.set")
REMOVE_SITE: Final = Operation("site.remove", revokes=True)
SET_EDGE: Final = Operation("edge.set")
REMOVE_EDGE: Final = Operation("edge.remove", revokes=True)
FORGET_EDGE: Final = Operation("edge.forget")
REWIND_EDGES: Final = Operation("edge.rewind")
ADOPT_EDGES: Final = Operation("edge.adopt")
IMPORT_OUTBOX: Final = Operation("outbox.import")
CHANGE_SETTINGS: Final = Operation("settings.change")
MOVE_LEADER: Final = Operation("leader.move")
FORCE_LEADER: Final = Operation("leader.force")
REJOIN: Final = Operation("leader.rejoin")
PROXY_COMMAND: Final = Operation("leader.proxy")
EXPORT_JOURNAL: Final = Operation("journal.export")  # always logged: it reads all accounts' values
DISCARD_JOURNAL: Final = Operation("journal.discard")
BEGIN_TO_LEAD: Final = Operation("leader.begin")
STOP_LEADING: Final = Operation("leader.end")
BEGIN_LOG: Final = Operation("log.begin")
SHOW_CLUSTER: Final = Operation("cluster.show", only_reads=True)


def outcome_of(status: int) -> str:
    """Return the outcome of an operation that got this HTTP status."""
    if status < 400:
        return "queued" if status == 202 else "done"
    return {404: "not_found", 500: "unknown", 504: "unknown"}.get(status, "refused")
