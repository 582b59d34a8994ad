"""Features of Linux for which some builds of CPython have no name.

A build has only the names that the C library of its build machine had. conda-forge builds with a
very old one, although the machine that runs the program has the features.

Keeps true: no other file uses such a name (`tests/test_house_rules.py`).
"""

import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

# From the headers of Linux. They are the same on all processors.
IP_FREEBIND: Final = 15
TCP_NOTSENT_LOWAT: Final = 25
_MFD_CLOEXEC: Final = 1
_PR_SET_PDEATHSIG: Final = 1


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new file that exists only in memory. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes  # only here, so that other builds do not pay for it

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


def ending_with_parent() -> Callable[[], object] | None:
    """Return a `preexec_fn` by which a child is killed when the thread that starts it ends.

    This is for foreign programs, which watch no pipe. Other systems than Linux get None.
    """
    if sys.platform != "linux":
        return None
    import ctypes

    return partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
