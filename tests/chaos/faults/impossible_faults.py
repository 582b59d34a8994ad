"""Finds out before a run which faults this machine cannot make.

Keeps true: the run never plans a fault that this machine cannot make. The report names each of
these faults, because the run does not test them.
"""

import os
import resource
import shutil
import socket
import subprocess
import sys

from tests.chaos.faults.fault_plan import SHIM_KINDS, STORE_KINDS

NEVER_MADE = (
    "power loss, and writes that a disk loses before a sync (tests/store/crash_images.py); lost "
    "packets; a wrong clock of the whole machine; the loss of a majority of the disks, "
    "which costs acknowledged writes"
)


def find_impossible_faults() -> dict[str, str]:
    """Return the kinds of faults that cannot be made here, each with the reason."""
    found = {}
    if (reason := _try_limit()) is not None:
        found["full_disk"] = f"the size of another process's files cannot be limited: {reason}"
    if (reason := _try_address()) is not None:
        found |= dict.fromkeys(
            ("cut", "cut_one_way", "slow", "stall", "reset", "cut_site"),
            f"nodes cannot have addresses of their own: {reason}",
        )
    if shutil.which("cc") is None:
        found |= dict.fromkeys(SHIM_KINDS, "a C compiler is missing")
    if shutil.which("micromamba") is None:
        found |= dict.fromkeys(STORE_KINDS, "micromamba, which installs SeaweedFS, is missing")
    return found


def _try_limit() -> str | None:
    """Try to limit the file size of another process. Return the error, or None."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        try:
            _, hard = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
            resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (1 << 20, hard))
        except (OSError, AttributeError) as error:
            return str(error)
        finally:
            process.kill()
    return None


def _try_address() -> str | None:
    """Return why nodes behind the fault proxy cannot have addresses of their own here, or None."""
    with socket.socket() as end:
        try:
            end.bind(("127.0.1.250", 0))
        except OSError as error:
            return os.strerror(error.errno or 0)
    return None
