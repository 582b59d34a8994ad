"""Programs that watch their files get each change from `kvp2p sync`, and no refused one."""

import ctypes
import json
import os
import select
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.client import HTTPConnection

import pytest

from kvp2p.client import KeyDelete, KeyPut
from kvp2p.testing.ports import choose_ports
from scripts.programs.third_party.installing import WATCHERS, installed
from tests.programs import is_listening, running_program
from tests.system.delivery.rig import Fleet, write_files
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

CHANGES = 20
NOBODY = 65534
both_layouts = pytest.mark.parametrize("layout", [(), ("--in-place",)], ids=["links", "in-place"])


def get(port: int, path: str) -> tuple[int, bytes]:
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@contextmanager
def running_watcher(fleet: Fleet, name: str, port: int, *options: str) -> Iterator[None]:
    """Under root, the program runs as another user than `sync`."""
    fleet.folder.chmod(0o755)
    # That user may be unable to enter the folders above the program.
    with (installed(WATCHERS) / "environment/bin" / name).open("rb") as program:
        command = [f"/proc/self/fd/{program.fileno()}", *options]
        with running_program(
            command,
            is_ready=partial(is_listening, port),
            cwd=fleet.folder,
            env={},
            pass_fds=[program.fileno()],
            user=None if os.geteuid() else NOBODY,
        ):
            yield


def test_watchers_of_a_config_map_get_their_events_before_the_reload(fleet: Fleet) -> None:
    """Some wait for a rename to `..data`, and some for the end of the file that they have read."""
    moved_to, delete_self = 0x80, 0x400  # see inotify(7)
    command = ("sync", space := fleet.namespace({"a": b"1"}), "--to", "till")
    fleet.run(*command, "--once")
    library = ctypes.CDLL(None)
    with os.fdopen(library.inotify_init(), "rb", buffering=0) as watch:
        for name, mask in (("till", moved_to), ("till/a", delete_self)):
            assert library.inotify_add_watch(watch.fileno(), bytes(fleet.folder / name), mask) > 0
        fleet.kv.put(space, "a", "2")
        fleet.run(*command, "--reload", "kill -9 $PPID", status=-9)
        assert select.select([watch], [], [], WAIT_S)[0]
        data, events = watch.read(4096), set()
    while data:
        _, mask, _, size = struct.unpack_from("iIII", data)
        events.add((mask, data[16 : 16 + size].rstrip(b"\0")))
        data = data[16 + size :]
    assert {(moved_to, b"..data"), (delete_self, b"")} <= events


def route(name: str, service: str = "ping@internal") -> bytes:
    router = {"rule": f"Path(`/{name}`)", "service": service}
    return json.dumps({"http": {"routers": {name: router}}}).encode()


@both_layouts
def test_traefik_follows_changes_and_a_broken_route_fails_its_rollout(
    fleet: Fleet, layout: tuple[str, ...]
) -> None:
    (port,) = choose_ports(1)
    space = fleet.namespace({"shop.yml": route("shop"), "0.yml": route("0")})
    check = "sleep 0.2; ! grep -r refused {}"
    machine = fleet.machine("routes", space, "--mode", "644", "--check", check, *layout)
    options = (
        f"--entrypoints.web.address=127.0.0.1:{port}",
        "--providers.file.directory=routes",
        "--providers.providersThrottleDuration=10ms",
        *("--ping=true", "--ping.manualRouting=true", "--global.checkNewVersion=false"),
    )

    def routes(*names: object) -> list[int]:
        return [get(port, f"/{name}")[0] for name in names]

    with running_watcher(fleet, "traefik", port, *options):
        for number in range(1, CHANGES + 1):
            # Each second change is in a file that stays.
            changes = [KeyPut(f"{number // 2}.yml", route(str(number)))]
            gone = [] if number % 2 else [KeyDelete(f"{number // 2 - 1}.yml")]
            fleet.kv.write(space, [*changes, *gone])
            wait_until(lambda new=number: routes(new - 1, new, "shop") == [404, 200, 200])

        def is_refused() -> bool:
            assert routes("refused") == [404]
            return "Refused" in machine.output

        fleet.kv.put(space, "new.yml", route("refused"))
        wait_until(is_refused)
        assert is_refused()
        fleet.kv.delete(space, "new.yml")

        probe = f"curl -sS --fail --noproxy '*' http://127.0.0.1:{port}/shop"
        rollout = fleet.rollout({"shop.yml": route("shop", "missing")}, space)
        assert "error: 404" in fleet.run(*rollout, "--bake", "1m", "--check", probe, status=8)
        wait_until(lambda: routes("shop", CHANGES) == [200, 200])


def targets(name: object) -> bytes:
    return json.dumps([{"targets": ["127.0.0.1:2"], "labels": {"shop": str(name)}}]).encode()


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", [(), ("--in-place",)], ids=["links", "in-place"])
def test_prometheus_follows_changes_and_an_invalid_file_fails_its_rollout(
    fleet: Fleet, layout: tuple[str, ...]
) -> None:
    """This takes two minutes, because Prometheus applies new targets only every 5 s."""
    (port,) = choose_ports(1)
    space = fleet.namespace({"shops.json": targets(0)})
    fleet.machine("targets", space, "--mode", "644", *layout)
    files = {"files": ["targets/*.json"], "refresh_interval": "1h"}
    settings = {"scrape_configs": [{"job_name": "shops", "file_sd_configs": [files]}]}
    write_files(fleet.folder, {"prometheus.yml": json.dumps(settings).encode()})
    (fleet.folder / "data").mkdir()
    (fleet.folder / "data").chmod(0o777)

    def has_only(shop: int) -> bool:
        status, body = get(port, "/api/v1/targets")
        found = json.loads(body)["data"]["activeTargets"] if status == 200 else []
        return [target["labels"]["shop"] for target in found] == [str(shop)]

    with running_watcher(fleet, "prometheus", port, f"--web.listen-address=127.0.0.1:{port}"):
        wait_until(partial(has_only, 0))
        for number in range(1, CHANGES + 1):
            fleet.kv.put(space, "shops.json", targets(number))
            wait_until(partial(has_only, number))
        metrics = f"curl -sS --noproxy '*' http://127.0.0.1:{port}/metrics"
        probe = f"{metrics} | grep -x 'prometheus_sd_file_read_errors_total 0'"
        rollout = fleet.rollout({"shops.json": b"[{"}, space)
        fleet.run(*rollout, "--bake", "1m", "--check", probe, status=8)
        assert fleet.files("targets") == {"shops.json": targets(CHANGES)}
        assert has_only(CHANGES)
