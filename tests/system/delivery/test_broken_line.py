"""The line of a till breaks at many points of each kind of transfer, and the till restarts.

Its program must start with a whole state: through `sync --once`, `run --state-file`, and a mirror
with a file. A `sync` that runs all the time must load no other state either.
"""

import base64
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from kvp2p.client import KeyPut
from kvp2p.core.limits import CATCH_UP_AGE_MS
from kvp2p.runtime.config import CONFIG_FILE
from kvp2p.testing.state_file import HOST
from scripts.programs.cluster.node import Node
from tests.system.delivery.rig import Fleet, Running
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.tiers import sample
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

NAMES = [f"V{number:02d}" for number in range(12)]
FIRST_BYTES, STEP_BYTES = 12_000, 45_000  # what the line carries before each break
KEYS = ("menu", "--prefix", "env/")
# A state is the first letter of each value. Both programs print it.
PROGRAM = (
    sys.executable,
    "-c",
    f"import os; print('state', ''.join(os.environ[name][0] for name in {NAMES}))",
)
RELOAD = "(for name in {}/V*; do head -c 1 $name; done; echo) >> loaded"


class BreakingLine:
    """A proxy before the mesh port of a node. It breaks when that has sent a number of bytes."""

    def __init__(self, stack: ExitStack) -> None:
        self._left_bytes = sys.maxsize
        self._lock = threading.Lock()
        self._ends: list[socket.socket] = []
        self.target_port = 0
        listener = stack.enter_context(socket.create_server((HOST, 0)))
        stack.callback(listener.shutdown, socket.SHUT_RDWR)
        stack.callback(self.allow, 0)
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        self.port = listener.getsockname()[1]

    def put_before(self, node: Node) -> None:
        self.target_port = node.mesh_port
        node.stop()
        settings = node.directory / CONFIG_FILE
        settings.write_text(f"advertise_mesh_port = {self.port}\n{settings.read_text()}")
        node.start()

    @property
    def is_broken(self) -> bool:
        return not self._left_bytes

    def allow(self, byte_count: int) -> None:
        """End all connections. New ones may carry so many bytes."""
        with self._lock:
            self._left_bytes = byte_count
            while self._ends:
                with self._ends.pop() as end, suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                near, _ = listener.accept()
                with self._lock:
                    self._ends += [near, far := socket.socket()]
                    if self.is_broken or far.connect_ex((HOST, self.target_port)):
                        near.close()
                        far.close()
                        continue
                for ends in ((near, far, False), (far, near, True)):
                    threading.Thread(target=self._pump, args=ends, daemon=True).start()

    def _pump(self, source: socket.socket, target: socket.socket, counts: bool) -> None:
        with suppress(OSError):
            while data := source.recv(4_096):
                with self._lock:
                    data = data[: self._left_bytes] if counts else data
                    self._left_bytes -= len(data) * counts
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


