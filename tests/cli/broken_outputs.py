"""Standard streams that cannot be written to: a closed pipe, and a full disk."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

FULL = "No space left on device"
DONE = "kvp2p: done, but the result could not be printed: "


@contextmanager
def descriptor_replaced(number: int, replacement: int) -> Iterator[None]:
    """Replace a descriptor of this process by another one."""
    before = os.dup(number)
    os.dup2(replacement, number)
    os.close(replacement)
    try:
        yield
    finally:
        os.dup2(before, number)
        os.close(before)


def closed_pipe() -> int:
    """Return the writing end of a pipe whose reader has closed it."""
    reader, writer = os.pipe()
    os.close(reader)
    return writer


def full_disk() -> int:
    return os.open("/dev/full", os.O_WRONLY)
