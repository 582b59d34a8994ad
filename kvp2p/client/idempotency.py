"""Repeats a write safely after its answer was lost, by means of an idempotency key.

The key is a unique name of the write. The leader records it with the outcome, and answers a
repetition from that record instead of applying it again. `KeyedWrite` follows the attempts of one
write. It chooses their headers, and decides whether the call ends as refused or as unknown. An
attempt is *unknown* if it may have been applied.

`js/kvp2p.js` has the same rules, and `tests/client/test_repeated_writes.py` has cases for both.

A write is applied at most once, and a refused one never [I10], because:
* After an unknown attempt, each further one has the same key, and is sent long before the leader
  forgets that key.
* After an unknown attempt, a refusal counts only if that attempt can no longer be applied.
* A key counts within one namespace. So each attempt by title also names an id, which no longer
  changes after an unknown attempt. A key that the client makes contains that id, so a caller who
  repeats the write with it cannot reach another namespace either.
In and out: the failures of attempts in; headers, and the error of the call, out.
"""

import os
import re
import time
from typing import Final

from kvp2p.client.errors import OTHER_NAMESPACE, OutcomeUnknown, RequestFailed
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.schema.response import Headers

# Half the life of the record of a direct write. The other half is for the way of the last attempt.
REPEAT_S_MAX: Final = 300.0
# After SHARE_FULL, a node gets no key that the client has made for so long. Guess.
WITHOUT_KEY_S: Final = 10.0
SHARE_FULL: Final = "too_many_idempotency_keys"

_VALID_KEY: Final = re.compile("[!-~]{1,128}")
_MADE_KEY: Final = re.compile("[0-9a-f]{32}@ns:([0-9a-f]{32})")
# Only the leader refuses with these codes, and only after it has looked for the record of the key.
# Of a queued write, it remembers the first two.
_REMEMBERED: Final = ("precondition_failed", "not_a_counter")
_JUDGED: Final = (*_REMEMBERED, "idempotency_key_reused")


def check_key(key: str) -> None:
    """Raise ValueError unless a text is a valid idempotency key."""
    if not _VALID_KEY.fullmatch(key):
        raise ValueError(
            f"invalid idempotency key {key[:140]!r}; it must have 1 to 128 printable ASCII "
            "characters, and no space. Use a UUID"
        )


class KeyedWrite:
    """One write with the caller's idempotency key, or with a new one. Raises ValueError.

    `checks_only_versions` says that each of its conditions is an `if_version`.
    """

    def __init__(
        self,
        namespace: str,
        key: str | None,
        *,
        checks_only_versions: bool,
        is_queued: bool = False,
    ) -> None:
        if key is not None:
            check_key(key)
        # As random as a UUID. That module would delay the start of each command.
        self._text = key or os.urandom(16).hex()
        self.title = "" if LOOKS_LIKE_ID.fullmatch(namespace) else namespace
        made = _MADE_KEY.fullmatch(self._text) if self.title else None
        self.namespace_id = made[1] if made else ""  # that the title must name
        self._has_id_in_key = made is not None
        self.is_queued = is_queued
        self.is_sent_with_key = True  # in the present attempt
        self._is_callers = key is not None
        self._checks_only_versions = checks_only_versions
        self._unknown: list[OutcomeUnknown] = []
        self._began = 0.0, 0.0  # the first unknown attempt, or else the present one

    @property
    def key(self) -> str:
        is_whole = self._is_callers or not self.namespace_id
        return self._text if is_whole else f"{self._text}@ns:{self.namespace_id}"

    @property
    def headers(self) -> Headers:
        """The headers of the present attempt."""
        if not self.is_sent_with_key:
            return ()
        named = (b"KV-Idempotency-Key", self.key.encode())
        return (named, (b"KV-Namespace", self.namespace_id.encode())) if self.title else (named,)

    @property
    def follows_title(self) -> bool:
        """Whether the present attempt needs `namespace_id` to be what the title names now."""
        is_fixed = self.is_unknown or self._has_id_in_key
        return bool(self.title) and self.is_sent_with_key and not is_fixed

    @property
    def is_unknown(self) -> bool:
        return bool(self._unknown)

    @property
    def _needs_key(self) -> bool:
        return self._is_callers or self.is_queued or self.is_unknown

    def begin_attempt(self, *, node_refuses_keys: bool) -> None:
        """Choose the `headers`. Raises OutcomeUnknown if it is too late to repeat the write."""
        now = time.monotonic(), time.time()  # the first stands still while the machine sleeps
        if not self.is_unknown:
            self._began = now
        elif max(now[0] - self._began[0], now[1] - self._began[1]) >= REPEAT_S_MAX:
            raise self._outcome_unknown()
        self.is_sent_with_key = self._needs_key or not node_refuses_keys

    def note_unknown(self, failure: OutcomeUnknown) -> None:
        """Record an unknown attempt. Raise its failure if it had no key."""
        if not self.is_sent_with_key:
            raise failure
        self._unknown.append(failure)

    def may_drop_key(self, refusal: RequestFailed) -> bool:
        """Return whether the node may take the write without its key, and that is safe."""
        return refusal.code == SHARE_FULL and self.is_sent_with_key and not self._needs_key

    def may_change_id(self, refusal: RequestFailed) -> bool:
        """Return whether the title names another namespace now, and it is safe to write there."""
        return refusal.code == OTHER_NAMESPACE and self.follows_title

    def error_after(self, refusal: RequestFailed) -> RequestFailed | OutcomeUnknown:
        """Return the error of the call, whose last attempt has ended with `refusal`."""
        if not self.is_unknown or self._is_proof(refusal.code):
            return refusal
        then = f". A further attempt got {refusal.code}: {refusal}" if refusal.status else ""
        return self._outcome_unknown(then)

    def _is_proof(self, code: str) -> bool:
        """Return whether a refusal proves that no unknown attempt is or will be applied."""
        if self.is_queued:  # an edge may send its copy days later
            return code in _REMEMBERED
        if code == "precondition_failed" and self._checks_only_versions:
            return True  # a key never gets an old version back
        # A node sends its 504 only when the write can no longer enter the log.
        return code in _JUDGED and not any(failure.wait_s for failure in self._unknown)

    def _outcome_unknown(self, then: str = "") -> OutcomeUnknown:
        wait_s = max(failure.wait_s for failure in self._unknown)
        return OutcomeUnknown(self._unknown[-1].reason + then, wait_s, self.key)
