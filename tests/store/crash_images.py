"""Simulated power failures: files of a store as a disk may contain them after a crash.

1. A process writes a store. The library `disk_shim.c` records its system calls, and the process
   adds a mark for each acknowledged batch. The batches append to the tail, replace its end, apply
   from it, and do everything else that a node does (`batches.py`).
2. A random point of this trace is the moment of the crash. The rebuilt file, the *image*, has
   everything that was synced before. Each page of 4 KiB that was not synced is kept, dropped or
   torn. In a torn page, only some of the sectors of 512 bytes are new. The image ends after the
   last page that the disk has stored, or it is as long as the file would be with all writes.
3. Another process opens each image, for reading and for writing. The store must have no damage, and
   its state must be the one after the last acknowledged batch, or after the next batch.

A sector is written completely or not at all. LMDB relies on this for its meta pages, and disks
guarantee it.

The tests check some hundred images. To check thousands with other seeds:

    PYTHONPATH=. .venv/bin/python tests/store/crash_images.py --images 5000 --seed 7
"""

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from kvp2p.core.errors import StoreError
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import TABLE_NAMES
from tests.store.batches import IDENTITY, apply, draw_batches, lead_after_a_crash
from tests.store.disk_shim import (
    SYNC,
    TRUNCATE,
    WRITE,
    Call,
    add_mark,
    compile_shim,
    read_trace,
    shim_environment,
)
from tests.store.whole_check import check_store

ROOT = Path(__file__).resolve().parents[2]
# The kind of mark that the process adds to the trace when a batch is acknowledged. The mark's value
# is the number of the batch, or 0 for the creation of the store.
ACKNOWLEDGED = 100
MAP_BYTES = 1 << 26
PAGE, SECTOR = 4096, 512
MODES = ("kept", "dropped", "mixed", "torn")
OPEN_SECONDS = 30  # only a process that hangs needs this long


class Recording(NamedTuple):
    """The system calls of a process that writes a store, and the state after the creation and after
    each batch.
    """

    calls: list[Call]
    states: list[str]


class Image(NamedTuple):
    """The file after a crash.

    `acked` is the last acknowledged batch, or -1 if the creation of the store was not acknowledged
    yet.
    """

    crash_at: int
    mode: str
    acked: int
    data: bytes


# --- recording


def record(directory: Path, shim: Path, seed: int, batches: int) -> Recording:
    """Record a process that writes a store."""
    trace = directory / "trace"
    environment = shim_environment(shim, "/recorded/data.mdb", trace=trace)
    command = [
        *_command("record"),
        str(directory / "recorded"),
        str(trace),
        str(seed),
        str(batches),
    ]
    done = subprocess.run(
        command, env=_with_path(environment), stdout=subprocess.PIPE, check=True, timeout=120
    )
    return Recording(list(read_trace(trace)), json.loads(done.stdout))


def _record(directory: Path, trace: Path, seed: int, batches: int) -> None:
    states = []
    with LmdbStore.create(directory, IDENTITY, bootstrapped=True, map_bytes=MAP_BYTES) as store:
        states.append(_state(store))
        add_mark(trace, ACKNOWLEDGED, 0)
        for number, batch in enumerate(islice(draw_batches(seed), batches), 1):
            apply(store, batch)
            add_mark(trace, ACKNOWLEDGED, number)
            states.append(_state(store))
    json.dump(states, sys.stdout)


def _state(store: LmdbStore) -> str:
    """Return a hash of all tables of a store."""
    digest = hashlib.blake2b(digest_size=16)
    with store.read() as reader:
        for table in TABLE_NAMES:
            for key, value in reader.tables.scan(table):
                digest.update(f"{table} {len(key)} {len(value)} ".encode())
                digest.update(key)
                digest.update(value)
    return digest.hexdigest()


# --- images


def draw_images(
    recording: Recording, seed: int, count: int, *, honours_sync: bool = True
) -> Iterator[Image]:
    """Generate random images. Without `honours_sync`, the simulated disk ignores syncs."""
    random = Random(seed)
    calls = recording.calls
    points = sorted(random.randrange(len(calls) + 1) for _ in range(count))
    disk = _Disk()
    acked = -1
    at = 0
    for number, point in enumerate(points):
        for call in calls[at:point]:
            if call.number == ACKNOWLEDGED:
                acked = call.offset
            else:
                disk.take(call, honours_sync=honours_sync)
        at = point
        mode = MODES[number % len(MODES)]
        unfinished = calls[point] if point < len(calls) and calls[point].number == WRITE else None
        yield Image(point, mode, acked, disk.crash(random, mode, unfinished))


class _Disk:
    """A file on a disk: its durable content, and the writes since the last sync."""

    def __init__(self) -> None:
        self.durable = bytearray()
        self.pending: list[Call] = []

    def take(self, call: Call, *, honours_sync: bool) -> None:
        if call.number == WRITE and not (call.is_synced and honours_sync):
            self.pending.append(call)
        elif call.number == WRITE:
            # This write is durable. Older unsynced writes to the same place can no longer reach the
            # disk.
            self.pending = [write for write in self.pending if not _covers(call, write)]
            _put(self.durable, call.offset, call.data)
        elif call.number == SYNC and honours_sync:
            for write in self.pending:
                _put(self.durable, write.offset, write.data)
            self.pending.clear()
        assert call.number != TRUNCATE, "LMDB does not truncate files"

    def crash(self, random: Random, mode: str, unfinished: Call | None) -> bytes:
        """Return the file after a crash.

        Each page contains the first few of its unsynced writes, and perhaps some sectors of the
        write after them.
        """
        image = bytearray(self.durable)
        writes = [*self.pending, *([unfinished] if unfinished else [])]
        pages: dict[int, list[tuple[int, bytes]]] = {}
        for write in writes:
            for page, offset, data in _pages_of(write):
                pages.setdefault(page, []).append((offset, data))
        for parts in pages.values():
            count = {"kept": len(parts), "dropped": 0}.get(mode)
            if count is None:
                count = random.randint(0, len(parts))
            for offset, data in parts[:count]:
                _put(image, offset, data)
            if mode == "torn" and count < len(parts):
                _put_some_sectors(image, *parts[count], random)
        longest = max([len(image), *(write.offset + len(write.data) for write in writes)])
        if random.random() < 0.3 and mode != "dropped":
            # Here the disk has stored the new length of the file, but not the new pages.
            image.extend(bytes(longest - len(image)))
        return bytes(image)


