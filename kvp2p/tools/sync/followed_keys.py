"""Follows the keys of several namespaces, for `kvp2p sync` and `run`.

Decides: a later namespace overrides an earlier one, and a burst of writes makes one new state.
Keeps true:
* A state has whole atomic writes, because it comes from mirrors. There is no new state while a
  mark says that a change of its keys is incomplete, or while a node is catching up.
* No state is older than one before it, or than that of `start_from`, within a cluster and epoch.
* A large value outside the prefix delays nothing, and the first wait has a time limit.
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

from kvp2p.client import Change, RequestFailed, Unavailable
from kvp2p.tools.bulk.reads import copy_value, read_versions
from kvp2p.tools.reserved_keys import ROLLOUT_KEY, holds_back, is_reserved

if TYPE_CHECKING:
    from kvp2p.client.client import Client
    from kvp2p.client.mirror import MirrorProgress, ThreadMirror

TIMEOUT_S_DEFAULT: Final = 30  # for the first state, and for each hook; guess
# Guesses. A loop in a shell takes about 200 ms for each `kvp2p put`.
QUIET_MS_DEFAULT: Final = 500
QUIET_TIMES_MAX: Final = 10  # writes that never pause delay a state by this many quiet times
LAST_STATE_AFTER_S: Final = 2.0  # a start uses the last whole state after an obstacle of this age
READ_RETRY_S: Final = 1.0  # of the client. Its callers retry too, and must know of an obstacle soon
_LOOK_S: Final = 0.1  # at mirrors that have no state yet, or are catching up

# Passes the parts of a value to a function.
CopyValue = Callable[[Callable[[bytes], object]], None]


class StateRefused(Exception):
    """This machine does not use a state of the keys. The text says why."""


def no_keys(result: str) -> StateRefused:
    """Return the refusal of a state that `is_suspiciously_empty`."""
    advice = "Check the namespaces and --prefix. If that is right, pass --allow-empty"
    return StateRefused(f"there are no keys, so {result}. {advice}")


class FollowedKey(NamedTuple):
    """One version of a key. `size` is that of its value, in bytes."""

    namespace: str
    key: str
    version: str
    size: int


class KeyState(NamedTuple):
    """The keys by their names without the prefix.

    By namespace, `versions` has the version of its newest key or "", and `rollouts` the version of
    the reserved key of its rollout. `positions` are for `start_from`. A state
    `is_suspiciously_empty` if it has no keys, but no watch has reported their deletes. A wrong name
    or an emptied cluster may be the cause.
    """

    keys: dict[str, FollowedKey]
    versions: dict[str, str]
    rollouts: dict[str, str]
    positions: dict[str, str]
    is_suspiciously_empty: bool = False


class FollowedKeys:
    """The keys with a prefix in some namespaces. Closing the client ends their mirrors.

    `timeout_s` from now limits the wait for the first state.
    """

    def __init__(
        self,
        client: Client,
        namespaces: Sequence[str],
        prefix: str,
        quiet_s: float,
        timeout_s: float,
    ) -> None:
        self._deadline = time.monotonic() + timeout_s
        self._client = client
        self._namespaces = namespaces
        self._prefix = prefix
        self._quiet_s = quiet_s
        self._mirrors: dict[str, ThreadMirror] = {}
        self._start_positions: Mapping[str, str] = {}
        self._narrowed: set[str] = set()  # the namespaces of which only the prefix is watched
        self._catch_ups: dict[str, int] = {}  # of each started mirror, before the present one
        self._has_changed = threading.Event()
        self._quiet_at = 0.0  # when the present burst ends, unless another write follows
        self._burst_deadline = 0.0  # when it ends even so
        self._final_at = 0.0  # until then, a write supersedes the last state
        self._is_superseded = False
        self._resets = 0
        self._resets_with_keys = -1  # at the last state that had a key
        self._incomplete = ""
        logging.getLogger("kvp2p.mirror").disabled = True  # `problem` has the same errors

    @property
    def problem(self) -> str:
        """Why changes do not arrive, or ""."""
        for namespace, mirror in self._mirrors.items():
            if error := mirror.error:
                return f"{namespace} gets no changes: {error}"
            if reason := mirror.waiting:
                return f"{namespace} has no newer whole state: {reason}"
        return self._incomplete

    def start_from(self, positions: Mapping[str, str]) -> None:
        """Accept no older state than a saved one with these positions. Call it before `connect`."""
        self._start_positions = positions

    def connect(self) -> None:
        """Wait until each mirror has a state, a `problem` is known, or the first wait is over.

        Raises RequestFailed if a node refuses the first watch of a namespace.
        """
        began = time.monotonic()
        while not all([self._start(namespace) for namespace in self._namespaces]):  # noqa: C419
            if self.problem or (now := time.monotonic()) >= self._deadline:
                time.sleep(_LOOK_S)
                return
            time.sleep(min((now - began) / 8, _LOOK_S))

    def _start(self, namespace: str) -> bool:
        """Take the next step towards the first state of a mirror. Return whether it has one."""
        if namespace in self._catch_ups:
            return True
        if namespace not in self._mirrors:
            # A node of 0.3.0 shows marks only to a watch of the whole namespace.
            watched = self._prefix if namespace in self._narrowed else ""
            follow = self._client._follow_names  # noqa: SLF001  not for programs
            position = self._start_positions.get(namespace, "")
            self._mirrors[namespace] = follow(namespace, watched, self._prefix, position)
        mirror = self._mirrors[namespace]
        if _progress(mirror).has_state:
            mirror.on_change(self._note_change)
            self._catch_ups[namespace] = 0
            self._has_changed.set()
            return True
        if (error := mirror.error) and not isinstance(error, Unavailable):
            self._narrow(namespace, error)
        return False

    def _narrow(self, namespace: str, error: Exception) -> None:
        """Watch only the prefix if that may help against a refusal. Otherwise raise it."""
        code = error.code if isinstance(error, RequestFailed) else ""
        may_help = self._prefix and code in ("forbidden", "mirror_too_large")
        if not may_help or namespace in self._narrowed:
            raise error
        self._narrowed.add(namespace)
        self._mirrors.pop(namespace).close()

    def wait_for_first(
        self, attempt: Callable[[], str | None], *, has_last_state: bool
    ) -> str | None:
        """Repeat an attempt until it returns None. Return the reason if the caller must give up.

        An attempt that fails returns its obstacle, or "". A caller that has the last whole state
        gives up soon after an obstacle, because its program waits.
        """
        gives_up_at, began_at = self._deadline, time.monotonic()
        while (obstacle := attempt()) is not None:
            soon = min(gives_up_at, began_at + LAST_STATE_AFTER_S)
            gives_up_at = soon if obstacle and has_last_state else self._deadline
            if (began_at := time.monotonic()) >= gives_up_at:
                if missing := [name for name in self._namespaces if name not in self._catch_ups]:
                    return obstacle or f"no node has sent all keys of {missing[0]}"
                return obstacle or "the keys change faster than they can be read"
        return None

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
        during the other half, and must then call `wait_until_final`.
        """
        if self._resets != self._count_resets():  # a reset may change no key
            self._resets = self._count_resets()
            self._has_changed.set()
        if not self._has_changed.wait(timeout_s):
            self._try_switch()
            return None
        if not self._is_superseded:
            self._burst_deadline = time.monotonic() + QUIET_TIMES_MAX * self._quiet_s
        _sleep_until(lambda: min(self._quiet_at - self._quiet_s / 2, self._burst_deadline))
        if not self._try_switch():
            time.sleep(_LOOK_S)
            return None
        self._has_changed.clear()
        self._final_at = min(self._quiet_at, self._burst_deadline)
        self._is_superseded = False
        return self._present_state()

    def _try_switch(self) -> bool:
        """Accept the states of the mirrors if they fit each other. Return whether they do.

        One that is catching up has an older state, unless it has just ended the last catch-up.
        """
        found = {name: _progress(mirror) for name, mirror in self._mirrors.items()}
        may_switch = self._catch_ups.keys() == set(self._namespaces) and not any(
            progress.is_catching_up and progress.catch_ups == self._catch_ups[name]
            for name, progress in found.items()
        )
        if may_switch:
            self._catch_ups = {name: progress.catch_ups for name, progress in found.items()}
        return may_switch

    def wait_until_final(self) -> bool:
        """Wait for the rest of the quiet time. Return False if a write has come within it."""
        _sleep_until(lambda: self._final_at)
        return not self._is_superseded

    def _present_state(self) -> KeyState | None:
        versions = dict.fromkeys(self._namespaces, "")
        resets = self._count_resets()
        state = KeyState(keys={}, versions=versions, rollouts={}, positions={})
        for namespace in self._namespaces:
            for put in self._mirrors[namespace].find_all():
                if is_reserved(put.key):
                    if holds_back(put.key, put.metadata, self._prefix):
                        self._incomplete = f"{put.key} marks a change of {namespace} as incomplete"
                        return None
                    if put.key == ROLLOUT_KEY:
                        state.rollouts[namespace] = put.version
                elif put.key.startswith(self._prefix) and not _is_folder_key(put):
                    name = put.key.removeprefix(self._prefix)
                    state.keys[name] = FollowedKey(namespace, put.key, put.version, put.size or 0)
                    state.versions[namespace] = max(put.version, state.versions[namespace])
            # After the keys: an earlier position would let a restart go back.
            state.positions[namespace] = _progress(self._mirrors[namespace]).position
        self._incomplete = ""
        if resets != self._count_resets():
            return None
        if state.keys:
            self._resets_with_keys = resets
        return state._replace(is_suspiciously_empty=resets != self._resets_with_keys)

    def _count_resets(self) -> int:
        return sum(_progress(mirror).resets for mirror in self._mirrors.values())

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


def _progress(mirror: ThreadMirror) -> MirrorProgress:
    from kvp2p.client.mirror import progress_of

    return progress_of(mirror)


def _sleep_until(moment: Callable[[], float]) -> None:
    """Sleep until a monotonic time, which may move meanwhile."""
    while (left_s := moment() - time.monotonic()) > 0:
        time.sleep(left_s)
