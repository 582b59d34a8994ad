"""The reserved key that marks a change of several writes as incomplete, so that `sync` waits.

Decides: a mark is named after the keys of its change. So changes of other keys may run at the same
time, and the same command finds its mark again, also with corrected values. The name also has the
*scope*, which all these keys begin with: see `core/change_marks.py`.
Keeps true: a mark is removed only when its change is complete or has written nothing, or when an
import with `--replace`, an undo or a delete has made all its keys whole.
In and out: the methods raise Failure.
"""

from __future__ import annotations

import hashlib
import json
import shlex
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from kvp2p.client import ConditionFailed, KeyAt, KeyPut, OutcomeUnknown
from kvp2p.core.change_marks import HASH_CHARS, SCOPE_BYTES_MAX, SCOPED_MARKS
from kvp2p.core.ids import Version, version_ms
from kvp2p.schema.status.wording import format_time
from kvp2p.tools.bulk.reads import pages_ahead, unless_forbidden
from kvp2p.tools.bulk.writes import RETRY_S, KeyWrite, Tally, operation_of
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import say
from kvp2p.tools.reserved_keys import (
    IMPORT_PREFIX,
    ROLLOUT_KEY,
    change_mark,
    holds_back,
    is_reserved,
    marks_incomplete,
)
from kvp2p.tools.session import Session

if TYPE_CHECKING:
    from kvp2p.client.client import Client


def mark_hash(prefix: str, keys: Iterable[str]) -> str:
    """Return the end of a mark's name: the hash of the JSON `[prefix, keys]`, with sorted keys."""
    digest = hashlib.sha256(f"[{json.dumps(prefix)}, [".encode())
    for index, key in enumerate(keys):
        digest.update(f"{', ' if index else ''}{json.dumps(key)}".encode())
    digest.update(b"]]")
    return digest.hexdigest()[:HASH_CHARS]


def _start_of_marks(scope: str) -> str:
    """Return how the names of all marks within a scope begin."""
    fitting = scope.encode(errors="ignore")[:SCOPE_BYTES_MAX]
    return (SCOPED_MARKS + fitting).decode(errors="ignore")


class ChangeMarks:
    """The marks of a namespace, as one command sees them. `what` names the command's work.

    The command's own mark has the hash `digest`. Its value is `scope` as JSON.
    """

    def __init__(
        self, session: Session, namespace: str, what: str, scope: str, digest: str
    ) -> None:
        self.scope = scope
        self._session = session
        self._namespace = namespace
        self._what = what
        self._digest = digest
        self._own: dict[str, str] = {}  # the version of each mark that a success removes
        self._others: list[str] = []
        self._is_new = False  # whether this run has stored its mark, and no earlier one

    @property
    def _key(self) -> str:
        start = f"{_start_of_marks(self.scope)}." if self.scope else IMPORT_PREFIX
        return start + self._digest

    def _read(self, client: Client, is_own: Callable[[str, bool], bool]) -> None:
        """`is_own` gets the name of a mark, and whether its change is within the scope."""
        start = json.dumps(self.scope).encode().removesuffix(b'"')
        for listed in (IMPORT_PREFIX, _start_of_marks(self.scope)):  # for a token with prefixes
            with unless_forbidden():
                for mark in client.list(self._namespace, listed, values=True, linearizable=True):
                    if is_own(mark.name, (mark.value or b"").startswith(start)):
                        self._own[mark.name] = mark.version
                    else:
                        self._others.append(mark.name)
                return

    def deletes(self) -> list[KeyWrite]:
        """Return the deletes of the marks that a success removes."""
        return [KeyWrite(key, if_version=version) for key, version in self._own.items()]

    def put(self, deletes: Sequence[KeyWrite] = ()) -> None:
        """Store the mark. `deletes` are a part of the same write, and make room in a quota."""
        key, is_new = self._key, self._key not in self._own
        value = json.dumps(self.scope).encode()  # a namespace of flags accepts only JSON
        metadata = change_mark(is_incomplete=True)
        try:
            with self._session.client(RETRY_S) as client:
                if deletes:
                    operations = [
                        KeyPut(key, value, metadata=metadata),
                        *map(operation_of, deletes),
                    ]
                    self._own[key] = client.write(self._namespace, operations)
                    return
                put = partial(client.put, self._namespace, key, value, metadata=metadata)
                try:
                    self._own[key] = put()
                except OutcomeUnknown as error:
                    say(f"The mark got no answer; retrying in {error.wait_s:.0f} s.")
                    time.sleep(error.wait_s)  # or that put could arrive after the removal
                    self._own[key] = put()
                self._is_new = is_new
        except Failure as failure:
            if remedy := _REMEDIES.get(failure.code):
                failure.advice = (
                    f"The {self._what} needs several writes, so it must first store the key {key}. "
                    f"That keeps `kvp2p sync` from loading a part of it. {remedy}"
                )
            raise

    def _removable(self, tally: Tally) -> Iterable[str]:
        if tally.cut_short is None and not tally.failed:
            return list(self._own)
        return [self._key] if self._is_new and not (tally.acked or tally.unknown) else []

    def end(self, tally: Tally) -> None:
        """Remove the marks that the outcome allows, and name those that stay.

        If a removal fails, the change is not complete: this sets `cut_short`.
        """
        try:
            self._remove(self._removable(tally))
        except Failure as failure:
            tally.cut_short = tally.cut_short or failure
        for which, keys in (
            (f"this {self._what}", self._own),
            ("another import, undo or delete", self._others),
        ):
            for key in keys:
                say(
                    f"`kvp2p sync` and `run` wait until {which} is complete. To release the keys "
                    f"as they are: kvp2p delete {shlex.join([self._namespace, key])}"
                )

    def _remove(self, keys: Iterable[str]) -> None:
        with self._session.client(RETRY_S) as client:
            for key in keys:
                delete = partial(client.delete, self._namespace, key, if_version=self._own[key])
                with suppress(ConditionFailed):  # it is gone, or the change has begun again
                    try:
                        delete()
                    except OutcomeUnknown:
                        delete()  # the condition makes this safe
                del self._own[key]


