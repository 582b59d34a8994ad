"""Checks the promise of a mirror: a reader sees only states that the log has had.

Each writer makes a fixed series of atomic writes that overlap in their keys. So the number of its
last write decides all its keys, and any other state has a part of a write, or lacks an earlier one.
"""

import threading
from collections.abc import Mapping
from contextlib import suppress
from itertools import count

from kvp2p import Client
from kvp2p.client import ConditionFailed, KeyDelete, KeyPut, OutcomeUnknown

WRITERS = "abc"
SLOTS = 4
LARGE_EVERY = 8


def keys_after(writer: str, number: int) -> dict[str, int]:
    """Return the small keys of a writer after one of its writes. The first one has the number 1."""
    keys = {f"slot{write % SLOTS}": write for write in range(max(1, number - SLOTS), number + 1)}
    keys |= {"last": number, f"only{number}": number} if number else {}
    return {f"{writer}/{key}": value for key, value in keys.items()}


def check(state: Mapping[str, bytes | str]) -> None:
    """Assert that the log has had this state."""
    for writer in WRITERS:
        own = {key: int(value[:9]) for key, value in state.items() if key[0] == writer}
        last, large = own.get(f"{writer}/last", 0), own.pop(f"{writer}/large", 0)
        assert own == keys_after(writer, last), own
        assert large in {number - number % LARGE_EVERY for number in (last, last + 1)}, (
            large,
            last,
        )


def write_until(stop: threading.Event, client: Client, space: str, writer: str) -> None:
    """Make the writes of one writer. Their conditions make it safe to repeat them."""
    for number in count(1):
        old, new = keys_after(writer, number - 1), keys_after(writer, number)
        changed = [key for key in new if new[key] == number]
        puts = [KeyPut(key, str(number), if_exists=key in old) for key in changed]
        deletes = [KeyDelete(key, if_exists=True) for key in old.keys() - new.keys()]
        with suppress(ConditionFailed):
            while True:
                with suppress(OutcomeUnknown):
                    if number % LARGE_EVERY == 0:
                        client.put(space, f"{writer}/large", str(number).ljust(40_000))
                    client.write(space, [*puts, *deletes])
                    break
        if stop.is_set():
            return
