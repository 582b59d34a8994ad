"""Log output: structured events on stderr, as text or as JSON lines.

Decides: the fields of each line: time (UTC), level, logger, event, process, then the event's own
fields. And which warnings and errors `status` and the metrics repeat: all but _NOT_REPEATED.
Keeps true: each event is one write, so that events of several processes do not mix. It is one line,
except that a traceback in text form has several. No line contains a token. Clients cannot fill the
disk: an event that requests can cause has at most LOG_EVENTS_PER_MINUTE_MAX lines a minute.
In and out: each process calls `configure` once. In a node, stderr neither blocks nor fails
(`log_stream.py`). All modules log with `structlog.get_logger("kvp2p.gateway")` and fixed event
words.
"""

from __future__ import annotations

import importlib
import logging
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import TYPE_CHECKING, Final, TextIO

from kvp2p.runtime.secret_hiding import hide_secrets, hide_secrets_in_bytes

if TYPE_CHECKING:
    from structlog.typing import EventDict, Processor

# Lines of one event that requests may cause in the ordinary log of a process. Guess.
LOG_EVENTS_PER_MINUTE_MAX: Final = 60


class _Deferred(ModuleType):
    """A placeholder for a module. It imports the module when an attribute is first used."""

    def __getattr__(self, name: str) -> object:
        return getattr(importlib.import_module(self.__name__), name)


@contextmanager
def _without_rich_and_asyncio() -> Iterator[None]:
    """Keep structlog from importing rich and asyncio while the body of the `with` runs.

    Importing them takes longer than importing structlog itself. structlog needs rich only for
    coloured tracebacks and asyncio only for asynchronous loggers, and kvp2p uses neither. After the
    `with`, both modules can be imported normally.
    """
    kept_out: dict[str, ModuleType | None] = {"rich": None, "asyncio": _Deferred("asyncio")}
    kept_out = {name: module for name, module in kept_out.items() if name not in sys.modules}
    sys.modules.update(kept_out)  # type: ignore[arg-type]  # None prevents the import
    try:
        yield
    finally:
        for name in kept_out:
            del sys.modules[name]


with _without_rich_and_asyncio():
    import structlog

get_logger = structlog.get_logger

_REQUEST_LOGGERS: Final = frozenset({"kvp2p.gateway", "kvp2p.api"})
_LIBRARY_EVENT: Final = "library_message"
LOGGED_PROBLEMS: Final = "kvp2p_node_logged_problems"
PROBLEM_SECONDS: Final = 3_600  # how long a logged problem is reported; guess
_NOT_REPEATED: Final = frozenset(
    (
        # `status` shows these states itself, and only as long as they last.
        *("audit_log_failed", "audit_log_works_again", "bound_to_missing_namespace"),
        *("certificate_unusable", "clock_skewed", "copied_node", "dial_failed", "disk_full"),
        *("diverged", "epoch_changed", "fallen_behind", "master_key_problem", "other_epoch"),
        *("plain_http_allowed", "removed", "two_members_with_one_name", "edge_refused"),
        *("archive_request_failed", "bucket_work_delayed"),
        # Any program that reaches a port can cause these.
        *("edge_link_rejected", "handshake_refused", "join_refused", "library_message"),
        # These need no action, or only tests cause them.
        *("node_lost", "process_was_paused", "signal_ignored", "snapshot_abandoned"),
        *("clock_is_adjustable", "clock_shifted", "stamps_ahead"),
    )
)
# When this process last logged each problem. Events are fixed words, so there are few [I9]. A child
# inherits the problems of the supervisor: that is how a new child reports that the old one died.
_logged_at: dict[str, float] = {}


def problem_samples() -> dict[str, int]:
    """Return a gauge for each problem that this process has logged: 1 if it is recent."""
    since = time.monotonic() - PROBLEM_SECONDS
    # Without any sample, the metric would be missing.
    times = {"value_damaged": since, **_logged_at}
    return {f'{LOGGED_PROBLEMS}{{event="{event}"}}': int(at > since) for event, at in times.items()}


