"""Clients of a namespace whose values are in the bucket, and the checks of what they read.

A move gives values new versions, which the checkers of the simulator would take for invented
writes. So these clients judge values, not versions, and their namespace is deleted before the
stores are read. Each key has one writer, which numbers its values. No key is ever deleted.

Keeps true: the journal gets an alarm unless
* C5: each value that is read is, byte for byte, one that was written to its key and not refused;
* B7: no key is absent, and a read that fails gets 503 with `Retry-After`, or no answer;
* C4, C9: no node shows an older value after a newer one, and a linearizable read shows none that is
  older than any value that was acknowledged or read before;
* C2: after the faults, every node returns the last value of each key, with an empty cache.
"""

import base64
import random
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from kvp2p.client import RequestFailed
from kvp2p.core.data.operations import DeleteNamespace, Ending
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import BUCKET_KEEP_SECONDS_MIN, BUCKET_THRESHOLD_BYTES_MIN, CHUNK_BYTES
from scripts.programs.cluster.bucket import cache_files, object_rows, set_storage
from scripts.programs.cluster.seaweedfs import BUCKET
from scripts.programs.cluster_clients import create_namespace, open_clients
from scripts.programs.failures import CannotError
from scripts.programs.outcome_client import Acked, OutcomeClient, Refused, Unknown
from tests.chaos.clients.client_sessions import CLIENT, PAUSE_SECONDS_MAX, RETRY_SECONDS
from tests.chaos.clients.patient_client import UNSETTLED_SECONDS
from tests.chaos.faults.member_faults import retry
from tests.chaos.final_state import WAIT_SECONDS_MAX, wait_until_equal
from tests.chaos.target_cluster import OBJECTS, TargetCluster
from tests.simulator.history import Measured
from tests.simulator.verdicts import Verdict
from tests.system.cluster.rig import in_thread

# The names of `Measured` records.
WRITTEN = "values written"
READ = "values read"
UNAVAILABLE = "reads with 503"
REMOVED, FINAL_OBJECTS = "objects removed by sweeps", "objects in use at the end"
BUCKET_FIGURES: Final = (WRITTEN, READ, UNAVAILABLE, REMOVED, FINAL_OBJECTS)
CACHE_BYTES: Final = 3 * CHUNK_BYTES  # a fifth of the values, and less than the largest
KEYS: Final = tuple(f"object/{number}" for number in range(24))
WRITERS, READERS = 3, 4
_SIZES: Final = (100, 2_000, 2_000, 30_000, 30_000, CHUNK_BYTES, 300_000, CACHE_BYTES + 1)
_CLIENT: Final = replace(CLIENT, connection=replace(CLIENT.connection, answer_timeout_ms=15_000))


def value_of(key: str, number: int) -> bytes:
    """Return the value that a key gets with its n-th write. It begins with that number."""
    randomness = random.Random(f"{key}/{number}")
    return number.to_bytes(4, "big") + randomness.randbytes(randomness.choice(_SIZES) - 4)


class KeyHistory:
    """The numbers of the values of one key. `newest` was acknowledged or read."""

    def __init__(self, key: str) -> None:
        self.sent = self.newest = 0
        self.refused: set[int] = set()
        self.shown: Counter[tuple[str, int]] = Counter()  # the newest, by node and its lost disks
        self._key = key

    def judge(self, value: bytes | None, oldest: int, place: tuple[str, int]) -> str:
        """Note a read that must return the value `oldest` or a newer one. Return what is wrong."""
        if value is None:
            return "is absent"
        number = int.from_bytes(value[:4], "big")
        if not 0 < number <= self.sent or value != value_of(self._key, number):
            return f"has {len(value)} bytes that no client has written to it"
        self.newest, self.shown[place] = max(self.newest, number), max(self.shown[place], number)
        if number in self.refused:
            return f"has value {number}, whose write was refused"
        return f"has value {number} after value {oldest}" if number < oldest else ""


