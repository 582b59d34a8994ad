"""The check that transfers over a thin uplink end, and do not block it.

Decides: what is sent to a site while its line is thin.
Keeps true: the run is slow or stuck [L] unless the usual times of `docs/guides/run/edges.md` hold.
1. A large delta and a large value reach all edges in about the time that the line needs.
2. They cross the line once, and no edge takes its upstream for silent.
3. While the value is on its way, a small write passes within 5 s, in both directions. In the first
   seconds, an edge without a link to a member may need a second attempt.
4. After a power cut of the whole site, all its edges are current again within a minute.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.data.row import row_version
from kvp2p.core.edges.events import CallerWrite
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Notice
from kvp2p.core.state.chunk_rows import shown_row
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.mesh import Mesh
from tests.simulator.features.edges.network import Endpoint
from tests.simulator.world.virtual_time import MS, SECOND

RATES: Final = (4_000, 16_000, 64_000)  # bytes a second: from 32 kbit/s up
ROUND_TRIP_MS: Final = 600
SMALL_WRITE_S_MAX: Final = 5.0
_TIMED_OUT_S_MAX: Final = WRITE_DEADLINE_MS / 1_000 + 0.1  # a 504 comes just after the deadline
_LINKED_S_MAX: Final = 10.0  # then each edge that may write has opened its link to a member
_TIME_RATIO_MAX: Final = 1.3
_BYTES_RATIO_MAX: Final = 1.15
_EDGE_BYTES: Final = 8_000  # for the handshakes and renewals of one edge
_SLACK_S: Final = 8.0  # for the first round trips, and the last heartbeat
_RETURN_S_MAX: Final = 60.0
_INLINE_BYTES: Final = 30_000
_LARGE_BYTES: Final = 300_000  # two chunks


class ThinTransfer:
    """Sends to `edges`, which are all edges of one LAN. They are current, and hold `namespace`."""

    def __init__(
        self, mesh: Mesh, edges: list[EdgeHost], namespace: NamespaceId, random: Random
    ) -> None:
        self._mesh, self._cluster = mesh, mesh.cluster
        self._edges = edges
        self._namespace = namespace
        self._random = random
        self._rate = random.choice(RATES)
        self._uplink = mesh.network.uplink(edges[0].lan)

    def run(self) -> None:
        """Raises NotReached."""
        random, cluster = self._random, self._cluster
        self._uplink.throttle(self._rate, ROUND_TRIP_MS)
        cluster.note(f"the uplink of {self._edges[0].lan} carries {self._rate} bytes a second")
        cluster.run_for(_SLACK_S)  # the first late heartbeat looks like silence
        cluster.reach("all edges have an upstream", _RETURN_S_MAX, self._are_fed)
        around = self._mesh.around
        silent: list[str] = []

        def on_notice(node: Endpoint, notice: Notice) -> None:
            inspect(node, notice)
            if node in self._edges and notice.kind in ("upstream_silent", "upstream_lost"):
                silent.append(node.name)

        inspect, around.on_notice = around.on_notice, on_notice
        self._send(
            "a delta", Put(self._namespace, b"a slow delta", random.randbytes(_INLINE_BYTES))
        )
        large = Put(self._namespace, b"slow", random.randbytes(_LARGE_BYTES), is_chunked=True)
        self._send("a large value", large, self._write_small)
        around.on_notice = inspect
        if silent:
            text = f"{silent} have lost it, although bytes were arriving"
            cluster.recorder.slow("L", "edges keep their upstream on a thin uplink", text)
        for edge in self._edges:
            edge.crash(self._mesh.edges, is_silent=True)
        has_arrived = self._write(Put(self._namespace, b"small", b"during the power cut"))
        for edge in self._edges:
            edge.start()
        cluster.reach("the site returns after a power cut", _RETURN_S_MAX, has_arrived)
        self._uplink.throttle(0, 0)

    def _are_fed(self) -> bool:
        """Return whether the upstreams lead to one root, and the line is idle."""
        roots = {(edge.machine.tree.route or ("",))[0] for edge in self._edges}
        links = [edge.machine.state.upstream for edge in self._edges if edge.name in roots]
        is_idle = self._uplink.down.free_at_ns <= self._cluster.schedule.now_ns
        return is_idle and len(roots) == 1 and any(link and link.is_member for link in links)

    def _send(self, name: str, put: Put, meanwhile: Callable[[], None] = lambda: None) -> None:
        cluster, line = self._cluster, self._uplink.down
        before = line.carried_bytes
        has_arrived = self._write(put)
        ends_ns = cluster.schedule.now_ns + int(
            (_TIME_RATIO_MAX * len(put.value) / self._rate + _SLACK_S) * SECOND
        )
        meanwhile()
        what = f"{name} crosses a thin uplink"
        cluster.reach(what, max(1.0, (ends_ns - cluster.schedule.now_ns) / SECOND), has_arrived)
        carried = line.carried_bytes - before
        if carried > _BYTES_RATIO_MAX * len(put.value) + _EDGE_BYTES * len(self._edges):
            text = f"its {len(put.value)} bytes have put {carried} on the line"
            cluster.recorder.slow("L", f"{what} once", text)

    def _write(self, put: Put) -> Callable[[], bool]:
        """Write at a member. Return a function that tells whether all edges show the write."""
        version = self._cluster.commit(put).version
        assert version is not None, "the write was acknowledged"

        def shows(edge: EdgeHost) -> bool:
            with edge.store.read() as txn:
                row = shown_row(txn, put.namespace, put.key)
            return row is not None and row_version(row) >= version

        return lambda: all(map(shows, self._edges))

    def _write_small(self) -> None:
        cluster = self._cluster
        began_ns = cluster.schedule.now_ns
        cluster.run_for(_LARGE_BYTES / self._rate * (0.4 + 0.3 * self._random.random()))
        has_arrived = self._write(Put(self._namespace, b"small", b"it passes the large value"))
        cluster.reach("a small write passes a large value", SMALL_WRITE_S_MAX, has_arrived)
        writers = [edge for edge in self._edges if not edge.machine.callers.write_refusal()]
        if writers:
            edge = self._random.choice(writers)
            is_early = cluster.schedule.now_ns < began_ns + _LINKED_S_MAX * SECOND
            has_link = bool(edge.machine.state.open_links(to_members=True))
            may_fail = is_early and not has_link
            due_ns = cluster.schedule.now_ns + SMALL_WRITE_S_MAX * SECOND
            outcome = self._write_at(edge, _TIMED_OUT_S_MAX if may_fail else SMALL_WRITE_S_MAX)
            has_failed = outcome.code != "unauthorized" or cluster.schedule.now_ns > due_ns
            if Exemption.FIRST_WRITE_ON_A_FULL_UPLINK.applies(may_fail and has_failed):
                outcome = self._write_at(edge, SMALL_WRITE_S_MAX)
            if outcome.code != "unauthorized":
                cluster.recorder.slow(
                    "L", "a write crosses a full uplink", f"it ended as {outcome}"
                )

    def _write_at(self, edge: EdgeHost, within_s: float) -> Outcome:
        outcomes: list[Outcome | None] = []
        deadline_ns = edge.now().mono_ns + WRITE_DEADLINE_MS * MS
        put = Put(self._namespace, b"refused", b"the member does not know the token")
        edge.request(
            lambda number: CallerWrite(number, (put,), deadline_ns, token=b"unknown"),
            outcomes.append,
        )
        self._cluster.reach("a write from the site ends", within_s, lambda: bool(outcomes))
        outcome = outcomes[0] or Outcome(Ending.UNKNOWN)
        if outcome.ending is Ending.ACKED:
            text = f"has taken a write of {edge.name} with an unknown token"
            self._cluster.recorder.alarm(self._cluster.hosts[0], "E6", text)
        return outcome
