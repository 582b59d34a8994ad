"""Reads keys as they were at an earlier time, for `kvp2p undo` and `export --at`.

Keeps true: the earlier state is exact, or the read fails and names the other ways to get it. The
node decides that. Values wait in a spool, not in memory [I9].
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from kvp2p.client import KeyAt, ValueInfo
from kvp2p.core.ids import Version, version_ms
from kvp2p.schema.status.wording import counted, format_time
from kvp2p.tools.bulk.reads import find_large, pages_ahead
from kvp2p.tools.bulk.spool import Spool, SpooledValue
from kvp2p.tools.bulk.writes import RETRY_S, expires_too_soon
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import count_progress
from kvp2p.tools.reserved_keys import is_reserved
from kvp2p.tools.session import Session, is_version
from kvp2p.tools.times import parse_past_time

Point = int | str  # a time in unix milliseconds, or a version
_Take = Callable[[str, bytes, ValueInfo], None]  # gets a key and one of its values


def point_of(text: str) -> Point:
    """Return the version or the time in an option. Raises Failure for a time in the future."""
    return text if is_version(text) else parse_past_time(text)


@dataclass(slots=True)
class PastKeys:
    """Keys at a point, and now. `version` is the latest write when the last page was read.

    The small values are not in `keys`, but in `values`, by key and version.
    """

    namespace: str
    point: Point
    prefix: str
    keys: list[KeyAt] = field(default_factory=list)
    values: dict[tuple[str, str], SpooledValue] = field(default_factory=dict)
    version: str = ""

    def lacks(self, names: list[str]) -> Failure:
        message = (
            f"the history of this node lacks the earlier value of {counted(len(names), 'key')}, "
            f"such as {names[0]!r}"
        )
        advice = _other_ways(self.namespace, self.point, self.prefix)
        return Failure(REFUSED, "history_too_short", message, advice)


def keys_at(
    session: Session,
    namespace: str,
    point: Point,
    prefix: str,
    *,
    changed: bool,
    spool: Spool | None,
) -> PastKeys:
    """Return the keys that had a value at a point, or with `changed` the keys changed since.

    With a `spool`, also read the small values. Raises Failure unless the node has each earlier one.
    """
    past = PastKeys(namespace, point, prefix)

    def spooled(name: str, info: ValueInfo | None) -> ValueInfo | None:
        if spool is None or info is None or info.value is None:
            return info
        past.values[name, info.version] = spool.add(info.value)
        return ValueInfo(
            info.version, info.size, info.metadata, info.expires_at, info.has_value, info.headers
        )

    with (
        with_advice_for_short_history(namespace, point, prefix),
        session.client(RETRY_S) as client,
        count_progress("comparing", None) as advance,
    ):
        has_values = spool is not None
        read = partial(client.list_at, namespace, point, prefix, changed=changed, values=has_values)
        for page in pages_ahead(lambda cursor: read(cursor=cursor)):
            past.version = page.version
            for key in page.keys:
                if changed and is_reserved(key.name):
                    continue  # an undo must neither revive nor remove the state of a rollout
                now = spooled(key.name, key.now) if changed else None
                past.keys.append(KeyAt(key.name, spooled(key.name, key.then), now))
                advance()
    if lacking := [key.name for key in past.keys if key.then and not key.then.has_value]:
        raise past.lacks(lacking)
    return past


def find_earlier(session: Session, past: PastKeys, take: _Take, *, is_shown: bool = True) -> None:
    """Call `take` with each earlier value, in order. Raises Failure if the history has dropped one.

    A large value that has expired meanwhile is left out.
    """
    wanted = {key.name: key.then for key in past.keys if key.then}
    missing = find_versions(session, past, wanted, take, is_shown=is_shown)
    if lacking := [name for name in missing if not expires_too_soon(wanted[name].expires_at)]:
        raise past.lacks(lacking)


def find_versions(
    session: Session,
    past: PastKeys,
    wanted: Mapping[str, ValueInfo],
    take: _Take,
    *,
    is_shown: bool = True,
) -> list[str]:
    """Call `take` with the value of each version that can still be read. Return the other keys."""
    missing = []
    with (
        session.client(RETRY_S) as client,
        count_progress("reading", len(wanted), is_shown=is_shown) as advance,
    ):
        for name, info in wanted.items():
            if (small := past.values.get((name, info.version))) is not None:
                take(name, small.read(), info)
            elif found := find_large(
                client, past.namespace, name, version=info.version, min_version=info.version
            ):
                take(name, found.value, info)
            else:
                missing.append(name)
            advance()
    return missing


@contextmanager
def with_advice_for_short_history(namespace: str, point: Point, prefix: str) -> Iterator[None]:
    """Add the other ways to the failure of a history that is too short."""
    try:
        yield
    except Failure as failure:
        if failure.code == "history_too_short":
            failure.advice = _other_ways(namespace, point, prefix)
        raise


def _other_ways(namespace: str, point: Point, prefix: str) -> str:
    if isinstance(point, str):
        point = version_ms(Version(bytes.fromhex(point)))
    keys = key_arguments(namespace, prefix)
    return (
        "Nothing was changed. Another member may have more history (--url). Or use the archive:\n"
        f"  kvp2p export {keys} --at {format_time(point)} --from-archive URL "
        "--key file:archive.key > before.json\n"
        f"  kvp2p import {keys} before.json --replace"
    )


def key_arguments(namespace: str, prefix: str) -> str:
    """Return the arguments that choose these keys, for a command that the user can paste."""
    return shlex.join([namespace, f"--prefix={prefix}"] if prefix else [namespace])
