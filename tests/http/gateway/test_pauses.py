"""After a pause of its process, a gateway rejects writes whose clients may have given up."""

import os
import socket
import time
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import Put
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.http.pause_detector import PAUSE_SECONDS_MIN
from kvp2p.net.clocks import MonotonicClock
from tests.http.gateway.rig import Rig, request, rig
from tests.waiting import until

# The kernel measures the age of received bytes in ticks. This time is longer than a tick.
KERNEL_TICK_SECONDS = 0.1


class SleepyClock(MonotonicClock):
    """A clock that lets a test pretend that the machine was suspended."""

    def __init__(self) -> None:
        self.slept_ns = 0

    def with_sleep_ns(self) -> int:
        return super().with_sleep_ns() + self.slept_ns


def write_and_leave(port: int, data: bytes) -> None:
    """Send bytes and disconnect. The gateway cannot run meanwhile: this call blocks its thread."""
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(data)


def pause(clock: SleepyClock) -> None:
    """Pretend that the machine was suspended. The gateway cannot run during this call either."""
    time.sleep(KERNEL_TICK_SECONDS)
    clock.slept_ns += int((PAUSE_SECONDS_MIN + 1) * 1e9)


def written(gateway: Rig) -> list[bytes]:
    return [
        operation.key
        for write in gateway.node.submitted
        for operation in write.operations
        if isinstance(operation, Put)
    ]


@pytest.mark.parametrize("value_bytes", [5, INLINE_VALUE_BYTES_MAX + 1])
async def test_write_that_arrived_before_a_pause_is_dropped(
    short_tmp_path: Path, value_bytes: int
) -> None:
    clock = SleepyClock()
    async with rig(short_tmp_path, clock=clock) as gateway:
        write_and_leave(gateway.port, request("PUT", "/v1/words/abandoned", bytes(value_bytes)))
        pause(clock)
        # Wait until the gateway has noticed the pause. It also rejects writes that arrive earlier.
        await until(lambda: gateway.gateway.context.pauses.ended_at > 0)
        # The gateway also rejects writes that arrive within one kernel tick after the pause.
        await trio.sleep(KERNEL_TICK_SECONDS)
        assert (await gateway.ask("PUT", "/v1/words/late", b"value")).status == 200
        await until(lambda: not gateway.gateway._connections)
        assert written(gateway) == [b"late"]


async def test_waiting_client_gets_503_after_a_pause_and_can_retry(
    short_tmp_path: Path,
) -> None:
    clock = SleepyClock()
    async with rig(short_tmp_path, clock=clock) as gateway, await gateway.connect() as wire:
        assert (await wire.ask(request("GET", "/v1/words/key"))).status == 404
        # `wire.send` would let the gateway run before the pause.
        os.write(wire.stream.socket.fileno(), request("PUT", "/v1/words/key", b"value"))
        pause(clock)
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (503, "deadline_passed", "no")
        # The gateway also rejects writes that arrive within one kernel tick after the pause.
        await trio.sleep(KERNEL_TICK_SECONDS)
        assert (await wire.ask(request("PUT", "/v1/words/key", b"value"))).status == 200


async def test_write_behind_a_waiting_read_is_rejected_after_a_pause(
    short_tmp_path: Path,
) -> None:
    clock = SleepyClock()
    async with rig(short_tmp_path, clock=clock) as gateway, await gateway.connect() as wire:
        gateway.node.gate = trio.Event()
        waiting = request("GET", "/v1/words/key", headers={"KV-Min-Version": "f" * 40})
        await wire.send(waiting + request("PUT", "/v1/words/key", b"value"))
        await until(lambda: len(gateway.node.awaited) == 1)
        pause(clock)
        gateway.node.gate.set()
        await wire.reply()
        assert (await wire.reply()).code == "deadline_passed"
        assert written(gateway) == []
