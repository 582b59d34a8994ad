"""The sign of life of a rollout's command, for the console and for `--status`.

Decides: it is a key among the saved values of the first stage. So each release deletes it with
them, and a beat asks no machine for an answer, as a new version of the record would.
Keeps true:
* No step of a rollout depends on it. A beat that fails is dropped.
* Only the owner of the stage creates the key, and a beat replaces only its own version. So a
  process that has lost the stage writes nothing.
In and out: a claimed stage in; a thread writes the key.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec import field

from kvp2p.client import KeyPut, OutcomeUnknown, RequestFailed
from kvp2p.core.formats import MapStruct
from kvp2p.core.ids import Version, version_ms
from kvp2p.tools.reserved_keys import HEARTBEAT_KEY
from kvp2p.tools.rollout.stage import Stage

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_BEAT_S: Final = 10.0  # guess: each beat travels to the edges of the stage
_SILENT_AFTER_S: Final = 3 * _BEAT_S  # so one may be lost. The console has the same number
_LAST_BEAT_WAIT_S: Final = 2.0  # guess; the command may end because it has lost the cluster


class RolloutHeartbeat(MapStruct, frozen=True):
    """The value of the key, as JSON. The time of a beat is that of its version."""

    owner: str = field(name="owner")
    is_running: bool = field(name="is_running")


class _LastBeat(NamedTuple):
    is_running: bool
    version: str


def _read(client: Client, namespace: str, owner: str) -> _LastBeat | None:
    """Return the last beat, if it is from this owner. A list leaves out a large, forged value."""
    for key in client.list_page(namespace, HEARTBEAT_KEY, values=True, limit=1).keys:
        with suppress(ValueError, RecursionError):
            beat = msgspec.json.decode(key.value or b"", type=RolloutHeartbeat)
            if key.name == HEARTBEAT_KEY and beat.owner == owner:
                return _LastBeat(beat.is_running, key.version)
    return None


def command_state(client: Client, stage: Stage) -> str:
    """Return `running`, `stopped`, `silent` or `unknown` for the command that owns a stage."""
    beat = stage.record and _read(client, stage.id, stage.record.owner)
    if not beat:
        return "unknown"
    if not beat.is_running:
        return "stopped"
    age_s = time.time() - version_ms(Version(bytes.fromhex(beat.version))) / 1_000
    return "silent" if age_s > _SILENT_AFTER_S else "running"


@contextmanager
def beating(client: Client, stage: Stage, *, undoes: bool) -> Iterator[None]:
    """Beat while the block runs. If the rollout is then unfinished, say that it has stopped."""
    owner = stage.own_record.owner
    has_ended = threading.Event()

    def value(*, is_running: bool) -> bytes:
        return msgspec.json.encode(RolloutHeartbeat(owner, is_running))

    def beat(*, is_running: bool) -> None:
        # RuntimeError: the command has given up its last beat, and closed the client.
        with suppress(RequestFailed, OutcomeUnknown, RuntimeError):
            if last := _read(client, stage.id, owner):
                new = value(is_running=is_running)
                client.put(stage.id, HEARTBEAT_KEY, new, if_version=last.version)

    def beat_until_the_end() -> None:
        while not has_ended.wait(_BEAT_S):
            beat(is_running=True)
        beat(is_running=False)

    with suppress(RequestFailed):  # a full quota, for example
        # An undo adds no key: within a quota, the old values may need the room.
        if not undoes or client.list_page(stage.id, HEARTBEAT_KEY, limit=1).keys:
            stage.touch([KeyPut(HEARTBEAT_KEY, value(is_running=True))])
    thread = threading.Thread(target=beat_until_the_end, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join(_LAST_BEAT_WAIT_S)
