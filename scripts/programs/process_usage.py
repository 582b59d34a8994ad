"""Processor time, memory and disk use of processes, from /proc (Linux, proc(5))."""

import os
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple


class DiskUse(NamedTuple):
    """The bytes that were read from disks and written to them, and all calls that write."""

    read_bytes: int
    written_bytes: int
    write_calls: int


def disk_use(process_ids: Sequence[int]) -> DiskUse:
    """Return what processes have read and written so far."""
    counts: Counter[str] = Counter()
    for process_id in process_ids:
        for line in Path(f"/proc/{process_id}/io").read_text().splitlines():
            name, count = line.split(":")
            counts[name] += int(count)
    return DiskUse(counts["read_bytes"], counts["write_bytes"], counts["syscw"])


def cpu_seconds(process_ids: Sequence[int]) -> float:
    """Return the processor time that processes have used so far, in user mode and in the kernel."""
    # This is the clock id of clock_getcpuclockid(3). /proc counts only in steps of 10 ms.
    return sum(time.clock_gettime(~process_id << 3 | 2) for process_id in process_ids)


def busy_seconds() -> float:
    """Return the processor time of all processes since the start of the machine."""
    fields = Path("/proc/stat").read_text().splitlines()[0].split()[1:9]
    ticks = sum(map(int, fields)) - int(fields[3]) - int(fields[4])  # without idle and iowait
    return ticks / os.sysconf("SC_CLK_TCK")


def anonymous_mb(process_id: int) -> float:
    """Return the anonymous memory of a process in MB (10^6 bytes). Mapped pages of the store do not
    count, because the kernel can reclaim them at any time.
    """
    for line in Path(f"/proc/{process_id}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise ProcessLookupError(f"/proc/{process_id}/status has no RssAnon: the process has ended")


def proportional_anonymous_mb(process_id: int) -> float:
    """Return a process's share of anonymous memory in MB. A page that forks share counts once in
    the sum over all of them.
    """
    rollup = Path(f"/proc/{process_id}/smaps_rollup").read_text()
    return int(rollup.partition("Pss_Anon:")[2].split()[0]) * 1024 / 1e6


def peak_mb(process_id: int) -> float:
    """Return the most memory that a process has had at one time, in MB, with its mapped files."""
    status = Path(f"/proc/{process_id}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6
