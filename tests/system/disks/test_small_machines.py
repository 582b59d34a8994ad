"""Under the limits of a small machine, kvp2p works, or it ends and names the limit."""

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.errors import StoreFull
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.core.state.apply import write_alone
from kvp2p.runtime.config import MAP_BYTES_MAX
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.documents.pages import run_shell, serving, shell_environment
from tests.programs import run_program
from tests.store.batches import IDENTITY, NAMESPACES, write
from tests.store.other_processes import READER, line_of, start_process
from tests.system.cluster.rig import free_ports
from tests.system.edges.rig import empty_cluster
from tests.waiting import wait_until

GIBIBYTE = 1 << 30
SPACE = NAMESPACES[0]


@contextmanager
def serving_with(limit: str, node: Node) -> Iterator[None]:
    script = f"{limit}; exec kvp2p serve --dir {node.directory}"
    with serving(f"bash -c {shlex.quote(script)}", node.directory, node.url) as process:
        yield
    assert process.returncode == 0


@pytest.mark.exhaustive
def test_node_and_all_commands_work_with_little_address_space(short_tmp_path: Path) -> None:
    limit = "ulimit -v 2097152 -n 128"
    port, mesh_port = choose_ports(2)

    def run(commands: str) -> str:
        return run_shell(f"{limit}\n{commands}", short_tmp_path, shell_environment())

    created = run(f"kvp2p init --dir n1 --data-port {port} --mesh-port {mesh_port} --json")
    with empty_cluster(short_tmp_path, json.loads(created)["admin_token"]) as cluster:
        node = cluster.adopt("n1")  # only for requests
    large = bytes(25 << 20)
    with serving_with(limit, node):
        wait_until(lambda: node.ask("PUT", "/v1/things").status in {200, 201})
        assert node.ask("PUT", "/v1/things/a", b"small").status == 200
        assert node.ask("PUT", "/v1/things/large", large).status == 200
        status = node.ask("GET", "/admin/v1/status").document
        assert status["store_bytes"] + status["disk_free_bytes"] <= GIBIBYTE
        printed = run(
            """python -c 'import kvp2p; print(kvp2p.Replica("n1").get("things", "a"))'
            kvp2p scrub --dir n1 --mib-per-second 0; kvp2p backup n1 backup; kvp2p restore backup n2
            kvp2p export things --from-backup backup --prefix a
            (umask 077; printf %064d 0 > key)
            kvp2p encrypt --dir n1 --master-key file:key || test $? = 9"""
        )
        assert printed.count("small") == 2
        assert "is running; nothing was changed" in run("! kvp2p compact --dir n1 2>&1")
    assert "Compacted n1 from" in run("kvp2p compact --dir n1 --drop-history --yes 2>&1")
    with serving_with(limit, node):
        wait_until(lambda: node.ask("PUT", "/v1/things/a", b"new").status == 200)
        assert node.ask("GET", "/v1/things/large").body == large


@pytest.mark.long
def test_node_whose_file_does_not_fit_into_the_address_space_ends(short_tmp_path: Path) -> None:
    directory = create_cluster(short_tmp_path / "n1", "n1", free_ports()).directory
    with (directory / "store/data.mdb").open("r+b") as file:
        page_bytes = int.from_bytes(file.read(44)[40:], sys.byteorder)
        for meta_page in (0, page_bytes):  # claim 4 GiB: the number of the last page is at 136
            file.seek(meta_page + 136)
            file.write((4 * GIBIBYTE // page_bytes).to_bytes(8, sys.byteorder))
    script = f"ulimit -v 2097152; exec kvp2p serve --dir {directory}"
    done = run_program(["bash", "-c", script], env=shell_environment())
    assert done.returncode == 3
    assert "Raise `ulimit -v`, or lower `map_bytes`" in done.stderr
    assert "address space (ulimit -v 2097152)" in done.stderr
    assert "Traceback" not in done.stderr


def test_reader_follows_the_setting_when_it_is_lowered_or_raised(tmp_path: Path) -> None:
    directory = create_cluster(tmp_path / "n1", "n1").directory
    for map_bytes in (GIBIBYTE, 2 << 40):
        (directory / "kvp2p.toml").write_text(f"[store]\nmap_bytes = {map_bytes}\n")
        with Replica(directory) as replica:
            assert replica.store.environment.handle.info()["map_size"] == map_bytes


@pytest.mark.exhaustive
def test_map_is_smaller_if_the_processor_has_too_little_address_space(tmp_path: Path) -> None:
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True, map_bytes=1 << 62) as store:
        assert GIBIBYTE <= store.environment.handle.info()["map_size"] <= MAP_BYTES_MAX


@pytest.mark.slow
def test_full_map_refuses_puts_but_not_deletes(tmp_path: Path) -> None:
    map_bytes = STORE_RESERVE_BYTES + (1 << 20)
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True, map_bytes=map_bytes) as store:
        write(store, CreateNamespace(SPACE, IDENTITY.account, "things"))
        with pytest.raises(StoreFull, match="has filled its map; raise `map_bytes`"):
            for number in range(100):
                write(store, Put(SPACE, b"%d" % number, bytes(30_000)))
        assert store.free_bytes() < STORE_RESERVE_BYTES
        with store.write(may_use_reserve=True) as writer:
            write_alone(writer, [Delete(SPACE, b"0")], 0)


def test_map_that_an_old_reader_has_filled_takes_puts_again_when_the_reader_ends(
    tmp_path: Path,
) -> None:
    map_bytes = 2 * STORE_RESERVE_BYTES
    puts = [Put(SPACE, b"%d" % n, bytes(30_000)) for n in range(7)]
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True, map_bytes=map_bytes) as store:
        store.history_bytes_max = 0
        write(store, CreateNamespace(SPACE, IDENTITY.account, "things"))
        with store.read():
            with pytest.raises(StoreFull, match="only deletes may use them"):
                for _ in range(1_000):
                    write(store, *puts)
            assert STORE_RESERVE_BYTES // 4 < store.free_bytes() < STORE_RESERVE_BYTES // 2
        for _ in range(100):
            write(store, *puts)
        assert store.free_bytes() > STORE_RESERVE_BYTES // 4


@pytest.mark.slow
def test_reader_whose_map_is_outgrown_names_the_setting(tmp_path: Path) -> None:
    (tmp_path / "kvp2p.toml").write_text("[store]\nmap_bytes = 200000\n")
    program = f"try:{READER.replace(chr(10), chr(10) + ' ')}\nexcept Exception as e: print(e)"
    with (
        LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store,
        start_process(program, store.directory) as process,
    ):
        assert line_of(process) == "ready"
        write(store, CreateNamespace(SPACE, IDENTITY.account, "things"))
        write(store, *(Put(SPACE, b"%d" % number, bytes(30_000)) for number in range(10)))
        assert "Open it again. If this happens again, raise `map_bytes`" in line_of(process, "a")
