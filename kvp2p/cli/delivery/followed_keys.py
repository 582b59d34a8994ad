"""Follows the keys of several namespaces, for `kvp2p sync` and `run`.

Decides: a later namespace overrides an earlier one, and a burst of writes makes one new state.
Keeps true:
* A state has whole atomic writes, because it comes from mirrors. There is no new state while a
  reserved key marks a change as incomplete.
* Only names and versions are in memory. `read_values` reads exactly these versions [I9].
In and out: a client in; each new `KeyState` out. The errors are those of the client.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from kvp2p.cli.bulk_reads import copy_value, read_versions
from kvp2p.cli.output import say
from kvp2p.cli.reserved_keys import ROLLOUT_KEY, is_reserved, marks_incomplete
from kvp2p.client import Change, RequestFailed

if TYPE_CHECKING:
    from kvp2p.client.client import Client
    from kvp2p.client.mirror import Mirror

# Guesses. A loop in a shell takes about 200 ms for each `kvp2p put`.
QUIET_MS_DEFAULT: Final = 500
QUIET_TIMES_MAX: Final = 10  # writes that never pause delay a state by this many quiet times

# Passes the parts of a value to a function.
CopyValue = Callable[[Callable[[bytes], object]], None]


class StateRefused(Exception):
    """This machine does not use a state of the keys. The text says why."""


class FollowedKey(NamedTuple):
    """One version of a key. `size` is that of its value, in bytes."""

    namespace: str
    key: str
    version: str
    size: int


class KeyState(NamedTuple):
    """The keys by their names without the prefix.

    By namespace, `versions` has the version of its newest key, and `rollouts` the version of the
    reserved key of its rollout. Between two states with the same `resets`, a watch has reported
    each change.
    """

    keys: dict[str, FollowedKey]
    versions: dict[str, str]
    rollouts: dict[str, str]
    resets: int


class FollowedKeys:
    """The keys with a prefix in some namespaces. Closing the client ends their mirrors."""

    def __init__(
        self, client: Client, namespaces: Sequence[str], prefix: str, quiet_s: float
    ) -> None:
        self._client = client
        self._namespaces = namespaces
        self._prefix = prefix
        self._quiet_s = quiet_s
        self._mirrors: dict[str, Mirror] = {}
        self._has_changed = threading.Event()
        self._quiet_at = 0.0  # when the present burst ends, unless another write follows
        self._burst_deadline = 0.0  # when it ends even so
        self._final_at = 0.0  # until then, a write supersedes the last state
        self._is_superseded = False
        self._resets = 0
        self._incomplete = ""
        logging.getLogger("kvp2p.mirror").disabled = True  # `problem` has the same errors

    @property
    def problem(self) -> str:
        """Why changes do not arrive, or ""."""
        for namespace, mirror in self._mirrors.items():
            if error := mirror.error:
                return f"{namespace} gets no changes: {error}"
        return self._incomplete

    def connect(self) -> None:
        """Open the mirrors that are not open yet."""
        for namespace in self._namespaces:
            if namespace not in self._mirrors:
                self._mirrors[namespace] = mirror = self._open_mirror(namespace)
                mirror.on_change(self._note_change)
                self._has_changed.set()

    def _open_mirror(self, namespace: str) -> Mirror:
        try:
            # Only one watch of both shows the reserved keys and the others in their order.
            return self._client.mirror(namespace, values=False)
        except RequestFailed as error:
            if not self._prefix or error.code not in ("forbidden", "mirror_too_large"):
                raise
            mirror = self._client.mirror(namespace, self._prefix, values=False)
            say(
                f"Warning: a large change of {namespace} may arrive in parts, and a rollout gets "
                f"no answer, because only the keys with the prefix can be watched: {error}"
            )
            return mirror

    def _note_change(self, changes: Mapping[str, object]) -> None:
        has_data = any(key.startswith(self._prefix) and not is_reserved(key) for key in changes)
        if has_data:
            self._is_superseded |= time.monotonic() < self._final_at
            # A rollout marks the end of its burst itself, and an undo is urgent.
            self._quiet_at = 0.0 if ROLLOUT_KEY in changes else time.monotonic() + self._quiet_s
        if has_data or any(map(is_reserved, changes)):
            self._has_changed.set()

    def repeat(self) -> None:
        """Let `next_state` return the present state, even if nothing changes."""
        self._has_changed.set()

    def next_state(self, timeout_s: float) -> KeyState | None:
        """Wait up to `timeout_s` for a change, and then for half the quiet time.

        Return None without a change, or if it is incomplete. The caller can prepare the state
        during the other half, and must then ask `is_final`.
        """
        if self._resets != self._count_resets():  # a reset may change no key
            self._resets = self._count_resets()
            self._has_changed.set()
        if not self._has_changed.wait(timeout_s):
            return None
        if not self._is_superseded:
            self._burst_deadline = time.monotonic() + QUIET_TIMES_MAX * self._quiet_s
        _sleep_until(lambda: min(self._quiet_at - self._quiet_s / 2, self._burst_deadline))
        self._has_changed.clear()
        self._final_at = min(self._quiet_at, self._burst_deadline)
        self._is_superseded = False
        return self._present_state()

    def is_final(self) -> bool:
        """Wait for the rest of the quiet time. Return False if a write has come within it."""
        _sleep_until(lambda: self._final_at)
        return not self._is_superseded

    def _present_state(self) -> KeyState | None:
        state = KeyState(keys={}, versions={}, rollouts={}, resets=self._count_resets())
        for namespace in self._namespaces:
            for put in self._mirrors[namespace].find_all():
                if is_reserved(put.key):
                    if marks_incomplete(put.metadata):
                        self._incomplete = f"{put.key} marks a change of {namespace} as incomplete"
                        return None
                    if put.key == ROLLOUT_KEY:
                        state.rollouts[namespace] = put.version
                elif put.key.startswith(self._prefix) and not _is_folder_key(put):
                    name = put.key.removeprefix(self._prefix)
                    state.keys[name] = FollowedKey(namespace, put.key, put.version, put.size or 0)
                    state.versions[namespace] = max(put.version, state.versions.get(namespace, ""))
        self._incomplete = ""
        return state if state.resets == self._count_resets() else None

    def _count_resets(self) -> int:
        return sum(mirror.resets for mirror in self._mirrors.values())

    def read_values(self, keys: Sequence[FollowedKey]) -> Iterator[tuple[str, CopyValue]]:
        """Yield the name of each key, and the function that copies its value."""
        for namespace in self._mirrors:
            versions = {key.key: key.version for key in keys if key.namespace == namespace}
            for found in read_versions(self._client, namespace, versions):
                name = found.name.removeprefix(self._prefix)
                yield name, partial(copy_value, self._client, namespace, found)


def _is_folder_key(put: Change) -> bool:
    """Consul and the consoles of S3 stand for a folder with an empty key that ends in `/`."""
    return put.key.endswith("/") and not put.size


def _sleep_until(moment: Callable[[], float]) -> None:
    """Sleep until a monotonic time, which may move meanwhile."""
    while (left_s := moment() - time.monotonic()) > 0:
        time.sleep(left_s)
