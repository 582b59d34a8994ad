"""How `serve` starts and stops, and which directories it refuses before it starts a process."""

import errno
import json
import os
import re
import shutil
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from kvp2p.server.offline import data_directory
from kvp2p.server.offline.data_directory import create_cluster, create_edge
from kvp2p.server.supervisor.startup_checks import lock_directory
from kvp2p.server.supervisor.supervisor import STARTS_MAX, _is_missing
from kvp2p.store.file_locks import lock_data_file, try_lock_out_others
from tests.cli.sample_nodes import EDGE_TOKEN, JOINED_EDGE
from tests.programs import SUPERVISOR, run_program, running_program
from tests.system.cluster.rig import free_ports
from tests.waiting import WAIT_S, wait_until


def serve(directory: Path) -> tuple[int, str]:
    done = run_program([*SUPERVISOR, directory])
    return done.returncode, done.stderr


def make_node(directory: Path) -> Path:
    return create_cluster(directory, "n1", free_ports()).directory


@pytest.mark.long
def test_directory_without_a_node_is_refused_with_a_hint_to_init(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    status, output = serve(tmp_path / "empty")
    assert (status, "kvp2p init" in output) == (3, True)
    (tmp_path / "empty" / "kvp2p.toml").touch()
    status, output = serve(tmp_path / "empty")
    assert (status, "has no store" in output) == (3, True)


@pytest.mark.long
def test_directory_in_use_is_refused_before_any_process_starts(tmp_path: Path) -> None:
    directory = make_node(tmp_path / "d")
    lock = lock_directory(directory / "lock")
    status, output = serve(directory)
    os.close(lock)
    assert status == 3
    assert "is in use by the node of process" in output
    assert "child_started" not in output


@pytest.mark.long
def test_json_log_has_one_object_per_line() -> None:
    program = (
        "import logging, structlog\n"
        "from kvp2p.runtime import log_output\n"
        "log = structlog.get_logger('kvp2p.node')\n"
        "log_output.configure('info', 'json', 'node')\n"
        "log.debug('not_shown')\n"
        "log.info('peer_up', peer=bytes(2), lag_ms=3)\n"
        "logging.getLogger('hypercorn').warning('from %s', 'a library')\n"
    )
    done = run_program([sys.executable, "-c", program])
    assert (done.returncode, done.stdout) == (0, "")
    first, second = (json.loads(line) for line in done.stderr.splitlines())
    assert set(first) == {"event", "level", "timestamp", "process", "logger", "peer", "lag_ms"}
    assert (first["event"], first["process"], first["logger"]) == ("peer_up", "node", "kvp2p.node")
    assert (first["peer"], first["lag_ms"]) == ("0000", 3)
    assert (second["event"], second["logger"], second["message"]) == (
        "library_message",
        "hypercorn",
        "from a library",
    )


# Runs a node. Only its first search for its own address gets an answer from the name server.
SILENT_NAME_SERVER = """import pathlib, socket, sys, time
from kvp2p.server.supervisor.__main__ import main
from kvp2p.runtime import own_address
own_address._LOOK_UP = "import time; time.sleep(40)"
own_address.LOOK_UP_SECONDS = 0.2
own_address._ELSEWHERE = ()  # as without a default route
look_up = socket.getaddrinfo
def hang(host, port, family=0, type=0, proto=0, flags=0):
    if host not in ("member.example", b"member.example") or flags & socket.AI_NUMERICHOST:
        return look_up(host, port, family, type, proto, flags)
    if port == 0:  # the search for this machine's address, not a dial
        pathlib.Path("searching").touch()
        time.sleep(40)
    raise socket.gaierror(socket.EAI_AGAIN, "no answer")
socket.getaddrinfo = hang
sys.exit(main())
"""


@pytest.mark.long
def test_node_stops_while_its_name_server_is_silent(short_tmp_path: Path) -> None:
    directory = make_node(short_tmp_path / "d")
    file = directory / "kvp2p.toml"
    file.write_text('host = "auto"\njoin = ["wss://member.example:8789"]\n' + file.read_text())
    command = (sys.executable, "-c", SILENT_NAME_SERVER, directory)
    with running_program(command, is_ready=(directory / "searching").exists) as node:
        node.terminate()
        assert node.wait(20) == 0


@pytest.mark.long
def test_node_that_is_started_during_a_compaction_waits_for_its_end(short_tmp_path: Path) -> None:
    directory, log = make_node(short_tmp_path / "d"), short_tmp_path / "log"
    lock = lock_data_file(directory / "store", readonly=False, shown=directory)
    assert try_lock_out_others(lock)
    with (
        log.open("w") as output,
        running_program([*SUPERVISOR, directory], ending=signal.SIGTERM, stderr=output) as node,
    ):
        # A child that fails so often for another reason ends the node.
        wait_until(lambda: len(re.findall("child_died.*=node", log.read_text())) > STARTS_MAX)
        os.close(lock)
        wait_until(lambda: "all_children_ready" in log.read_text())
    assert node.returncode == 0


@pytest.mark.long
@pytest.mark.parametrize(("is_edge", "is_moved"), [(False, False), (True, False), (False, True)])
def test_node_without_directory_ends(short_tmp_path: Path, is_edge: bool, is_moved: bool) -> None:
    directory, log = short_tmp_path / "d", short_tmp_path / "log"
    if is_edge:
        with patch.object(data_directory, "join_as_edge", return_value=JOINED_EDGE):
            create_edge(directory, "till", EDGE_TOKEN, free_ports())
    else:
        make_node(directory)
    with log.open("w") as output, running_program([*SUPERVISOR, directory], stderr=output) as node:
        wait_until(lambda: "all_children_ready" in log.read_text())
        if is_moved:
            directory.rename(short_tmp_path / "moved")
        shutil.rmtree(directory, ignore_errors=True)  # the node may add a file meanwhile
        assert node.wait(WAIT_S) == 3
    assert log.read_text().count("directory_deleted") == 1


def test_file_on_a_failing_disk_is_not_missing() -> None:
    with patch.object(os, "lstat", side_effect=OSError(errno.EIO, "the disk has failed")):
        assert not _is_missing(Path("store"))