_REMEDIES: Final = {
    "forbidden": (
        "If the token or the site has prefixes, change one at a time, with --prefix. "
        "That needs nodes of 0.4.0 or later."
    ),
    "quota_exceeded": "Make room for one key.",
}


class ImportMark(ChangeMarks):
    """The mark of one import, or of a delete. Create it before the comparison.

    `keys` are sorted. The scope is `prefix`, unless all keys share a longer one.
    """

    def __init__(
        self,
        session: Session,
        namespace: str,
        prefix: str,
        keys: Iterable[str],
        *,
        replaces: bool,
        scope: str = "",
        what: str = "import",
    ) -> None:
        digest = mark_hash(prefix, keys)
        super().__init__(session, namespace, what, scope or prefix, digest)
        with session.client(RETRY_S) as client:
            self._read(
                client, lambda key, is_within: key.endswith(digest) or (replaces and is_within)
            )


class UndoneMarks(ChangeMarks):
    """The mark of an undo, and those that it removes. Create it before the comparison.

    Their changes have begun after `point`, and have no key outside `prefix`. Raises Failure if the
    undo would release a part of a change that was under way at that point.
    """

    def __init__(self, session: Session, namespace: str, point: int | str, prefix: str) -> None:
        super().__init__(session, namespace, "undo", prefix, mark_hash(prefix, [f"undo {point}"]))
        earlier: set[str] = set()
        with session.client(RETRY_S) as client:
            for listed in (IMPORT_PREFIX, _start_of_marks(prefix), ROLLOUT_KEY):
                with unless_forbidden():
                    for mark in _marks_at(client, namespace, point, listed):
                        _require_whole(client, namespace, point, mark, prefix)
                        earlier.add(mark.name)
            self._read(client, lambda key, is_within: is_within and key not in earlier)

    def __len__(self) -> int:
        return len(self._own)

    def _removable(self, tally: Tally) -> Iterable[str]:
        keys = super()._removable(tally)
        # A key that has changed meanwhile may show that an import is still running.
        return [key for key in keys if key == self._key or not tally.left_alone]


def _marks_at(client: Client, namespace: str, point: int | str, start: str) -> Iterator[KeyAt]:
    for page in pages_ahead(lambda cursor: client.list_at(namespace, point, start, cursor=cursor)):
        yield from (key for key in page.keys if key.then)


def _require_whole(
    client: Client, namespace: str, point: int | str, mark: KeyAt, prefix: str
) -> None:
    """Refuse a point within a change, unless its mark still holds the readers back.

    The point may lie between the last write of the change and the delete of its mark.
    """

    def changed_since(at: int | str) -> Iterator[tuple[str, str | None]]:
        pages = pages_ahead(
            lambda cursor: client.list_at(namespace, at, prefix, changed=True, cursor=cursor)
        )
        keys = (key for page in pages for key in page.keys if not is_reserved(key.name))
        return ((key.name, key.then.version if key.then else None) for key in keys)

    then, now = mark.then, mark.now
    if then is None or not holds_back(mark.name, then.metadata, prefix):
        return
    if now is None or not marks_incomplete(now.metadata):
        later = [
            past for past in client.history(namespace, mark.name) if past.version > then.version
        ]
        if later and later[-1].event == "delete":
            pairs = zip_longest(changed_since(point), changed_since(later[-1].version))
            if all(first == second for first, second in pairs):
                return
        before = format_time(version_ms(Version(bytes.fromhex(then.version))) - 1)
        raise Failure(
            REFUSED,
            "incomplete",
            "at that time, an import or another change of many keys was only half done",
            f"Nothing was undone. Go back to before it, with --to {before}. If you want that "
            "state anyway, use `kvp2p export --at`, and `kvp2p import --replace`.",
        )
