"""The checks before the start refuse each conflict, and name it."""

import os
import resource
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.core.errors import ConfigError, StoreLocked
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.runtime.config import HttpSettings, NodeConfig
from kvp2p.server.supervisor.startup_checks import (
    check_certificate,
    check_dial_from,
    check_ports,
    lock_directory,
    raise_open_files_limit,
)
from kvp2p.testing.ports import choose_ports

HOLDER = """
import os, sys, time
from pathlib import Path
from kvp2p.server.supervisor.startup_checks import lock_directory
lock_directory(Path(sys.argv[1]))
child_seconds = float(sys.argv[2])
if child_seconds and os.fork() == 0:
    time.sleep(child_seconds)
    os._exit(0)
print("locked", flush=True)
time.sleep(60)
"""


def start_holder(lock: Path, child_seconds: float = 0.0) -> subprocess.Popen[bytes]:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(lock), str(child_seconds)],
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == b"locked\n"
    return holder


def end_holder(holder: subprocess.Popen[bytes]) -> None:
    os.killpg(holder.pid, signal.SIGKILL)
    holder.communicate()


def config_on(directory: Path, ports: list[int], host: str = "127.0.0.1") -> NodeConfig:
    return NodeConfig(directory=directory, host=host, data_port=ports[0], mesh_port=ports[1])


@pytest.mark.long
def test_locked_directory_is_refused_with_the_process_id_of_its_node(tmp_path: Path) -> None:
    holder = start_holder(tmp_path / "lock")
    try:
        with pytest.raises(
            StoreLocked, match=rf"{tmp_path} is in use by the node of process {holder.pid};"
        ):
            lock_directory(tmp_path / "lock")
    finally:
        end_holder(holder)
    os.close(lock_directory(tmp_path / "lock"))
    assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"


@pytest.mark.long
def test_lock_waits_for_the_children_of_an_ended_supervisor(tmp_path: Path) -> None:
    holder = start_holder(tmp_path / "lock", child_seconds=0.5)
    holder.kill()
    holder.communicate()
    os.close(lock_directory(tmp_path / "lock"))  # raises StoreLocked if the lock stays taken


@pytest.mark.parametrize(("index", "word"), [(0, "data"), (1, "mesh")])
def test_port_in_use_is_refused_with_its_name(tmp_path: Path, index: int, word: str) -> None:
    ports = choose_ports(2)
    with socket.socket() as taken:
        # The gateways of a node share their port, so each one lets others use it too. The check
        # must still refuse the port of another node's gateway.
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        taken.bind(("127.0.0.1", ports[index]))
        taken.listen()
        with pytest.raises(
            ConfigError, match=rf"^{word} port 127\.0\.0\.1:{ports[index]} is in use; .*{word}_port"
        ):
            check_ports(config_on(tmp_path, ports))
    check_ports(config_on(tmp_path, ports))


def test_namespace_socket_may_only_replace_an_unused_socket(
    short_tmp_path: Path,
) -> None:
    config = config_on(short_tmp_path, choose_ports(2))

    def check(path: Path) -> None:
        check_ports(replace(config, bind_namespaces=(f"unix:{path}=words",)))

    path = short_tmp_path / "s"
    check(path)
    path.write_text("a file")
    with pytest.raises(
        ConfigError, match=rf"unix:{path}: the path exists and is not a socket; remove it"
    ):
        check(path)
    assert path.read_text() == "a file"
    path.unlink()
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        other.listen()
        taken = rf"unix:{path} is in use; stop the program that listens there"
        with pytest.raises(ConfigError, match=taken):
            check(path)
        other.listen(0)  # as if the program were too busy to accept another connection
        with socket.socket(socket.AF_UNIX) as first, socket.socket(socket.AF_UNIX) as second:
            for client in (first, second):
                client.setblocking(False)
                client.connect_ex(str(path))
            with pytest.raises(ConfigError, match=taken):
                check(path)
    check(path)
    path.unlink()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
        other.bind(str(path))
        with pytest.raises(ConfigError, match=taken):
            check(path)
    path.unlink()
    path.symlink_to(short_tmp_path / "nowhere")
    with pytest.raises(ConfigError, match=r"the path exists and is not a socket"):
        check(path)
    with pytest.raises(
        ConfigError, match=rf"{short_tmp_path}/no is not a directory that this user can write to"
    ):
        check(short_tmp_path / "no" / "s")


def test_host_of_another_machine_is_refused_with_its_name(tmp_path: Path) -> None:
    # 192.0.2.0/24 is reserved for documentation (RFC 5737), so no machine has this address.
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1 is not an address of this machine"):
        check_ports(config_on(tmp_path, choose_ports(2), host="192.0.2.1"))


def test_dial_from_must_be_an_address_of_this_machine(tmp_path: Path) -> None:
    for address in (None, "127.0.9.9"):
        check_dial_from(NodeConfig(directory=tmp_path, mesh=MeshSettings(dial_from=address)))
    with pytest.raises(
        ConfigError, match=r"^\[mesh\] dial_from 192\.0\.2\.1 is not an address of this machine \("
    ):
        check_dial_from(NodeConfig(directory=tmp_path, mesh=MeshSettings(dial_from="192.0.2.1")))


def test_certificate_that_cannot_be_used_is_refused_with_the_missing_file(tmp_path: Path) -> None:
    key = tmp_path / "own.key"
    key.write_text("not a key")
    files = HttpSettings(certificate_file=str(tmp_path / "own.pem"), key_file=str(key))
    config = NodeConfig(directory=tmp_path, http=files)
    with pytest.raises(ConfigError, match=r"own\.pem: No such file"):
        check_certificate(config)
    (tmp_path / "own.pem").write_text("not a certificate")
    with pytest.raises(ConfigError, match="cannot be used"):
        check_certificate(config)
    check_certificate(NodeConfig(directory=tmp_path))


def test_limit_of_open_files_is_raised() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, before[1]))
        assert raise_open_files_limit() == resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 256
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


ALLOCATING_THREADS = """
import ctypes, sys, threading
from kvp2p.server.supervisor.startup_checks import use_one_malloc_arena

if sys.argv[1] == "one":
    use_one_malloc_arena()
together = threading.Barrier(4)
threads = [threading.Thread(target=lambda: (bytes(9_000), together.wait())) for _ in range(4)]
for step in (threading.Thread.start, threading.Thread.join):
    for thread in threads:
        step(thread)
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.long
def test_threads_share_one_malloc_arena() -> None:
    def arenas(how_many: str) -> int:
        command = [sys.executable, "-c", ALLOCATING_THREADS, how_many]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        return done.stderr.count("Arena")

    assert arenas("one") == 1 < arenas("default")
