"""Upgrades a cluster from the release before to the working tree, while faults strike.

Decides: the steps. Members are upgraded one by one. Some go back, also a leader, and are upgraded
again. Meanwhile edges change their release while they are cut off, and then get their data only
from an edge of the other release. The first edge stays old. `finalize` follows, and after it one
more edge is upgraded.
Keeps true: the journal gets an alarm unless the upgrade is completed, and
* the working tree restores a backup and an archive that only the old release has written;
* a client with the addresses of all members, or of all edges, can read whenever no fault strikes;
* with a newer cluster version, `finalize` fails while a member is old. Afterwards an old member
  refuses to start, and changes nothing;
* the edge that is upgraded last queues before it has any link, and gets the sales of others through
  the old edge.
"""

import hashlib
import random
import re
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio

from kvp2p import AsyncClient
from kvp2p.client import RequestFailed
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, decode_cluster_version
from kvp2p.core.errors import KvError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.runtime.config import CA_FILE, CONFIG_FILE, STORE_DIRECTORY
from kvp2p.store.file_locks import DATA_FILE
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.node_requests import ANSWER_SECONDS
from kvp2p.version import CLUSTER_VERSIONS
from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.cluster.own_code import perform
from scripts.programs.failures import CannotError, first_error
from tests.chaos.clients.client_sessions import LASTING, PAUSE_SECONDS_MAX
from tests.chaos.clients.queuing_clients import SALES, QueuingClients
from tests.chaos.faults.fault_plan import LEADER, Strike
from tests.chaos.faults.lost_machines import rehearse_restore
from tests.chaos.faults.network_faults import between
from tests.chaos.faults.store_commands import backup
from tests.chaos.target_cluster import NAMESPACE, POLL_SECONDS, READY_SECONDS, TargetCluster
from tests.simulator.history import Measured
from tests.system.cluster.rig import in_thread

UPGRADE: Final = "upgrade: "  # the names of `Measured` records begin with this
_FINALIZE: Final = "/admin/v1/cluster/finalize"
_FINALIZE_AT_SHARE: Final = 0.6  # of the run, so that faults also strike afterwards
_FINALIZE_SECONDS_MAX: Final = 300.0  # it needs a moment in which no fault holds any member
_RETRY_SECONDS: Final = 0.5
_KILLED_AGAIN_MS: Final = (-2_500, 2_500)  # as in `fault_plan.py`

Step = Callable[[], Awaitable[None]]


