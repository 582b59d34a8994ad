"""Real nginx servers get their files from `kvp2p sync`: from a repository, and in Debian's tree."""

import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvp2p.testing.ports import choose_ports
from tests.programs import running_program
from tests.system.delivery.rig import Fleet, files_in, write_files
from tests.system.edges.rig import EdgeCluster
from tests.system.proxies.programs import PROGRAMS
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

NGINX = f"{PROGRAMS['nginx']} -e stderr"
# Each machine renders it with its own port. `include` is relative to this file, and `root` to -p.
MAIN = """
daemon off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    server { listen 127.0.0.1:{{ keys["port"] }}; root site; include routes.conf; }
}
"""
Answers = set[tuple[int, bytes]]


def get(port: int, path: str) -> tuple[int, bytes]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()


@contextmanager
def under_load(ports: list[int]) -> Iterator[list[Answers]]:
    """Yield the answers of each server during the block. A failed request fails the test."""
    answers: list[Answers] = [set() for _ in ports]
    is_over = threading.Event()

    def ask() -> None:
        while not is_over.wait(0.002):
            for port, seen in zip(ports, answers, strict=True):
                seen.update([get(port, "/api"), get(port, "/")])

    with ThreadPoolExecutor() as threads:
        load = threads.submit(ask)
        try:
            wait_until(lambda: all(answers) or load.done())
            yield answers
        finally:
            is_over.set()
        load.result()


def commit(repository: Path, route: str, page: str) -> Path:
    routes = f"location /api {{ {route} }}"
    write_files(repository, {"routes.conf": routes.encode(), "site/index.html": page.encode()})
    identity = ("-c", "user.name=test", "-c", "user.email=test@localhost")
    for command in ("init -q", "add .", "commit -q --no-gpg-sign -m Change"):
        subprocess.run(["git", *identity, *command.split()], cwd=repository, check=True)
    return repository


@contextmanager
def nginx_machine(fleet: Fleet, stage: str, port: int, url: str) -> Iterator[None]:
    folder = fleet.folder / stage
    own = fleet.namespace({"port": b"%d" % port})
    fleet.kv.wait(own)
    options = ("--url", url, "--mode", "644", "--template", "nginx.conf.j2", "--with-keys")
    fleet.run("sync", stage, own, "--to", stage, "--once", *options)
    nginx = f"{NGINX} -p {folder} -c"
    has_started = (folder / "nginx.pid").exists
    with running_program(
        [*nginx.split(), "nginx.conf"], is_ready=has_started, ending=signal.SIGTERM
    ):
        check, reload = f"{nginx} {{}}/nginx.conf -t", f"{nginx} nginx.conf -s reload"
        fleet.machine(stage, stage, own, *options, "--check", check, "--reload", reload)
        yield


def test_nginx_gets_only_good_changes_and_serves_them_offline(
    fleet: Fleet, cluster: EdgeCluster
) -> None:
    fleet.folder.chmod(0o755)  # under root, the workers of nginx are another user
    (fleet.folder / "nginx.conf.j2").write_text(MAIN)
    repository = commit(fleet.folder / "repository", "return 200 one;", "page one")
    stages, ports = [fleet.namespace() for _ in range(3)], choose_ports(3)
    fleet.health = fleet.kv.create_namespace("health").title
    prefixes = {"health": ["{site}/"]}
    fleet.kv.set_site("shop", read=["space-*"], write_only=["health"], write_prefixes=prefixes)
    edge = cluster.join_edge("shop")
    one, two = ({(200, text), (200, b"page " + text)} for text in (b"one", b"two"))
    with ExitStack() as stack:
        urls = (edge.url, cluster.member.url, cluster.member.url)
        for stage, port, url in zip(stages, ports, urls, strict=True):
            fleet.run("import", stage, repository)
            stack.enter_context(nginx_machine(fleet, stage, port, url))
        rollout = fleet.rollout(repository, *stages)

        commit(repository, "return 200 two;", "page two")
        with under_load(ports) as answers:
            fleet.run(*rollout)
            wait_until(lambda: all(two <= seen for seen in answers))
        assert answers == [one | two] * 3
        assert fleet.keys(stages[2]).keys() == {"routes.conf", "site/index.html"}

        commit(repository, "retrun 200 three;", "page three")
        with under_load(ports) as answers:
            assert 'unknown directive "retrun"' in fleet.run(*rollout, status=8)
        assert all(seen <= one | two for seen in answers)  # an old worker may still answer

        commit(repository, "return 500 error;", "page two")
        check = f"curl -sS --fail --noproxy '*' http://127.0.0.1:{ports[0]}/api"
        with under_load(ports) as answers:
            assert "error: 500" in fleet.run(*rollout, "--bake", "1m", "--check", check, status=8)
        assert [(500, b"error") in seen for seen in answers] == [True, False, False]
        wait_until(lambda: get(ports[0], "/api") == (200, b"two"))

        assert cluster.member.stop() == 0
        assert edge.stop() == 0
        assert get(ports[0], "/") == (200, b"page two")
        # The edge alone brings back a file that was lost.
        (fleet.folder / stages[0] / "site/index.html").unlink()
        edge.start()
        wait_until(lambda: get(ports[0], "/") == (200, b"page two"))
        cluster.member.start()