def value_of(letter: str, size: int = 30_000) -> bytes:
    return letter.encode() + base64.b64encode(os.urandom(size * 3 // 4))


class Shop:
    """A till that has the state "aaaaaaaaaaaa". `whole` has the states that it may start with."""

    def __init__(self, cluster: EdgeCluster, folder: Path, stack: ExitStack, kind: str) -> None:
        self.cluster, self.admin = cluster, cluster.admin
        self.line = self.uplink = BreakingLine(stack)
        self.uplink.put_before(cluster.member)
        self.fleet = Fleet(cluster.member.url, cluster.member.token, folder, stack)
        self.put_each("a", size=10)
        self.whole = ["a" * len(NAMES)]
        self.mirror_sees_parts = self.is_never_delayed = False
        self.said = ""  # by the last `sync --once`
        settings: dict[str, object] = {"replication.first_contact_ms": 100, "gateways": 1}
        if kind == "kept deltas":
            self.line = BreakingLine(stack)
            settings["advertise_mesh_port"] = self.line.port
            self.neighbour = cluster.join_edge("neighbour", settings, site="shop")
            self.line.target_port = self.neighbour.mesh_port
            settings["advertise_mesh_port"] = 1  # so the till dials, and not its neighbour
        self.edge = cluster.join_edge("till", settings, site="shop")
        self._at_edge = ("--url", self.edge.url, "--quiet-ms", 0)
        self.fleet.start("sync", *KEYS, "--to", "followed", "--reload", RELOAD, *self._at_edge)
        wait_until(self.loaded)
        assert self.start_programs() == {self.whole[0]}

    # --- what happens at the members

    def put_each(self, letter: str, size: int = 30_000) -> None:
        for name in NAMES:
            self.admin.put("menu", f"env/{name}", value_of(letter, size))

    def write(self, letter: str, first: int, count: int, size: int = 30_000) -> None:
        """Change some variables in one write, whose result is a whole state."""
        puts = [KeyPut(f"env/{name}", value_of(letter, size)) for name in NAMES[first:][:count]]
        if count == 1:
            self.admin.put("menu", puts[0].key, puts[0].value)
        else:
            self.admin.write("menu", puts)
        last = self.whole[-1]
        self.whole.append(last[:first] + letter * count + last[first + count :])

    def checkout(self, letter: str) -> Path:
        self.whole.append(letter * len(NAMES))
        return self.fleet.source({f"env/{name}": value_of(letter) for name in NAMES})

    def let_writes_age(self) -> None:
        time.sleep(CATCH_UP_AGE_MS / 1_000 + 1.5)  # with the tolerance of the clock of an edge

    # --- the till

    def loaded(self) -> list[str]:
        path = self.fleet.folder / "loaded"
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def cut_power(self) -> None:
        """Kill the edge, and start it again. Amid a snapshot it answers, but is not ready."""
        self.edge.signal(signal.SIGKILL)
        self.edge.launch()
        wait_until(self.edge.status)

    def run(self, *options: object) -> Running:
        return self.fleet.start("run", *KEYS, *self._at_edge, *options, "--", *PROGRAM)

    def start_programs(self) -> set[str]:
        """Start the program in all three ways, and return its states."""
        once = self.fleet.start("sync", *KEYS, "--to", "once", "--once", *self._at_edge)
        run = self.run("--state-file", "variables.json")
        with (
            self.edge.client() as client,
            client.mirror("menu", "env/", file=self.fleet.folder / "mirror.json") as mirror,
        ):
            mirrored = bytes(mirror[f"env/{name}"][0] for name in NAMES).decode()
        self.said = once.ends_with(0)
        files = self.fleet.files("once")
        states = {bytes(files[name][0] for name in NAMES).decode(), run.ends_with(0).split()[-1]}
        return states if self.mirror_sees_parts else states | {mirrored}

    def has_all(self) -> bool:
        status = self.edge.status()
        return self.loaded()[-1] == self.whole[-1] and not status.get("pending_values", 1)


def deltas(shop: Shop) -> None:
    for number, letter in enumerate("bcde"):
        shop.write(letter, first=2 * number, count=4)


def undone_change(shop: Shop) -> None:
    shop.put_each("x", size=10)
    for number in range(14):
        shop.admin.put("menu", f"prices/{number}", os.urandom(30_000))
    shop.put_each("b", size=10)
    shop.whole.append("b" * len(NAMES))
    shop.let_writes_age()


def kept_deltas(shop: Shop) -> None:
    shop.edge.stop()
    shop.uplink.allow(sys.maxsize)
    wait_until(lambda: shop.neighbour.status().get("lag_ms") == 0)
    undone_change(shop)
    shop.cluster.wait_until_current(shop.neighbour)
    shop.uplink.allow(0)
    shop.cluster.restart(shop.neighbour)
    shop.edge.start()


def snapshot(shop: Shop) -> None:
    shop.admin.create_namespace("menu-of-the-day")
    shop.put_each("b")
    shop.whole.append("b" * len(NAMES))


def value_inside(shop: Shop) -> None:
    for number in range(3):
        shop.write("b", first=number, count=1, size=120_000)


def value_outside(shop: Shop) -> None:
    shop.admin.put("menu", "poster", os.urandom(400_000))
    shop.write("b", first=0, count=len(NAMES), size=10)
    shop.is_never_delayed = True


def large_import(shop: Shop) -> None:
    shop.fleet.run("import", "menu", shop.checkout("b"))
    shop.mirror_sees_parts = True  # it knows only atomic writes, unless its node is catching up


def rollout(shop: Shop) -> None:
    options = ("--check=true", "--bake=0", "--closed-max=1", "--timeout=5")
    shop.fleet.run("rollout", shop.checkout("b"), "--stage=menu", *options)
    shop.let_writes_age()


TRANSFERS: dict[str, Callable[[Shop], None]] = {
    "deltas": deltas,
    "catch-up": undone_change,
    "kept deltas": kept_deltas,
    "snapshot": snapshot,
    "value inside the prefix": value_inside,
    "value outside the prefix": value_outside,
    "import": large_import,
    "rollout": rollout,
}


@pytest.fixture
def shop(kind: str, short_tmp_path: Path) -> Iterator[Shop]:
    with edge_cluster() as cluster, ExitStack() as stack:
        yield Shop(cluster, short_tmp_path, stack, kind)


@pytest.mark.parametrize("kind", sample(TRANSFERS, in_ci=["catch-up"]))
def test_till_starts_with_a_whole_state_wherever_its_line_breaks(shop: Shop, kind: str) -> None:
    shop.line.allow(0)
    shop.uplink.allow(0)
    TRANSFERS[kind](shop)
    breaks = held = 0
    while True:
        shop.line.allow(FIRST_BYTES + breaks * STEP_BYTES)
        wait_until(lambda: shop.line.is_broken or shop.has_all())
        if not shop.line.is_broken:
            break
        breaks += 1
        shop.cut_power()
        # Without a state of its own, it starts with a whole one, or fails and says why.
        stateless = shop.run("--timeout", int(WAIT_S) if shop.is_never_delayed else 4)
        assert shop.start_programs() <= set(shop.whole), breaks
        said = stateless.ends_with(0, 0 if shop.is_never_delayed else 3)
        assert said.split()[-1] in shop.whole or "gave up after 4 s: " in said
        held += "the last whole state" in shop.said
    assert breaks >= 3
    assert shop.start_programs() == {shop.whole[-1]}
    assert set(shop.loaded()) <= set(shop.whole)
    if kind != "deltas":  # they are held back only if the restarts take long
        assert bool(held) != shop.is_never_delayed