class Upgrade:
    """The upgrade of a cluster whose nodes all run the checkout `old`."""

    def __init__(self, target: TargetCluster, tills: QueuingClients, old: Path, seed: int) -> None:
        self._tills = tills
        self._target = target
        self._cluster = target.cluster
        self._old = old
        self._random = random.Random(f"{seed}/upgrade")
        self._counts: Counter[str] = Counter()
        self._old_version = 0

    async def prepare(self, *, has_archive: bool) -> None:
        """Do the steps before the first fault, while all nodes are old. Raises CannotError."""
        target = self._target
        node = self._cluster.node(target.names[0])
        self._old_version = await in_thread(
            perform, self._old, node.directory, "newest_cluster_version"
        )
        self._counts["from cluster version"] = self._old_version
        if self._old_version < CLUSTER_VERSIONS.oldest:
            raise CannotError(
                f"{self._old} supports only cluster version {self._old_version}, and a rolling "
                f"upgrade needs {CLUSTER_VERSIONS.oldest}; start from the release before"
            )
        await self._tills.permit(target.edges)
        if not (await backup(target, _strike(node.name))).text:
            raise CannotError(f"the old release makes no backup of {node.name}")
        self._counts["old backups restored"] += 1
        if has_archive:
            self._counts["rows restored from the old archive"] = await rehearse_restore(target)

    async def run(self, seconds: float) -> None:
        """Do all steps. They are spread over `seconds`, but faults may delay them."""
        journal = self._target.journal
        try:
            async with trio.open_nursery() as nursery:
                for names in (self._target.names, self._target.edges):
                    if len(names) > 1:
                        nursery.start_soon(self._keep_reading, names)
                await self._run(seconds)
                nursery.cancel_scope.cancel()
        except* (CannotError, KvError, OSError) as errors:
            text = f"the upgrade was not completed: {first_error(errors)}"
            journal.add_stuck("the cluster", text)
        for what, count in self._counts.items():
            journal.add(Measured(journal.now_ns(), "", UPGRADE + what, count, 0))

    async def _run(self, seconds: float) -> None:
        target = self._target
        async with trio.open_nursery() as nursery:
            for steps in (self._steps_of_members(), self._steps_of_edges()):
                nursery.start_soon(_spread, steps, _FINALIZE_AT_SHARE * seconds)
        await self._finalize()
        if self._raises_version:
            await self._check_that_old_member_refuses(self._random.choice(target.names))
        if len(target.edges) > 1:
            old, last = target.edges[:2]
            await self._wait_until(f"{last} does not get {SALES}", partial(self._shows, last, ""))
            await self._switch_edge(last, None, behind=old, sells=True)

    @property
    def _raises_version(self) -> bool:
        return self._old_version < CLUSTER_VERSIONS.newest

    def _alarm(self, who: str, text: str) -> None:
        self._target.journal.add_alarm(who, "upgrade", text)

    async def _keep_reading(self, names: Sequence[str]) -> None:
        """Read until cancelled. Each read tries these nodes in a new order, and each only once."""
        target = self._target
        urls = deque(self._cluster.node(name).url for name in names)
        self._counts["failed reads"] = 0
        while True:
            urls.rotate()
            began = trio.current_time()
            self._counts["reads with several addresses"] += 1
            try:
                async with AsyncClient(list(urls), self._cluster.token, retry_s=0) as client:
                    await client.get(NAMESPACE, LASTING[0])
            except RequestFailed as error:
                self._counts["failed reads"] += 1
                if all(past.kind == "upgrade" or past.ended_at < began for past in target.outages):
                    self._alarm(", ".join(names), f"a read has failed without a fault: {error}")
            await trio.sleep(PAUSE_SECONDS_MAX)

    # --- members

    def _steps_of_members(self) -> list[Step]:
        names = self._target.names
        first, *others = self._random.sample(names, len(names))
        return [
            partial(self._switch_member, first, None),
            partial(self._switch_member, others[0], None),
            partial(self._switch_member, first, self._old),
            *(partial(self._switch_member, name, None) for name in [*others[1:], first]),
            partial(self._switch_member, LEADER, self._old),
            self._finalize_too_early,
            self._upgrade_the_rest,
        ]

    async def _upgrade_the_rest(self) -> None:
        for name in self._target.names:
            if self._cluster.node(name).checkout is not None:
                await self._switch_member(name, None)

    async def _switch_member(self, name: str, checkout: Path | None) -> None:
        target = self._target
        name = (await target.leader())[0] if name == LEADER else name
        async with target.locks[name], target.outage(_strike(name)):
            await self._stop(name)
            await self._start(name, checkout)

    async def _stop(self, name: str) -> None:
        """Stop a node as an operator does, or kill it."""
        node = self._cluster.node(name)
        await in_thread(self._random.choice((node.stop, partial(self._cluster.kill, node))))

    async def _start(self, name: str, checkout: Path | None) -> None:
        target = self._target
        set_checkout(self._cluster.node(name).directory, checkout)
        await target.start(name, self._random.randint(*_KILLED_AGAIN_MS))
        kind = "edges" if name in target.edges else "members"
        self._counts[f"{'upgrades' if checkout is None else 'roll-backs'} of {kind}"] += 1

    # --- edges

    def _steps_of_edges(self) -> list[Step]:
        if len(self._target.edges) < 2:
            return []
        old, second, *others = self._target.edges
        steps: list[Step] = [
            partial(self._switch_edge, name, None, old) for name in (second, *others)
        ]
        return [*steps, partial(self._switch_edge, second, self._old, [old, *others][-1])]

    async def _switch_edge(
        self, name: str, checkout: Path | None, behind: str, *, sells: bool = False
    ) -> None:
        """Cut an edge off, and start it with another release. Then mend only its link to `behind`,
        until it has caught up from there. With `sells`, it must queue a sale before that.
        """
        target = self._target
        async with (
            target.locks[name],
            target.locks["cut_site"],
            target.locks["switch_edge"],
            target.outage(_strike(name)),
        ):
            peers = [peer for peer in target.names + target.edges if peer != name]
            try:
                await self._cut(name, peers, is_cut=True)
                await self._stop(name)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._start, name, checkout)
                    await self._wait_until(f"{name} does not start", partial(self._answers, name))
                    if sells:
                        self._tills.edges.add(name)
                        await self._next_sale(name)
                        self._counts["edges that queued before their first link"] += 1
                    await self._cut(name, [behind], is_cut=False)
                await self._catch_up(name, behind)
                for other in target.edges[2:] if sells else ():
                    shows = partial(self._shows, name, f"/{await self._next_sale(other)}")
                    await self._wait_until(f"{behind} does not pass a sale to {name}", shows)
                    self._counts["sales passed on by the old edge"] += 1
            finally:
                with trio.CancelScope(shield=True):
                    await self._cut(name, peers, is_cut=False)
        ages = [
            "new" if self._cluster.node(edge).checkout is None else "old" for edge in (name, behind)
        ]
        self._counts["{} edge behind {} edge".format(*ages)] += 1

    async def _cut(self, name: str, peers: Sequence[str], *, is_cut: bool) -> None:
        await in_thread(self._cluster.change_links, between([name], peers), cut=is_cut)

    async def _answers(self, name: str) -> bool:
        return bool(await self._target.status(name))

    async def _catch_up(self, name: str, behind: str) -> None:
        """Wait until an edge has the leader's present position, and `behind` as its upstream."""
        target = self._target
        position = (await target.leader())[1]["position"]
        seen: dict[str, object] = {}

        async def follows() -> bool:
            nonlocal position
            status = await target.status(name)
            seen.update(upstream=status.get("upstream"), position=status.get("position"))
            if seen["upstream"] not in (None, behind) and await self._upstream_of(behind) == name:
                await self._depose_root(name, behind)
                # The edge may have got the earlier position through the tunnel.
                position = (await target.leader())[1]["position"]
            return seen["upstream"] == behind and status["position"] >= position

        try:
            await self._wait_until(f"{name} does not catch up behind {behind}", follows)
        except CannotError as error:
            raise CannotError(f"{error}; it needs {position}, and has {seen}") from error

    async def _depose_root(self, name: str, behind: str) -> None:
        """Let the site find another root.

        An edge can reach a member by a tunnel through its only neighbour. If its name is smaller
        than that of the root, it is then the root for good, and gets no deltas from that neighbour.
        """

        async def has_other_upstream() -> bool:
            return await self._upstream_of(behind) not in (None, name)

        await self._cut(name, [behind], is_cut=True)
        await self._wait_until(f"{behind} finds no other upstream", has_other_upstream)
        await self._cut(name, [behind], is_cut=False)
        self._counts["edges that became the root by a tunnel"] += 1

    async def _upstream_of(self, name: str) -> str | None:
        return (await self._target.status(name)).get("upstream")

    async def _wait_until(self, failure: str, condition: Callable[[], Awaitable[bool]]) -> None:
        with trio.move_on_after(2 * READY_SECONDS):
            while not await condition():  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(POLL_SECONDS)
            return
        raise CannotError(f"{failure} within {2 * READY_SECONDS:.0f} s")

    # --- the outbox

    async def _next_sale(self, name: str) -> str:
        """Wait until an edge has queued one more sale, and return its key."""
        queued = partial(self._tills.queued_at, name)
        before = len(queued())
        if not await self._target.until(lambda: len(queued()) > before, READY_SECONDS):
            raise CannotError(f"{name} queues no sale within {READY_SECONDS:.0f} s")
        return queued()[before]

    async def _shows(self, name: str, path: str) -> bool:
        """Return whether a node has the namespace of the sales, or a path in it."""
        status, _ = await _ask(self._cluster.node(name), "GET", f"/v1/{SALES}{path}")
        return status == 200

    # --- finalize

    async def _ask_to_finalize(self) -> tuple[int, bytes]:
        """Send the request to an upgraded member."""
        members = map(self._cluster.node, self._target.names)
        node = self._random.choice([member for member in members if member.checkout is None])
        return await _ask(node, "POST", _FINALIZE, b"{}")

    async def _finalize_too_early(self) -> None:
        if self._raises_version:
            # A lost machine is no member for a while, so `finalize` would be right to succeed.
            async with self._target.locks["disk"]:
                status, body = await self._ask_to_finalize()
            if status == 200:
                raise CannotError(f"`finalize` has succeeded while a member is old: {body!r}")
            self._counts["early finalize refused"] += 1

    async def _finalize(self) -> None:
        deadline = trio.current_time() + _FINALIZE_SECONDS_MAX
        while (answer := await self._ask_to_finalize())[0] != 200:
            if trio.current_time() > deadline:
                raise CannotError(f"`finalize` fails for {_FINALIZE_SECONDS_MAX:.0f} s: {answer}")
            await trio.sleep(_RETRY_SECONDS)
        for name in self._target.names:
            await self._wait_for_version(name)
        self._counts["finalized at cluster version"] = CLUSTER_VERSIONS.newest

    async def _wait_for_version(self, name: str) -> None:
        has_version = partial(in_thread, _has_newest_version, self._cluster.node(name))
        await self._wait_until(f"{name} does not get the new cluster version", has_version)

    async def _check_that_old_member_refuses(self, name: str) -> None:
        target, node = self._target, self._cluster.node(name)
        async with target.locks[name], target.outage(_strike(name)):
            await self._wait_for_version(name)  # its disk may have been replaced since
            await self._stop(name)
            before = await in_thread(_hash_of_data, node)
            set_checkout(node.directory, self._old)
            await in_thread(node.launch)
            has_ended = await target.until(lambda: not node.is_alive(), READY_SECONDS)
            exit_status = await in_thread(node.stop)
            text = node.log.read_bytes()[node.record.log_from :].decode(errors="replace")
            versions = f"(?=.*\\b{self._old_version}\\b).*version {CLUSTER_VERSIONS.newest}\\b"
            if not has_ended or exit_status == 0:
                self._alarm(name, "the old release has started after `finalize`")
            elif not re.search(versions, text):
                self._alarm(name, f"the old release does not name both versions: {text[-500:]}")
            elif await in_thread(_hash_of_data, node) != before:
                self._alarm(name, "the old release has changed the data before it refused to start")
            else:
                self._counts["old member refused to start"] += 1
            set_checkout(node.directory, None)
            await target.start(name)


async def _spread(steps: Sequence[Step], seconds: float) -> None:
    """Do the steps one after the other, at even distances if they are quick enough."""
    began = trio.current_time()
    for number, step in enumerate(steps, start=1):
        await trio.sleep_until(began + seconds * number / (len(steps) + 1))
        await step()


async def _ask(node: Node, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    """Return the status and the body of the answer. The status is 0 without an answer."""
    try:
        return await in_thread(node.ask, method, path, body, timeout_s=ANSWER_SECONDS)
    except OSError:
        return 0, b"no answer"


def _strike(name: str) -> Strike:
    return Strike(0, "upgrade", (name,), 0, 0)


def _has_newest_version(node: Node) -> bool:
    try:
        with Replica(node.directory) as replica, replica.store.read() as txn:
            row = txn.row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY)
    except KvError:
        return False  # a fault has damaged or removed the store
    return decode_cluster_version(row) == CLUSTER_VERSIONS.newest


def _hash_of_data(node: Node) -> bytes:
    files = (CONFIG_FILE, CA_FILE, f"{STORE_DIRECTORY}/{DATA_FILE}")
    return hashlib.sha256(b"".join((node.directory / file).read_bytes() for file in files)).digest()