def logged_problems(samples: Mapping[str, float]) -> list[str]:
    """Return the events of the recent problems in the samples of a node."""
    recent = (name for name, value in samples.items() if value and name.startswith(LOGGED_PROBLEMS))
    return sorted(name.split('"')[1] for name in recent)


def _note_problem(_logger: object, _method: str, event: EventDict) -> EventDict:
    if event["level"] not in {"debug", "info"} and event["event"] not in _NOT_REPEATED:
        _logged_at[event["event"]] = time.monotonic()
    return event


def configure(level: str, form: str, process: str, stream: TextIO | None = None) -> None:
    """Set up the logs of this process.

    `level` is debug, info, warning or error. `form` is `console` or `json`. `process` is the
    process name in each line, such as `supervisor`, `node`, `api` or `gateway-1`. `stream` is
    stderr by default. Warnings and errors of libraries use the same output.
    """
    target = sys.stderr if stream is None else stream
    level_number = logging.getLevelNamesMapping()[level.upper()]

    def name_process(_logger: object, _method: str, event: EventDict) -> EventDict:
        event["process"] = process
        return event

    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        _note_problem,
        name_process,
        _name_logger,
        _EventLimit(),
    ]
    last: list[Processor]
    if form == "json":
        last = [
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(default=_plain, sort_keys=False),
        ]
    else:
        # Do not use the tracebacks of rich. They print local variables, which may contain secrets
        # or large values.
        plain = structlog.dev.plain_traceback
        last = [
            structlog.dev.ConsoleRenderer(
                colors=target.isatty(), pad_event_to=24, exception_formatter=plain
            )
        ]
    structlog.configure(
        processors=[*shared, *last],
        wrapper_class=structlog.make_filtering_bound_logger(level_number),
        logger_factory=lambda *names: _LineLogger(target, names[0] if names else "kvp2p"),
        # Loggers must not keep their first configuration, because a child process configures them
        # again after the fork.
        cache_logger_on_first_use=False,
    )
    # hypercorn, trio-websocket and other libraries use the standard library's logging.
    logging.root.handlers = [_Bridge()]
    logging.root.setLevel(max(logging.WARNING, level_number))


class _EventLimit:
    """Drops the surplus lines of an event that requests can cause. Its next line counts them."""

    def __init__(self) -> None:
        self._minute_ends = 0.0
        # By the event word. These words are fixed, so there are few of them.
        self._counts: Counter[str] = Counter()
        self._omitted: Counter[str] = Counter()

    def __call__(self, _logger: object, method: str, event: EventDict) -> EventDict:
        word = event["event"]
        if method == "debug" or not (event["logger"] in _REQUEST_LOGGERS or word == _LIBRARY_EVENT):
            return event
        if (now := time.monotonic()) >= self._minute_ends:
            self._minute_ends = now + 60
            self._counts.clear()
        self._counts[word] += 1
        if self._counts[word] > LOG_EVENTS_PER_MINUTE_MAX:
            self._omitted[word] += 1
            raise structlog.DropEvent
        if word in self._omitted:
            event["omitted"] = self._omitted.pop(word)
        return event


class _LineLogger:
    """Writes each event in one write."""

    def __init__(self, stream: TextIO, name: str) -> None:
        self._stream = stream
        self.name = name

    def msg(self, message: str) -> None:
        self._stream.write(hide_secrets(message) + "\n")
        self._stream.flush()

    debug = info = warning = error = critical = log = msg


class _Bridge(logging.Handler):
    """Passes the standard library's log records to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        logger = structlog.get_logger(record.name)
        words = {logging.DEBUG: "debug", logging.INFO: "info", logging.WARNING: "warning"}
        getattr(logger, words.get(record.levelno, "error"))(
            _LIBRARY_EVENT, message=record.getMessage(), exc_info=record.exc_info or None
        )


def _name_logger(logger: object, _method: str, event: EventDict) -> EventDict:
    event["logger"] = getattr(logger, "name", "kvp2p")
    return event


def _plain(value: object) -> object:
    return hide_secrets_in_bytes(value).hex() if isinstance(value, bytes) else str(value)
