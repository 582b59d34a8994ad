"""Checks before the first process starts: versions, the directory lock, ports, and limits.

Keeps true:
* Each directory has at most one node. A lock file ensures this, because LMDB would allow two nodes.
  The children inherit the open file, so the lock is free only when the *last* process of a node has
  ended.
* Two nodes never share a port. Gateways use SO_REUSEPORT, with which two nodes could share a port
  unnoticed. So each port is first bound without that option.
"""

import contextlib
import errno
import fcntl
import os
import resource
import socket
import time
from collections.abc import Callable
from pathlib import Path

from kvp2p.core.errors import ConfigError, StoreError, StoreLocked, StoreVersionError
from kvp2p.net.addresses import LOOPBACK
from kvp2p.net.free_ports import check_port
from kvp2p.net.tls.contexts import client_port_context, load_certificate_files
from kvp2p.runtime import log_output
from kvp2p.runtime.config import STORE_DIRECTORY, NodeConfig
from kvp2p.runtime.listeners import data_hosts
from kvp2p.runtime.own_address import has_lost_address, listen_address, was_own
from kvp2p.server.supervisor.process_group import read_process
from kvp2p.store.lmdb_environment import open_environment, peek_at_environment
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.meta import ENROLMENT
from kvp2p.store.upgrade import require_runnable

# How long to wait for the lock if the earlier supervisor has died. Its children still hold the lock
# then, but they end within 1 s.
ORPHANS_WAIT_SECONDS = 3.0
# The limit of open files that a node sets, unless the system allows less. It is enough for 4 096
# connections per gateway.
OPEN_FILES_MAX = 65_536
_M_ARENA_MAX = -8  # mallopt(3)


def lock_directory(path: Path) -> int:
    """Lock a directory and return the descriptor of the lock file, which children inherit.

    The file contains this process's id. Raises StoreLocked if another node runs in the directory,
    and StoreError if the directory is not writable.
    """
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    except OSError as error:
        raise StoreError(
            f"{path.parent} cannot be written ({error.strerror}). Make it writable for the user"
            " that runs kvp2p, and check that its file system has free space and is not mounted"
            " read-only"
        ) from error
    deadline = time.monotonic() + ORPHANS_WAIT_SECONDS
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError as error:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            if _is_process(holder) or time.monotonic() > deadline:
                os.close(descriptor)
                gone = ", which has ended but left a child process, or runs in another container"
                alive = "" if _is_process(holder) else gone
                raise StoreLocked(
                    f"{path.parent} is in use by the node of process {holder or 'unknown'}{alive};"
                    " stop that node first"
                ) from error
            time.sleep(0.02)
    # The id is for information only. Ignore errors: a node with a full disk must still start, to
    # serve reads and deletes.
    with contextlib.suppress(OSError):
        text = f"{os.getpid()}\n".encode()
        os.pwrite(descriptor, text, 0)
        os.ftruncate(descriptor, len(text))
    return descriptor


def check_versions(config: NodeConfig) -> None:
    """Raise StoreVersionError if this release cannot run on the store. This changes no file.

    If the store cannot be read for another reason, the node process says why.
    """

    def refusal() -> bytes:
        try:
            found = peek_at_environment(config.directory / STORE_DIRECTORY)
            require_runnable(LmdbStore(found, free=lambda: 0))
        except StoreVersionError as error:
            return os.fsencode(str(error))
        return b""

    if message := _ask_child(refusal):
        raise StoreVersionError(os.fsdecode(message))


def is_edge(config: NodeConfig, *, peeks: bool = False) -> bool:
    """Return whether the store is that of an edge. If it cannot be read, the node process says why.

    This needs no master key. If it `peeks`, no file changes, but a writer can make it fail.
    """

    def role() -> bytes:
        store = config.directory / STORE_DIRECTORY
        found = (
            peek_at_environment(store) if peeks else open_environment(store, None, readonly=True)
        )
        # Read all keys, because a damaged one could mislead a search.
        names = found.handle.begin(found.tables[META]).cursor().iternext(values=False)
        return b"edge" if ENROLMENT.name in names else b""

    return bool(_ask_child(role))


def _ask_child(read_store: Callable[[], bytes]) -> bytes:
    """Return the result of a function, or b"" if it fails.

    A child runs it, because a damaged file can end the process that opens it.
    """
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as answer, contextlib.suppress(OSError):
        with os.fdopen(writer, "wb", buffering=0) as pipe:
            if (child := os.fork()) == 0:
                try:
                    pipe.write(read_store())
                finally:
                    os._exit(0)
        result = answer.read()
        with contextlib.suppress(ChildProcessError):  # SIGCHLD may be ignored
            os.waitpid(child, 0)
        return result
    return b""


