"""Features of Linux for which some builds of CPython have no name.

A build has only the names that the C library of its build machine had. conda-forge builds with a
very old one, although the machine that runs the program has the features.

Keeps true: no other file uses such a name (`tests/test_house_rules.py`).
"""

from __future__ import annotations

import os
from typing import Final

# From the headers of Linux. They are the same on all processors.
IP_FREEBIND: Final = 15
TCP_NOTSENT_LOWAT: Final = 25
_MFD_CLOEXEC: Final = 1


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
