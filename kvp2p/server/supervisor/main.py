"""`kvp2p serve`: claim the directory and the ports, then run the processes of the node.

Decides: the order of the start, and the child processes of a node.
Keeps true: all checks run before the first fork. A failed check raises an error of
`core/errors.py`.
"""

import gc
import importlib
import os
import socket
import sys
import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from kvp2p.core.errors import StoreFormatError
from kvp2p.core.limits import API_BACKLOG_MAX
from kvp2p.net.link_security import EdgeHandover
from kvp2p.path_checks import is_dir
from kvp2p.runtime import log_output, running_release
from kvp2p.runtime.child_process import ChildProcess
from kvp2p.runtime.config import (
    API_SOCKET_FILE,
    AUTO,
    BUCKET_SOCKET_FILE,
    CONFIG_FILE,
    LOCK_FILE,
    PIDS_FILE,
    STORE_DIRECTORY,
    NodeConfig,
)
from kvp2p.runtime.listeners import open_cache_listener, open_unix_listener
from kvp2p.runtime.log_stream import THREAD_NAME, stderr_without_waiting
from kvp2p.runtime.own_address import with_address
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.server.supervisor import startup_checks
from kvp2p.server.supervisor.supervisor import ChildSpec, Supervisor
from kvp2p.store.encryption.master_key import read_master_key
from kvp2p.store.own_directory import mark_as_own

# The module of each kind of child process, in the order of their start. The node process is first,
# because writes need it. The supervisor imports each module before it forks. So the children share
# the memory of the imported code, and a restarted child is ready in milliseconds. Only the api
# process imports large libraries after its fork, while the other children already work. The
# publisher starts only when an edge connects, the archiver only if there is an archive, and the
# bucket process only if there is a bucket. They import their modules themselves.
CHILD_MODULES = {
    "node": "kvp2p.server.node.main",
    "edge": "kvp2p.server.node.edge_main",
    "gateway": "kvp2p.http.gateway.main",
    "api": "kvp2p.http.api.main",
    "publisher": "kvp2p.server.publisher.main",
    "archiver": "kvp2p.server.archiver.main",
    "bucket": "kvp2p.server.bucket.main",
}


@stderr_without_waiting()
def serve(config: NodeConfig) -> int:
    """Run a node in the foreground. Return 0 after a drain, 3 if it cannot run any longer.

    Before it starts anything, it may raise StoreLocked (another node uses the directory),
    StoreError (the directory is not writable), ConfigError (a port is in use), StoreFormatError (no
    store, or one for another release) or MasterKeyError (the master key cannot be read).
    """
    if not is_dir(config.directory / STORE_DIRECTORY):
        raise StoreFormatError(
            f"{config.directory} has no {STORE_DIRECTORY}; create a node with"
            f" `kvp2p init --dir {config.directory}`"
        )
    if config.master_key is not None:
        # Read it before the first fork, so that a restarted child has it, too.
        read_master_key(config.master_key, config.directory)
    startup_checks.check_versions(config)
    os.chdir(config.directory)
    log_output.configure(config.log_level, config.log_format, "supervisor")
    startup_checks.lead_process_group()
    lock = startup_checks.lock_directory(config.directory / LOCK_FILE)
    mark_as_own(config.directory)
    try:
        while True:
            status = _run_at(with_address(config), follows_address=config.host == AUTO)
            if status is not None:
                return status
    finally:
        os.close(lock)


