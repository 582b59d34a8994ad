"""The state file of a local cluster, `cluster.json`: its token, nodes, processes and faults.

Keeps true: the file has all that is known about the cluster, so any process can control it. Only
its owner can read it. One process at a time changes it, and replaces it as a whole.
`node_main.py` reads it too, without this module.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from kvp2p.core.errors import ConfigError, KvError
from kvp2p.server.supervisor.process_group import read_process

HOST: Final = "127.0.0.1"
STATE_FILE: Final = "cluster.json"
STATE_LOCK_FILE: Final = "cluster.lock"


class LocalClusterError(KvError):
    """A local cluster cannot do what was asked, or has not done it in time."""

    blame = "world"


class KnownProcess(Struct, frozen=True):
    """A process. Another one may get its id later, but not its start time."""

    pid: int = 0
    started: int = 0  # in clock ticks since boot

    @classmethod
    def of(cls, pid: int) -> KnownProcess:
        process = read_process(pid)
        return cls(pid, process.started if process else -1)

    def is_alive(self) -> bool:
        """Return whether the process exists. It may be paused."""
        process = read_process(self.pid)
        return process is not None and process.started == self.started

    def is_paused(self) -> bool:
        process = read_process(self.pid)
        return process is not None and process.started == self.started and process.is_stopped


class NodeRecord(Struct, kw_only=True):
    """A member or an edge. The fault proxy recognises its connections by their `address`.

    A node can shift its clock only if it was started with a `clock_offset_ms`, which may be 0.
    """

    name: str
    is_edge: bool
    data_dir: str
    data_port: int
    mesh_port: int
    address: str
    host: str = HOST  # differs only for a data directory that was made elsewhere
    is_https: bool = False
    supervisor: KnownProcess = KnownProcess()
    log_from: int = 0  # the length of the log before the last start
    clock_offset_ms: int | None = None
    is_clock_pending: bool = False  # it was shifted during a pause
    file_bytes_max: int | None = None  # set while its disk is full

    @property
    def directory(self) -> Path:
        return Path(self.data_dir)

    @property
    def log(self) -> Path:
        return self.directory / "log"

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.is_https else 'http'}://{host}:{self.data_port}"

    @property
    def ca_file(self) -> str:
        return str(self.directory / "ca.pem")

    def can_answer(self) -> bool:
        return self.supervisor.is_alive() and not self.supervisor.is_paused()


class LinkRule(Struct, frozen=True):
    """Faults of the links from `sources` to `targets`, with the names of `faulty_links.Faults`.

    An empty side means all other nodes, also those that are added later.
    """

    sources: tuple[str, ...]
    targets: tuple[str, ...]
    faults: dict[str, Any]

    def covers(self, source: str, target: str) -> bool:
        is_source = source in self.sources if self.sources else source not in self.targets
        is_target = target in self.targets if self.targets else target not in self.sources
        return is_source and is_target


class ClusterState(Struct, kw_only=True):
    """The content of the file. Of two `rules` with the same fault, the later one counts."""

    directory: str = ""  # where the file was written; in a copy, this is the original
    cluster_id: str = ""
    account_id: str = ""
    token: str = ""
    settings: dict[str, Any] = {}  # of each new node
    has_faults: bool = True  # without them, the nodes reach each other directly
    is_temporary: bool = False  # the directory is deleted when the cluster stops
    owner: KnownProcess | None = None  # the cluster stops when this process ends
    watchdog: KnownProcess = KnownProcess()
    nodes: dict[str, NodeRecord] = {}
    last_numbers: dict[str, int] = {}  # for "n" and "e"; no name is used twice
    rules: list[LinkRule] = []

    def node(self, name: str) -> NodeRecord:
        """Return a member or an edge. Raises ConfigError."""
        if name not in self.nodes:
            raise ConfigError(f"no node {name!r}; there are {', '.join(self.nodes)}")
        return self.nodes[name]

    def is_cut(self, first: str, second: str) -> bool:
        """Return whether a partition holds back the bytes between two nodes in either direction."""
        cuts = [rule for rule in self.rules if rule.faults.get("cut")]
        return any(rule.covers(first, second) or rule.covers(second, first) for rule in cuts)

    def faults_of(self, node: NodeRecord) -> list[str]:
        """Return the commands of `kvp2p local` whose faults a node has, except kill and pause."""
        rules = [rule for rule in self.rules if node.name in rule.sources + rule.targets]
        found = {
            "partition": any(rule.faults.get("cut") for rule in rules),
            "delay": any(rule.faults.get("delay_ms") for rule in rules),
            "throttle": any(rule.faults.get("rate_kbps") for rule in rules),
            "shift-clock": node.clock_offset_ms,
            "fill-disk": node.file_bytes_max is not None,
        }
        return [name for name, is_present in found.items() if is_present]


def read_state(directory: Path) -> ClusterState:
    """Read the state of a cluster. Raises LocalClusterError."""
    try:
        require_own(directory)
        state = msgspec.json.decode((directory / STATE_FILE).read_bytes(), type=ClusterState)
    except FileNotFoundError as error:
        raise LocalClusterError(f"{directory} has no cluster; start one first") from error
    except (OSError, ValueError) as error:
        raise LocalClusterError(f"{directory / STATE_FILE} cannot be read: {error}") from error
    if state.directory != str(directory):  # a copy must not control the processes of the original
        state.watchdog, state.owner, state.is_temporary = KnownProcess(), None, False
        for node in state.nodes.values():
            node.data_dir, node.supervisor = str(directory / node.name), KnownProcess()
    return state


def require_own(directory: Path) -> None:
    """Refuse the directory of another user, whose settings could name a command to run."""
    if directory.stat().st_uid != os.geteuid():
        raise LocalClusterError(f"{directory} belongs to another user; choose another directory")


def write_state(directory: Path, state: ClusterState) -> None:
    """Replace the state file. The caller holds the lock."""
    state.directory = str(directory)
    new = directory / f"{STATE_FILE}.new"
    with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(state)))
    new.replace(directory / STATE_FILE)


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Hold the lock of the state file. It is not re-entrant."""
    with (directory / STATE_LOCK_FILE).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def changing(directory: Path) -> Iterator[ClusterState]:
    """Yield the state, and store it if the block succeeds. Raises LocalClusterError."""
    read_state(directory)  # without a cluster, create no lock file
    with locked(directory):
        state = read_state(directory)
        yield state
        write_state(directory, state)
