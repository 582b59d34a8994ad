"""`kvp2p watch`: print changes as JSON lines, or run a command for each.

Decides: a command that fails ends the watch, because later changes may depend on the failed one.
Keeps true: keys and values never become part of a shell command. They reach it in environment
variables and on stdin. Commands run one after another, in the order of the changes.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Final

from kvp2p.cli.admin.members import other_data_urls, trusting_members
from kvp2p.cli.options.keys import Namespace, Prefix
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import with_session
from kvp2p.client import Change, RequestFailed, Unavailable
from kvp2p.core.limits import WATCH_TITLE_WAIT_SECONDS
from kvp2p.tools.bulk.spool import SpooledValue, open_spool
from kvp2p.tools.failures import EXEC_FAILED, INTERRUPTED, Failure, usage
from kvp2p.tools.output import escaped, say, value_fields, without_none
from kvp2p.tools.session import Session
from kvp2p.tools.sync.hooks import describe_exit, reap_orphans

if TYPE_CHECKING:
    from kvp2p.client.client import Client

RETRY_PAUSE_S: Final = 2.0  # between attempts to read a large value; guess


@with_session
def watch(
    session: Session,
    namespace: Namespace,
    prefix: Prefix = "",
    after: Annotated[
        str | None,
        Option(help="Continue after the line that had this position.", metavar="POSITION"),
    ] = None,
    skip_existing: Annotated[
        bool, Option("--skip-existing", help="Leave out the keys that exist already.")
    ] = False,
    command: Annotated[
        str | None,
        Option(
            "--exec",
            help="Run this shell command for each change, instead of printing it.",
            metavar="COMMAND",
        ),
    ] = None,
) -> None:
    """Print the keys that exist, and then every change. Each is a line of JSON. Ctrl-C ends it.

    The field "event" of a line is one of these:
      put      with key, version, size, metadata, expires_at and value. Other bytes than
               UTF-8 have "base64": true
      delete   with key and version
      expired  with key and version
      skipped  with key and version: this version is gone, and another line has a newer one
      ready    the watch has caught up: at the start, and after each break
      reset    changes were missed: forget all keys; the current ones follow
      caught_up  the lines with "catching_up": true have ended. They showed outdated states
    "more": true means that the next line belongs to the same atomic write.
    After a break, the watch reconnects and misses nothing, also at another node.

    With --exec, the command runs for each event but ready, caught_up and skipped, one after
    another. It gets the value on stdin, and the variables KVP2P_EVENT, KVP2P_NAMESPACE, KVP2P_KEY,
    KVP2P_VERSION, KVP2P_METADATA (JSON), KVP2P_EXPIRES_AT, KVP2P_POSITION and KVP2P_CATCHING_UP
    (1 if the change may be long outdated). Some may be empty.
    If it fails, the watch ends with exit code 7, and says how to repeat this change.
    To ignore failures, end the command with `|| true`.

    Examples:
      kvp2p watch settings --prefix flags/
      kvp2p watch settings --skip-existing --exec 'echo "$KVP2P_KEY: $KVP2P_EVENT $(cat)"'
      kvp2p watch settings --url https://10.0.0.1:8787,https://10.0.0.2:8787
    """
    if command is not None and not command.strip():
        usage("--exec must not be empty")
    outage = _Outage()
    urls = dict.fromkeys((*session.urls, *(other_data_urls(session) or ())))
    with replace(trusting_members(session, urls), urls=tuple(urls)).client() as client:
        events = client.watch(
            namespace,
            prefix,
            values=True,
            # --exec first collects all existing keys, so it reads each large value only later.
            large_values=command is None,
            after=after,
            skip_existing=skip_existing,
            on_break=outage.report,
        )
        try:
            if command is None:
                _print_lines(outage.follow(events))
            else:
                _run_for_each(command, client, namespace, outage.follow(events), after)
        except KeyboardInterrupt:
            raise SystemExit(INTERRUPTED) from None  # the usual end of a watch needs no message
        finally:
            events.close()


class _Outage:
    """Reports on stderr when a break begins and ends."""

    def __init__(self) -> None:
        self._is_reported = False

    def report(self, failure: Unavailable) -> None:
        if not self._is_reported:
            say(f"The watch was cut off, and tries again: {failure}")
        self._is_reported = True

    def follow(self, events: Iterable[Change]) -> Iterator[Change]:
        for change in events:
            if self._is_reported:
                say("The watch has reconnected.")
            self._is_reported = False
            yield change


def _print_lines(events: Iterable[Change]) -> None:
    for change in events:
        line: dict[str, Any] = {
            "event": change.event,
            "key": change.key or None,
            "version": change.version or None,
            "size": change.size,
            "metadata": change.metadata,
            "headers": change.headers or None,
            "expires_at": change.expires_at,
            **({} if change.value is None else value_fields(change.value)),
            "more": change.has_more or None,
            "catching_up": change.is_catching_up or None,
            "position": change.position,
        }
        # ASCII only, so that a key or value cannot control the terminal.
        sys.stdout.write(json.dumps(without_none(line), separators=(",", ":")) + "\n")
        sys.stdout.flush()


def _run_for_each(
    command: str, client: Client, namespace: str, events: Iterable[Change], after: str | None
) -> None:
    for change in _with_whole_states(events, begins_with_state=after is None):
        if "\0" in change.key:
            say(f"Skipped the key '{escaped(change.key)}': a variable cannot contain NUL.")
        elif (value := _value_of(client, namespace, change)) is None:
            say(
                f"Skipped the version {change.version} of '{escaped(change.key)}': it was replaced."
            )
        elif change.event not in ("ready", "caught_up"):
            problem = _run(command, namespace, change, value)
            if problem:
                where = f" of '{escaped(change.key)}'" if change.key else ""
                raise Failure(
                    EXEC_FAILED,
                    "exec_failed",
                    f"the command {problem} for the {change.event}{where}",
                    f"To repeat this change, use --after {after}" if after else "",
                    {"position": after},
                )
        after = change.position


def _with_whole_states(events: Iterable[Change], *, begins_with_state: bool) -> Iterator[Change]:
    """Yield the events, but read the existing keys to their end before yielding the first.

    A node disconnects a slow reader, and then sends all existing keys again. So a slow command
    would never get through a large namespace.
    """
    events = iter(events)
    if begins_with_state:
        yield from _whole_state(events, None)
    for change in events:
        yield from _whole_state(events, change) if change.event == "reset" else [change]


def _whole_state(events: Iterator[Change], reset: Change | None) -> Iterator[Change]:
    """Read the events up to `ready`, and then yield them. Their values wait in a spool [I9].

    No `reset` is yielded before the first keys, even after a reconnect: the command has seen no
    keys yet.
    """
    while True:
        with open_spool() as spool:
            held: list[tuple[Change, SpooledValue | None]] = [(reset, None)] if reset else []
            while (change := next(events, None)) and change.event not in ("ready", "reset"):
                value = None if change.value is None else spool.add(change.value)
                held.append((replace(change, value=None), value))
            if change is None:
                return
            if change.event == "ready":
                for earlier, value in held:
                    yield replace(earlier, value=value.read()) if value else earlier
                yield change
                return
            reset = reset and change


def _value_of(client: Client, namespace: str, change: Change) -> bytes | None:
    """Return the stdin for an event. Return None for a version that is gone; another event has
    the newer write.
    """
    if change.event == "skipped":
        return None
    if change.event != "put" or change.value is not None:
        return change.value or b""
    title_deadline = time.monotonic() + WATCH_TITLE_WAIT_SECONDS
    while True:
        try:
            version = change.version
            found = client.find(namespace, change.key, version=version, min_version=version)
            return None if found is None else found.value
        except Unavailable as failure:
            say(f"The value of '{escaped(change.key)}' cannot be read yet: {failure}")
            time.sleep(RETRY_PAUSE_S)
        except RequestFailed as failure:
            if failure.code == "version_lost":
                return None
            if not failure.is_missing_namespace or time.monotonic() >= title_deadline:
                raise
            time.sleep(RETRY_PAUSE_S)


def _run(command: str, namespace: str, change: Change, value: bytes) -> str:
    """Run the command for one event. Return how it has failed, or "" if it has not."""
    variables = {
        "KVP2P_EVENT": change.event,
        "KVP2P_NAMESPACE": namespace,
        "KVP2P_KEY": change.key,
        "KVP2P_VERSION": change.version,
        "KVP2P_METADATA": "" if change.metadata is None else json.dumps(change.metadata),
        "KVP2P_EXPIRES_AT": str(change.expires_at or ""),
        "KVP2P_POSITION": change.position or "",
        "KVP2P_CATCHING_UP": "1" if change.is_catching_up else "",
    }
    try:
        status = subprocess.run(  # noqa: S602  the user's own command, unchanged
            command, shell=True, input=value, env=os.environ | variables, check=False
        ).returncode
    except OSError as error:
        return f"could not start ({error.strerror})"
    reap_orphans()
    return describe_exit(status)
