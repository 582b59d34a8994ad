"""A log that is not read delays no caller, and keeps a limited number of lines."""

import fcntl
import os
import threading
from collections.abc import Iterator
from typing import BinaryIO

import pytest

from kvp2p.runtime.log_stream import LOG_BUFFER_BYTES_MAX, LogStream
from tests.waiting import wait_until

LINE_BYTES = 1_024


@pytest.fixture
def pipe() -> Iterator[tuple[BinaryIO, int]]:
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as output:
        yield output, writer
    os.close(writer)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_lines_beyond_the_buffer_are_dropped_and_the_others_arrive_in_order(
    pipe: tuple[BinaryIO, int], is_blocking: bool
) -> None:
    output, writer = pipe
    filling = os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    os.set_blocking(writer, is_blocking)
    stream = LogStream(writer)
    kept = LOG_BUFFER_BYTES_MAX // LINE_BYTES
    for number in range(kept + 7):
        stream.write(f"{number:{LINE_BYTES - 1}}\n")
        stream.flush()
    stream.finish()
    assert stream.waiting_s() > 0
    assert (stream.take_dropped(), stream.take_dropped()) == (7, 0)
    output.read(filling)
    assert [int(output.readline()) for _ in range(kept)] == list(range(kept))
    wait_until(lambda: stream.waiting_s() == 0)


def test_line_for_a_full_disk_is_counted() -> None:
    with open("/dev/full", "wb") as full:  # noqa: PTH123  a device, not a path of the project
        stream = LogStream(full.fileno())
        stream.write("lost\n")
        wait_until(stream.take_dropped)


def test_without_threads_a_line_is_written_only_if_the_output_has_room(
    pipe: tuple[BinaryIO, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    output, writer = pipe
    stream = LogStream(writer)
    stream.write("child_failed\n")
    stream.flush()
    assert output.readline() == b"child_failed\n"
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    stream.write("child_died\n")
    assert stream.waiting_s() > 0