def _run_at(config: NodeConfig, *, follows_address: bool) -> int | None:
    """Run the processes of a node at one address. Return the exit status, or None if they have
    ended because the machine has a new address.
    """
    startup_checks.check_ports(config)
    startup_checks.check_dial_from(config)
    startup_checks.check_certificate(config)
    open_files = startup_checks.raise_open_files_limit()
    startup_checks.prevent_core_dumps()
    startup_checks.use_one_malloc_arena()
    log_output.get_logger("kvp2p.supervisor").info(
        "starting",
        pid=os.getpid(),
        data_url=config.data_url,
        mesh_url=config.mesh_url,
        console_url=config.console_url,
        open_files=open_files,
    )
    if config.answers_plain_http_to_others:
        log_output.get_logger("kvp2p.supervisor").warning(
            "plain_http_allowed",
            check="other machines may send tokens and values without encryption, because "
            'plain_http is "always"; when all clients use https, remove this setting',
        )
    with ExitStack() as stack:
        if startup_checks.is_edge(config):
            api = open_unix_listener(API_SOCKET_FILE, backlog=API_BACKLOG_MAX, mode=0o600)
            specs = edge_specs(config, stack.enter_context(api), follows_address=follows_address)
        else:
            specs = child_specs(config, stack, follows_address=follows_address)
        running_release.pin()  # after the imports of an edge, whose sources it need not keep
        own_files = (config.directory / CONFIG_FILE, config.directory / STORE_DIRECTORY)
        supervisor = Supervisor(specs, Path(PIDS_FILE), own_files)
        status = supervisor.run()
    return None if supervisor.must_start_again else status


def child_specs(
    config: NodeConfig, stack: ExitStack, *, follows_address: bool = False
) -> list[ChildSpec]:
    """Return the child processes of a member. `stack` closes the descriptors that they share.

    The node process starts the publisher through a socket, and the archiver and the bucket process
    each through an eventfd.
    """
    rates = SharedRates()  # a limit of a token holds for all processes together
    edges = stack.enter_context(closing(EdgeHandover()))
    archive, bucket = (os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC) for _ in range(2))
    stack.callback(os.close, archive)
    stack.callback(os.close, bucket)
    writes = open_unix_listener(BUCKET_SOCKET_FILE, backlog=API_BACKLOG_MAX, mode=0o600)
    stack.enter_context(writes)
    misses = stack.enter_context(open_cache_listener())

    def when_needed(role: str, descriptor: int, *arguments: object) -> ChildSpec:
        spec = _spec(config, role, role, *arguments)
        return replace(spec, prepare=lambda: None, starts_on=descriptor)

    return [
        _spec(config, "node", "node", edges, archive, bucket),
        *_gateways(config, rates),
        _spec(config, "api", "api", rates, follows_address),
        when_needed("publisher", edges.fileno(), rates, edges),
        when_needed("archiver", archive, archive),
        when_needed("bucket", bucket, writes, misses),
    ]


def edge_specs(
    config: NodeConfig, api_listener: socket.socket, *, follows_address: bool
) -> list[ChildSpec]:
    """Return the child processes of an edge. Its machine may be small, so the api process, which
    takes a quarter of the memory, runs only while it gets requests.
    """
    rates = SharedRates()
    for module in (
        "edge",
        "gateway",
        "api",
    ):  # all before the first fork: more pages are shared
        _import_before_fork(CHILD_MODULES[module])
    node = replace(_spec(config, "node", "edge", follows_address), role="node")
    api = _spec(config, "api", "api", rates, False, api_listener)
    return [node, *_gateways(config, rates), replace(api, starts_on=api_listener.fileno())]


def _gateways(config: NodeConfig, rates: SharedRates) -> list[ChildSpec]:
    return [
        _spec(config, f"gateway-{number}", "gateway", rates, number)
        for number in range(1, config.gateways + 1)
    ]


def _spec(config: NodeConfig, name: str, role: str, *arguments: object) -> ChildSpec:
    def run(process: ChildProcess) -> None:
        log_output.configure(config.log_level, config.log_format, name)
        importlib.import_module(CHILD_MODULES[role]).run(config, process, *arguments)

    return ChildSpec(name, role, run, prepare=lambda: _import_before_fork(CHILD_MODULES[role]))


def _import_before_fork(module: str) -> None:
    if module in sys.modules:
        return
    # An import creates hardly any garbage, and searching for it takes a tenth of the import's time.
    gc.disable()
    try:
        importlib.import_module(module)
    finally:
        gc.enable()
    # Garbage collections in the children now skip these objects, so their memory stays shared.
    gc.freeze()
    others = [thread for thread in threading.enumerate() if thread.name != THREAD_NAME]
    assert len(others) == 1, "threads do not survive a fork"