def debian_tree(folder: Path, port: int) -> Path:
    """Copy the configuration of Debian's package. Its includes and links stay absolute."""
    tree = shutil.copytree("/etc/nginx", folder / "nginx", symlinks=True)
    (tree / "sites-enabled/default").unlink()
    (tree / "sites-enabled/default").symlink_to(tree / "sites-available/default")
    temporary = "".join(
        f"{kind}_temp_path {folder}/temp; "
        for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    places = {
        "/etc/nginx": str(tree),
        "/run/": f"{folder}/",
        "/var/log/nginx": str(folder),
        "http {": f"http {{ {temporary}",
        "listen 80 ": f"listen 127.0.0.1:{port} ",
        "listen [::]:80 default_server;": "location /api { return 200 debian; }",
    }
    for path in (tree / "nginx.conf", tree / "sites-available/default"):
        text = path.read_text()
        for packaged, here in places.items():
            text = text.replace(packaged, here)
        path.write_text(text)
    return tree


@pytest.mark.parametrize("checked", ["{tree}", "{{}}"], ids=["real-path", "copy"])
def test_debian_tree_follows_changes_in_place_and_a_bad_one_is_undone(
    fleet: Fleet, checked: str
) -> None:
    (port,) = choose_ports(1)
    tree = debian_tree(fleet.folder, port)
    assert f"include {tree}/sites-enabled/*;" in (tree / "nginx.conf").read_text()
    packaged, site = files_in(tree), (tree / "sites-available/default").read_text()
    nginx, space = f"{NGINX} -c {tree}/nginx.conf", fleet.namespace()

    assert "Skipped sites-enabled/default" in fleet.run("import", space, tree)

    def change_to(route: str) -> None:
        fleet.kv.put(space, "sites-available/default", site.replace("return 200 debian", route))

    with running_program(
        [*nginx.split(), "-g", "daemon off;"],
        is_ready=(fleet.folder / "nginx.pid").exists,
        ending=signal.SIGTERM,
    ):
        check = f"{NGINX} -t -c {checked.format(tree=tree)}/nginx.conf"
        hooks = ("--check", check, "--reload", f"{nginx} -s reload")
        machine = fleet.machine("nginx", space, "--in-place", *hooks)
        for number in range(20):
            change_to(f"return 200 {number}")
            wait_until(lambda text=b"%d" % number: get(port, "/api")[1] == text)
        good = files_in(tree)
        change_to("retrun 200 bad")
        machine.wait_for('unknown directive "retrun"')
        assert files_in(tree) == good
        change_to("return 200 debian")
        wait_until(lambda: get(port, "/api") == (200, b"debian"))
    assert files_in(tree) == packaged
    assert (tree / "sites-available/default").stat().st_mode & 0o777 == 0o644
    assert not list(tree.rglob(".*"))
