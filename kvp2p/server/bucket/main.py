"""The bucket process of a member: it uploads values, fills the cache, and runs housekeeping.

An object store can be slow or unreachable. So only this process waits for the bucket, and local
namespaces and cache hits do not notice a slow one. The process serves two listeners: one for writes
whose values go to the bucket (`writes.py`), and one for reads that miss the cache. It only reads
the store, and sends its writes to the node process. If a download fails, the reader gets a reason
that does not name the bucket.

The supervisor starts this process when the node process has found a bucket. It keeps both listeners
open, so requests wait there during a start. `run` returns after SIGTERM.
"""

import gc
import importlib
import os
import socket
from functools import partial
from typing import Final

import trio

from kvp2p.core.bucket.housekeeping_state import HousekeepingSettings
from kvp2p.core.data.row import is_object
from kvp2p.core.errors import BucketError, ObjectDamaged, ValueUnavailable
from kvp2p.core.limits import CACHE_FETCHES_MAX
from kvp2p.http.expiry_clock import ExpiryClock
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.runtime import log_output
from kvp2p.runtime.cache.fetch import Fetch
from kvp2p.runtime.cache.value_cache import ValueCache
from kvp2p.runtime.child_process import REQUESTS_DRAIN_SECONDS, ChildProcess
from kvp2p.runtime.config import SOCKET_FILE, NodeConfig
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.objects.bucket_values import BucketObjects
from kvp2p.server.bucket.housekeeping import Housekeeping
from kvp2p.server.bucket.writes import BucketWrites
from kvp2p.store.reads.replica import Replica

REPORT_SECONDS: Final = 1.0
# After SIGTERM, the gateways may still begin writes and reads for a moment. Guesses.
_STOP_SECONDS_MIN: Final = 0.2
_STOP_SECONDS_MAX: Final = REQUESTS_DRAIN_SECONDS - 0.3
# obstore looks up a name for each connection, and a write has only 4 s for that and its upload. So
# a dead name server may cost 1 s, and not 5 s. See resolv.conf(5).
_RESOLVER_OPTIONS: Final = "timeout:1 attempts:5"


def run(
    config: NodeConfig, process: ChildProcess, writes: socket.socket, reads: socket.socket
) -> None:
    """Serve both listeners. The working directory must be the node's data directory."""
    os.environ.setdefault("RES_OPTIONS", _RESOLVER_OPTIONS)
    with Replica(config.directory, readahead=True) as replica:
        process.show_in_ps(replica.node_name)
        importlib.import_module("obstore.store")  # now, and not while the first client waits
        gc.freeze()
        trio.run(_serve, config, process, replica, writes, reads)


async def _serve(
    config: NodeConfig,
    process: ChildProcess,
    replica: Replica,
    write_listener: socket.socket,
    read_listener: socket.socket,
) -> None:
    node = NodeClient(SOCKET_FILE, "bucket", process.node_heartbeat)
    objects = BucketObjects(replica.store)
    clock_s = ExpiryClock(node, replica.leader_time_from_file).now
    source = BucketSource(objects).fetch
    bytes_max = config.store.cache_bytes_max
    cache = ValueCache(config.directory, bytes_max, replica.store, source, "the bucket")
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        await nursery.start(node.run)
        writes = BucketWrites(nursery, node, objects, clock_s)
        nursery.start_soon(writes.serve, write_listener)
        nursery.start_soon(cache.run, read_listener)
        settings = HousekeepingSettings(history_ms=config.replication.log_age_ms)
        nursery.start_soon(
            Housekeeping(replica.store, node, objects, writes, clock_s).run, settings
        )
        process.announce_ready()
        while not drain.requested.is_set():
            node.report(cache.samples().named() | writes.samples() | log_output.problem_samples())
            replica.check()
            with trio.move_on_after(REPORT_SECONDS):
                await drain.requested.wait()
        with trio.move_on_after(_STOP_SECONDS_MAX):
            await trio.sleep(_STOP_SECONDS_MIN)
            while writes.open_writes or cache.is_fetching:  # noqa: ASYNC110  it runs once
                await trio.sleep(_STOP_SECONDS_MIN / 4)
        nursery.cancel_scope.cancel()


class BucketSource:
    """Brings values from the bucket into the cache."""

    def __init__(self, objects: BucketObjects) -> None:
        self._objects = objects
        self._threads = trio.CapacityLimiter(2 * CACHE_FETCHES_MAX)  # some may be abandoned
        self._warnings = RateLimitedLog()

    async def fetch(self, fetch: Fetch) -> None:
        """Download a value into the cache. This is a `ValueSource`."""
        assert is_object(fetch.row), "a member has the chunks of all other rows"
        try:
            await self._download(fetch)
        except ObjectDamaged as error:
            advice = "`kvp2p scrub --bucket` lists all such keys"
            raise ValueUnavailable(f"its object in the bucket {error}; {advice}") from error
        except BucketError as error:
            # The text of the error names the bucket. So only the log has it.
            self._warnings.warn("bucket_not_read", "request_failed", detail=str(error))
            reason = "the bucket cannot be read; the log of the node says why"
            raise ValueUnavailable(reason) from error

    async def _download(self, fetch: Fetch) -> None:
        chunks = self._objects.download(fetch.row)
        in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True, limiter=self._threads)
        content, encrypted = await in_thread(chunks.__next__)
        await fetch.begin()
        fetch.add(content, encrypted)

        def add_the_rest() -> None:
            for content, encrypted in chunks:
                fetch.add(content, encrypted)

        if not fetch.is_whole:
            await in_thread(add_the_rest)