def check_ports(config: NodeConfig) -> None:
    """Check that the node can listen on all its ports and unix sockets.

    Raises ConfigError if it cannot. The message names the port, path or host.
    """
    address = listen_address(config)
    is_awaited = was_own(config, config.host) and has_lost_address(address)
    for host in data_hosts(config):
        if not (is_awaited and host == address):
            check_port("data", "data_port", host, config.data_port)
    if is_awaited:
        log_output.get_logger("kvp2p.supervisor").warning(
            "address_missing",
            address=address,
            check=f"the node serves at {LOOPBACK} until this machine has the address again; if it "
            "has another one for good, correct `host`",
        )
    else:
        check_port("mesh", "mesh_port", address, config.mesh_port)
    for bound in config.namespace_ports:
        if bound.port:
            check_port("bound", "port in bind_namespaces", LOOPBACK, bound.port)
        else:
            _check_socket(config.directory / bound.path)


def _check_socket(path: Path) -> None:
    """Raise ConfigError if the node cannot listen at this path.

    A socket file without a listener is no problem: an earlier run has left it.
    """
    name = f"bind_namespaces unix:{path}"
    if not os.access(path.parent, os.W_OK | os.X_OK):
        raise ConfigError(
            f"{name}: {path.parent} is not a directory that this user can write to;"
            " choose another path"
        )
    if not os.path.lexists(path):
        return
    if not path.is_socket():
        raise ConfigError(
            f"{name}: the path exists and is not a socket; remove it, or choose another path"
        )
    folder = os.open(path.parent, os.O_PATH)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            # Do not wait for an answer: a program that is stopped or busy gives none, but it still
            # listens.
            client.setblocking(False)
            if client.connect_ex(f"/proc/self/fd/{folder}/{path.name}") != errno.ECONNREFUSED:
                raise ConfigError(
                    f"{name} is in use; stop the program that listens there, or choose another path"
                )
    finally:
        os.close(folder)


def check_dial_from(config: NodeConfig) -> None:
    """Raise ConfigError if `dial_from` is not an address of this machine, and never was."""
    address = config.mesh.dial_from
    if address is None or was_own(config, address):
        return
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as claim:
            claim.bind((address, 0))
    except OSError as error:
        raise ConfigError(
            f"[mesh] dial_from {address} is not an address of this machine ({error.strerror});"
            " set an address that it has, or remove the setting"
        ) from error


def check_certificate(config: NodeConfig) -> None:
    """Raise ConfigError if the certificate that the operator has set cannot be used."""
    certificate = config.http.certificate_file
    key = config.http.key_file
    if certificate is not None and key is not None:
        load_certificate_files(client_port_context(), Path(certificate), Path(key))


def raise_open_files_limit() -> int:
    """Raise the soft limit of open files to OPEN_FILES_MAX, or to the hard limit if that is less.

    Return the soft limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        return wanted
    return soft


def prevent_core_dumps() -> None:
    """Keep the memory of a crashed process, with its keys and values, from being written to a file.

    The hard limit stays, so an operator can allow core dumps again: prlimit --core=unlimited.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    # With a limit of 0, Linux still passes the memory to a program such as systemd-coredump. With a
    # limit of one byte, it does nothing (`fs/coredump.c`).
    resource.setrlimit(resource.RLIMIT_CORE, (0 if hard == 0 else 1, hard))


def use_one_malloc_arena() -> None:
    """Let all threads of this process, and of its forks, allocate from one arena of glibc.

    Each arena keeps the most that its threads have ever used. With one for each thread, the
    archiver grew from 40 to 66 MB within half an hour of `scripts/soak`. Threads of Python hardly
    compete for an arena, because they hold the interpreter's lock.
    """
    with contextlib.suppress(ImportError, AttributeError):  # a build may lack ctypes, or glibc
        import ctypes

        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def lead_process_group() -> None:
    """Make this process the leader of a process group, so that one signal reaches all its children.

    Exception: a process in the foreground of a terminal stays in its group, so that Ctrl-C reaches
    it.
    """
    if os.getpgrp() == os.getpid():
        return
    with contextlib.suppress(OSError):
        terminal = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        try:
            if os.tcgetpgrp(terminal) == os.getpgrp():
                return
        finally:
            os.close(terminal)
    os.setpgid(0, 0)


def _is_process(text: str) -> bool:
    return text.isdecimal() and read_process(int(text)) is not None