def _covers(call: Call, other: Call) -> bool:
    return call.offset <= other.offset and other.offset + len(other.data) <= call.offset + len(
        call.data
    )


def _pages_of(call: Call) -> Iterator[tuple[int, int, bytes]]:
    offset, end = call.offset, call.offset + len(call.data)
    while offset < end:
        upto = min(end, (offset // PAGE + 1) * PAGE)
        yield offset // PAGE, offset, call.data[offset - call.offset : upto - call.offset]
        offset = upto


def _put(image: bytearray, offset: int, data: bytes) -> None:
    if len(image) < offset:
        image.extend(bytes(offset - len(image)))
    image[offset : offset + len(data)] = data


def _put_some_sectors(image: bytearray, offset: int, data: bytes, random: Random) -> None:
    end = offset + len(data)
    at = offset
    while at < end:
        upto = min(end, (at // SECTOR + 1) * SECTOR)
        if random.random() < 0.5:
            _put(image, at, data[at - offset : upto - offset])
        at = upto


# --- checking


@contextmanager
def opener(directory: Path) -> Iterator[Opener]:
    """Start the process that opens images."""
    pipe = subprocess.PIPE
    command = [*_command("open"), str(directory)]
    with subprocess.Popen(
        command, env=_with_path(dict(os.environ)), stdin=pipe, stdout=pipe, text=True
    ) as process:
        yield Opener(directory, process)
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(OPEN_SECONDS) == 0


class Opener:
    """A process that forks for each image, because a damaged file can crash the interpreter."""

    def __init__(self, directory: Path, process: subprocess.Popen[str]) -> None:
        self._directory = directory
        self._process = process

    def check(self, recording: Recording, image: Image) -> str:
        """Open an image. Return what is wrong with it, or ""."""
        (self._directory / "image").mkdir(exist_ok=True)
        for file in (self._directory / "image").iterdir():
            file.unlink()
        (self._directory / "image" / "data.mdb").write_bytes(image.data)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("open\n")
        self._process.stdin.flush()
        result: dict[str, Any] = json.loads(self._process.stdout.readline())
        allowed = recording.states[max(0, image.acked) : image.acked + 2]
        if result.get("state") in allowed:
            return ""
        if "error" in result and image.acked < 0:
            return ""  # the store need not exist yet
        where = f"at call {image.crash_at}, {image.mode}, after batch {image.acked}"
        if "state" in result:
            held = (
                recording.states.index(result["state"])
                if result["state"] in recording.states
                else "no batch"
            )
            return f"{where}: the image holds the state of {held}"
        return f"{where}: {result}"


def _open_all(directory: Path) -> None:
    for _ in sys.stdin:
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:
            signal.alarm(OPEN_SECONDS)
            os.write(writer, json.dumps(_open(directory / "image")).encode())
            os._exit(0)
        os.close(writer)
        with os.fdopen(reader, "rb") as pipe:
            result = pipe.read().decode()
        _, status = os.waitpid(child, 0)
        print(result or json.dumps({"ended": os.waitstatus_to_exitcode(status)}), flush=True)  # noqa: T201  the answer


def _open(directory: Path) -> dict[str, Any]:
    try:
        damage = check_store(directory)
        if damage:
            return {"damage": [str(found) for found in damage[:5]]}
        with LmdbStore.open(directory, map_bytes=MAP_BYTES) as store:
            state = _state(store)
            lead_after_a_crash(store)
        damage = check_store(directory)
        return (
            {"damage after writing": [str(found) for found in damage[:5]]}
            if damage
            else {"state": state}
        )
    except StoreError as error:
        return {"error": str(error)}


def _command(word: str) -> list[str]:
    return [sys.executable, "-W", "error", str(Path(__file__)), word]


def _with_path(environment: dict[str, str]) -> dict[str, str]:
    return {**environment, "PYTHONPATH": str(ROOT)}


def main() -> int:
    """Check many images, or run as one of the two helper processes (`record`, `open`)."""
    if sys.argv[1:2] == ["record"]:
        _record(Path(sys.argv[2]), Path(sys.argv[3]), int(sys.argv[4]), int(sys.argv[5]))
        return 0
    if sys.argv[1:2] == ["open"]:
        _open_all(Path(sys.argv[2]))
        return 0
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--images", type=int, default=1_000)
    parser.add_argument("--batches", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    faults = 0
    with ExitStack() as stack:
        place = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        recording = record(place, compile_shim(place), options.seed, options.batches)
        opens = stack.enter_context(opener(place))
        for image in draw_images(recording, options.seed, options.images):
            fault = opens.check(recording, image)
            if fault:
                faults += 1
                print(fault)  # noqa: T201  a program
    print(f"{options.images} images of {len(recording.calls)} calls, {faults} of them bad")  # noqa: T201  a program
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
