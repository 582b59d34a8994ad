"""The reserved key that marks an import of several writes as incomplete, so that `sync` waits.

Decides: a mark is named after the keys of its import. So imports of other keys may run at the same
time, and the same import finds its mark again, also with corrected values.
Keeps true: a mark is removed only when its import is complete or has written nothing, or when an
import with `--replace` or an undo has made all its keys whole.
In and out: the methods raise Failure.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from kvp2p.cli.bulk.reads import pages_ahead, unless_forbidden
from kvp2p.cli.bulk.writes import RETRY_S, KeyWrite, Tally
from kvp2p.cli.failures import Failure
from kvp2p.cli.output import say
from kvp2p.cli.reserved_keys import IMPORT_PREFIX, change_mark
from kvp2p.cli.session import Session
from kvp2p.client import ConditionFailed, OutcomeUnknown, RequestFailed

if TYPE_CHECKING:
    from kvp2p.client.client import Client


def mark_key(prefix: str, keys: Iterable[str]) -> str:
    """Return the name of a mark. It has the hash of the JSON `[prefix, keys]`, with sorted keys."""
    digest = hashlib.sha256(f"[{json.dumps(prefix)}, [".encode())
    for index, key in enumerate(keys):
        digest.update(f"{', ' if index else ''}{json.dumps(key)}".encode())
    digest.update(b"]]")
    return IMPORT_PREFIX + digest.hexdigest()[:16]


class _Marks:
    """The marks of a namespace, as one command sees them."""

    def __init__(self, session: Session, namespace: str) -> None:
        self._session = session
        self._namespace = namespace
        self._own: dict[str, str] = {}  # the version of each mark that a success removes
        self._others: list[str] = []

    def _read(self, client: Client, prefix: str, is_own: Callable[[str, bool], bool]) -> None:
        """`is_own` gets the name of a mark, and whether all keys of its import have the prefix."""
        start = json.dumps(prefix).encode().removesuffix(b'"')
        for mark in client.list(self._namespace, IMPORT_PREFIX, values=True, linearizable=True):
            if is_own(mark.name, (mark.value or b"").startswith(start)):
                self._own[mark.name] = mark.version
            else:
                self._others.append(mark.name)

    def _say_waiting(self, which: str, keys: Iterable[str]) -> None:
        for key in keys:
            say(
                f"`kvp2p sync` and `run` wait until {which} is complete. To release "
                f"the keys as they are: kvp2p delete {self._namespace} {key}"
            )

    def _remove(self, keys: Iterable[str]) -> None:
        with self._session.client(RETRY_S) as client:
            for key in keys:
                delete = partial(client.delete, self._namespace, key, if_version=self._own[key])
                with suppress(ConditionFailed):  # it is gone, or the import has begun again
                    try:
                        delete()
                    except OutcomeUnknown:
                        delete()  # the condition makes this safe
                del self._own[key]


class ImportMark(_Marks):
    """The mark of one import. Create it before the comparison. Its value is the prefix as JSON.

    `keys` are sorted.
    """

    def __init__(
        self, session: Session, namespace: str, prefix: str, keys: Iterable[str], *, replaces: bool
    ) -> None:
        super().__init__(session, namespace)
        self._value = json.dumps(prefix).encode()  # a namespace of flags accepts only JSON
        self._key = mark_key(prefix, keys)
        self._is_first_attempt = False
        with session.client(RETRY_S) as client, unless_forbidden():
            self._read(
                client, prefix, lambda key, is_within: key == self._key or (replaces and is_within)
            )
            self._is_first_attempt = self._key not in self._own

    def deletes(self) -> list[KeyWrite]:
        """Return the deletes of the marks that earlier attempts have left."""
        return list(map(KeyWrite, self._own))

    def put(self) -> None:
        """Store the mark. If the token or the quota does not allow that, only warn."""
        with self._session.client(RETRY_S) as client:
            metadata = change_mark(is_incomplete=True)
            put = partial(client.put, self._namespace, self._key, self._value, metadata=metadata)
            try:
                try:
                    self._own[self._key] = put()
                except OutcomeUnknown as error:
                    say(f"The mark of the import got no answer; retrying in {error.wait_s:.0f} s.")
                    time.sleep(error.wait_s)  # or that put could arrive after the removal
                    self._own[self._key] = put()
            except RequestFailed as error:
                if error.code not in ("forbidden", "quota_exceeded"):
                    raise
                say(
                    "Warning: `kvp2p sync` may show a part of this import, because the key "
                    f"{self._key} cannot be written: {error}"
                )

    def end(self, tally: Tally) -> None:
        """Remove the marks that the outcome allows, and name those that stay.

        If a removal fails, the import is not complete: this sets `cut_short`.
        """
        try:
            if tally.cut_short is None and not tally.failed:
                self._remove(list(self._own))
            elif self._is_first_attempt and not (tally.acked or tally.unknown):
                self._remove(self._own.keys() & {self._key})
        except Failure as failure:
            tally.cut_short = tally.cut_short or failure
        self._say_waiting("this import", self._own)
        self._say_waiting("another import", self._others)


class UndoneMarks(_Marks):
    """The marks that an undo removes. Create it before the comparison.

    Their imports have begun after `point`, and have no key outside `prefix`. `was_incomplete` says
    whether an import was under way at that point.
    """

    def __init__(self, session: Session, namespace: str, point: int | str, prefix: str) -> None:
        super().__init__(session, namespace)
        earlier: set[str] = set()
        with session.client(RETRY_S) as client, unless_forbidden():
            read = partial(client.list_at, namespace, point, IMPORT_PREFIX)
            for page in pages_ahead(lambda cursor: read(cursor=cursor)):
                earlier.update(key.name for key in page.keys if key.then)
            self._read(client, prefix, lambda key, is_within: is_within and key not in earlier)
        self.was_incomplete = bool(earlier)

    def __len__(self) -> int:
        return len(self._own)

    def end(self, tally: Tally) -> None:
        """Remove the marks if the undo is complete, and name those that stay."""
        try:
            # A key that has changed meanwhile may show that the import is still running.
            if tally.cut_short is None and not (tally.failed or tally.left_alone):
                self._remove(list(self._own))
        except Failure as failure:
            tally.cut_short = failure
        self._say_waiting("this undo", self._own)
        self._say_waiting("an import that this undo does not cover", self._others)