class BucketClients:
    """Writers and readers. Each has its own connections, because a miss holds up its connection."""

    def __init__(
        self,
        target: TargetCluster,
        clients: list[dict[str, OutcomeClient]],
        namespace: str,
        seed: int,
    ) -> None:
        self._target = target
        self._clients = clients
        self._namespace = namespace
        self._random = random.Random(f"{seed}/objects")
        self._keys = {key: KeyHistory(key) for key in KEYS}
        self._counts: defaultdict[str, int] = defaultdict(int)
        self._filled = ""  # a version at which all keys exist
        self._has_ended = False

    @classmethod
    async def start(cls, target: TargetCluster, stack: AsyncExitStack, seed: int) -> BucketClients:
        """Set the bucket, create the namespace, and write all its keys. Raises CannotError."""
        cluster = target.cluster
        clients = [
            await open_clients(stack, cluster.nodes, _CLIENT) for _ in range(WRITERS + READERS)
        ]
        namespace = await create_namespace(OBJECTS, list(clients[0].values()))
        keep = ("--keep", f"{BUCKET_KEEP_SECONDS_MIN}s")
        url = f"{BUCKET}/chaos" if target.store else (cluster.directory / "values").as_uri()
        await in_thread(cluster.run_json, "bucket", "set", url, *keep)
        await in_thread(set_storage, cluster, namespace, "bucket", BUCKET_THRESHOLD_BYTES_MIN)
        made = cls(target, clients, namespace, seed)
        with trio.move_on_after(WAIT_SECONDS_MAX):
            for key in KEYS:
                while not (version := await made._write(clients[0], key)):  # noqa: ASYNC110  it retries
                    await trio.sleep(RETRY_SECONDS)
                made._filled = version
            await wait_until_equal(target)  # so that each backup has all keys
            return made
        raise CannotError(f"the bucket has not stored {len(KEYS)} values in time")

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Write and read during the block. Then wait for the last request of each client.

        A cancelled write would go on at its node, and keep chunks while the stores are read.
        """
        async with trio.open_nursery() as nursery:
            for index, clients in enumerate(self._clients):
                work = self._keep_writing if index < WRITERS else self._keep_reading
                nursery.start_soon(work, clients, KEYS[index::WRITERS] if index < WRITERS else KEYS)
            yield
            self._has_ended = True

    async def check_export(self, copy: str, *options: str) -> None:
        """Judge the values that `kvp2p export` reads from a backup or from the archive."""
        cluster, journal = self._target.cluster, self._target.journal
        try:
            entries = await retry(partial(cluster.run_json, "export", OBJECTS, *options))
        except CannotError as error:
            journal.add_alarm(copy, "B7", str(error))
            return
        # Random bytes are not UTF-8, so all values are in base64.
        values = {entry["key"]: base64.b64decode(entry["value"]) for entry in entries}
        for key, history in self._keys.items():
            if problem := history.judge(values.get(key), 0, (copy, 0)):
                journal.add_alarm(copy, "C5", f"{key} {problem}")

    async def finish(self) -> None:
        """Compare the members, read all values, and delete the namespace.

        All other writers must have ended. Amid writes, members have one position only by chance.
        """
        target, journal = self._target, self._target.journal
        await wait_until_equal(target)
        with trio.move_on_after(2 * WAIT_SECONDS_MAX) as scope:
            await self._read_all()
            await self._delete_namespace()
        if scope.cancelled_caught:
            journal.add_alarm(
                "the cluster",
                "C2",
                "not every node returns all values of the bucket",
                Verdict.STUCK,
            )
        logs = "".join(
            target.cluster.node(name).log.read_text(errors="replace") for name in target.names
        )
        self._counts[REMOVED] = sum(map(int, re.findall(r"objects_removed.* count=(\d+)", logs)))
        for what in BUCKET_FIGURES:
            journal.add(Measured(journal.now_ns(), "", what, self._counts[what], 0))
        if not (self._counts[FINAL_OBJECTS] and self._counts[READ]):
            journal.add_alarm(target.names[0], "bucket reads", "no value was read", Verdict.IDLE)

    async def _keep_writing(
        self, clients: Mapping[str, OutcomeClient], keys: tuple[str, ...]
    ) -> None:
        while not self._has_ended:
            await self._write(clients, self._random.choice(keys))
            await trio.sleep(self._random.uniform(0, 4 * PAUSE_SECONDS_MAX))

    async def _keep_reading(
        self, clients: Mapping[str, OutcomeClient], keys: tuple[str, ...]
    ) -> None:
        draw = self._random
        while not self._has_ended:
            node, key = draw.choice(list(clients)), draw.choice(keys[: draw.choice((4, len(keys)))])
            await self._read(clients[node], node, key, is_linearizable=draw.random() < 0.2)
            await trio.sleep(draw.uniform(0, PAUSE_SECONDS_MAX))

    async def _write(self, clients: Mapping[str, OutcomeClient], key: str) -> str:
        """Write the next value of a key at any node. Return its version if it is acknowledged."""
        history = self._keys[key]
        node = self._random.choice(list(clients))
        number = history.sent = history.sent + 1
        outcome = await clients[node].put(self._namespace, key, value_of(key, number))
        if isinstance(outcome, Acked):
            history.newest = number
            self._counts[WRITTEN] += 1
            return outcome.version
        if isinstance(outcome, Refused):
            history.refused.add(number)
            if history.newest == number:
                self._target.journal.add_alarm(node, "C5", f"{key} had a value that was refused")
        if isinstance(outcome, Unknown) and not outcome.is_settled:
            await trio.sleep(UNSETTLED_SECONDS)  # until then, it could overtake the next write
        return ""

    async def _read(
        self, client: OutcomeClient, node: str, key: str, *, is_linearizable: bool
    ) -> bool:
        """Read and judge a value. Return whether the node has answered with one."""
        history = self._keys[key]
        journal = self._target.journal
        place = node, journal.disks[node]
        oldest = history.newest if is_linearizable else history.shown[place]
        filled = None if is_linearizable else self._filled
        try:
            found = await client.get(
                self._namespace, key, min_version=filled, linearizable=is_linearizable
            )
        except RequestFailed as error:
            self._counts[UNAVAILABLE] += error.status == 503
            if error.status and not (error.status == 503 and error.retry_after_s):
                journal.add_alarm(node, "B7", f"{key} got {error.status} {error.code}: {error}")
            return False
        self._counts[READ] += 1
        if not is_linearizable and journal.disks[node] != place[1]:
            oldest = 0  # a disk that was restored meanwhile has older values
        if problem := history.judge(None if found is None else found.value, oldest, place):
            journal.add_alarm(node, "C5", f"{key} {problem}")
        return True

    async def _read_all(self) -> None:
        target = self._target
        for node, client in self._clients[-1].items():
            for path in cache_files(target.cluster.node(node)):
                path.unlink(missing_ok=True)
            for key in KEYS:
                while not await self._read(client, node, key, is_linearizable=True):  # noqa: ASYNC110  it retries
                    await trio.sleep(RETRY_SECONDS)
        self._counts[FINAL_OBJECTS] = len(
            object_rows(target.cluster.node(target.names[0]), OBJECTS)
        )

    async def _delete_namespace(self) -> None:
        deletion = DeleteNamespace(NamespaceId(bytes.fromhex(self._namespace)))
        while True:
            leader = self._target.cluster.node((await self._target.leader())[0])
            outcome = await in_thread(leader.submit, deletion)
            if outcome.ending is Ending.ACKED or outcome.code == "namespace_not_found":
                return
            await trio.sleep(RETRY_SECONDS)
