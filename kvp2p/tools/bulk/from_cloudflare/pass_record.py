"""The reserved key in which an import from Cloudflare records its progress.

A *pass* reads each key at Cloudflare once, in the order of the keys. It may take several runs.
Decides: which stored keys are *copies*, which a pass has written. A pass may overwrite or delete a
copy. Any other key may hold data that Cloudflare does not have.
Keeps true:
* The record is stored before and after each group of writes. So the writes of a run that was killed
  count as copies, and `done` is never ahead of the stored keys.
* Each write of the record has a condition. So of two runs at the same time, one stops.
In and out: the methods pass on the errors of the client, and raise Failure.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from kvp2p.client import ConditionFailed, KeyInfo
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.reserved_keys import CLOUDFLARE_PREFIX

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_FORMAT: Final = 1
_UNREAD_MAX: Final = 100  # names in the record, which is written for each group; guess


class PassState(msgspec.Struct, frozen=True, kw_only=True):
    """The value of the record, as JSON."""

    format: int = _FORMAT
    began_ms: int
    replaces: bool
    is_exact: bool
    is_complete: bool = False
    done: str = ""  # the pass has handled all keys up to this one
    accepted: str = ""  # the latest run has accepted all keys up to this version as copies
    writing: tuple[str, str] | None = None  # the first and the last key of the writes in flight
    unread: tuple[str, ...] = ()  # the first keys for which a read has failed

    def has_read(self, name: str) -> bool:
        """Return whether the pass has certainly read a key, so that a later run may skip it."""
        is_beyond = len(self.unread) >= _UNREAD_MAX and name > self.unread[-1]
        return name <= self.done and name not in self.unread and not is_beyond


class PassRecord:
    """The record for one namespace at Cloudflare and one prefix.

    `state` is None if no record is stored.
    """

    def __init__(self, client: Client, namespace: str, source_id: str, prefix: str) -> None:
        self.key = f"{CLOUDFLARE_PREFIX}{source_id}/{prefix}"
        self._client = client
        self._namespace = namespace
        found = client.find(namespace, self.key, linearizable=True)
        self._version = found.version if found else ""
        self.state = None if found is None else self._decoded(found.value)

    def _decoded(self, value: bytes) -> PassState:
        try:
            state = msgspec.json.decode(value, type=PassState)
        except ValueError:
            state = None
        if state is None or state.format != _FORMAT:
            message = f"the key {self.key} is damaged, or a newer kvp2p has written it"
            advice = "Use that kvp2p, or delete the key and add --overwrite."
            raise Failure(REFUSED, "unknown_format", message, advice)
        return state

    def is_copy(self, key: KeyInfo) -> bool:
        """Return whether a pass has written or accepted this version of a key."""
        state = self.state
        if state is None:
            return False
        if state.writing is not None and state.writing[0] <= key.name <= state.writing[1]:
            return True
        return key.version <= (self._version if key.name <= state.done else state.accepted)

    def store(self, state: PassState) -> None:
        try:
            self._version = self._client.put(
                self._namespace,
                self.key,
                msgspec.json.encode(state),
                if_version=self._version or None,
                if_exists=None if self._version else False,
            )
        except ConditionFailed as error:
            message = f"the key {self.key} has changed; another import may be running"
            raise Failure(REFUSED, "changed_meanwhile", message, "Let only one run.") from error
        self.state = state

    def update(self, **fields: object) -> None:
        assert self.state is not None
        self.store(msgspec.structs.replace(self.state, **fields))

    def advance(self, done: str, unread: list[str]) -> None:
        """Record that a group of keys is stored, apart from those that could not be read."""
        assert self.state is not None
        first = tuple(sorted({*self.state.unread, *unread})[:_UNREAD_MAX])
        self.update(done=max(self.state.done, done), unread=first, writing=None)

    def remove(self) -> None:
        """Delete the record, and those of longer prefixes. Then no key counts as a copy."""
        for record in self._client.list(self._namespace, self.key, linearizable=True):
            self._client.delete(self._namespace, record.name)
