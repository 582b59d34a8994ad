"""`kvp2p worker serve` switches between releases, and keeps one running."""

import os
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvp2p.testing.ports import choose_ports
from kvp2p.tools.failures import UNDONE
from scripts.programs.cluster.cluster import Cluster
from tests.documents.pages import DOCS, code_blocks
from tests.programs import is_listening
from tests.system.workers.rig import Machine, Site, broken_release, path_of, release
from tests.tiers import sample
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@contextmanager
def under_load(machines: list[Machine]) -> Iterator[None]:
    """Read at each machine during the block, and get an asset. A failure fails the test."""
    is_over = threading.Event()

    def read(machine: Machine) -> None:
        with machine.connection() as kept:  # http.client repeats no request
            while not is_over.wait(0.02):
                assert machine.call("get", "key", connection=kept) == "value"
                assert machine.call("getMany", ["key"], connection=kept) == {"key": "value"}
                assert machine.get("/name.txt")[0] == 200

    with ThreadPoolExecutor(len(machines)) as threads:
        loads = [threads.submit(read, machine) for machine in machines]
        try:
            yield
        finally:
            is_over.set()
        for load in loads:
            load.result()


def test_new_release_takes_over_while_the_old_one_finishes_its_request(site: Site) -> None:
    machine = site.serve()
    with ThreadPoolExecutor() as threads:
        held = threads.submit(machine.call, "hold", "name.txt")
        wait_until(lambda: site.kv.get(site.data, "holding") is not None)
        site.deploy(release("second"))
        machine.command.wait_for("The release runs.", 2)
        wait_until(lambda: machine.get("/name.txt") == (200, b"second"))
        assert len(machine.workerd_ids()) == 2
        site.kv.put(site.data, "go", "")
        assert held.result() == "first"
    wait_until(lambda: len(machine.workerd_ids()) == 1)
    wait_until(lambda: len(list(machine.state.glob("running/*/release"))) == 1)


@pytest.mark.long
@pytest.mark.parametrize("deployments", sample([6, 20], in_ci=[6]))
def test_deployments_and_restarts_of_members_fail_no_read(
    site: Site, cluster: Cluster, deployments: int
) -> None:
    urls = site.urls
    machines = [site.serve(name=f"m{at}", urls=urls[at:] + urls[:at]) for at in range(3)]
    restarts = dict(zip((1, deployments // 2, deployments - 1), cluster.members, strict=True))
    with under_load(machines):
        for number in range(deployments):
            site.deploy(release(str(number)))
            if number in restarts:  # while the machines fetch the release
                cluster.restart(restarts[number])
                cluster.wait_until_current()
            for machine in machines:
                machine.wait_for(str(number))


@pytest.mark.long
def test_broken_release_stops_at_the_canary(site: Site) -> None:
    rest = site.namespace(release("first"))
    canary, other = site.serve(name="canary"), site.serve(name="other", app=rest)
    wait_until(lambda: len(site.keys(site.health)) == 2)
    before, (process,) = list(site.kv.list(rest)), canary.workerd_ids()
    with under_load([canary, other]):
        output = site.run(*site.rollout(broken_release(), site.app, rest), status=UNDONE)
    assert "canary" in output
    assert "workerd exited with 1: service main: Uncaught Error: no start" in output
    assert list(site.kv.list(rest)) == before
    assert canary.workerd_ids() == [process]
    site.run(*site.rollout(release("second"), site.app, rest))
    other.wait_for("second")


@pytest.mark.long
def test_guide_deploys_in_stages_and_undoes_code_that_only_throws(site: Site) -> None:
    set_up, rollout = code_blocks(DOCS / "guides/use/workers.md", "Deploy in stages")
    for title in ("my-app", "sessions", "my-app-canary", "health"):
        site.kv.create_namespace(title)
    site.app, site.data, site.health = "my-app", "sessions", "health"
    site.deploy(release("first"))
    first = str(site.source(release("first")))
    lines = set_up.replace("./release", first).splitlines()[1:]
    printed = "".join(site.run(*shlex.split(line)[1:]) for line in lines)
    of_canary, of_rest = re.findall(r"kv_[\w-]+", printed)
    canary = site.serve("--token", of_canary, name="canary", app="my-app-canary")
    rest = site.serve("--token", of_rest, name="rest")
    url = f"http://127.0.0.1:{canary.port}{path_of('get', 'key')}"
    command = shlex.split(re.sub(r"https://[^']+", url, rollout.replace("\\\n", "")))

    throwing = release("bad", {"modules/main.js": b"export default { fetch() { throw 1; } };"})
    output = site.run("rollout", site.source(throwing), *command[3:], "--bake", 0, status=UNDONE)
    assert "my-app-canary: the check exited with 22" in output
    site.run("rollout", site.source(release("second")), *command[3:], "--bake", 0)
    rest.wait_for("second")


@pytest.mark.long
def test_cached_responses_end_with_their_release(site: Site) -> None:
    machine = site.serve()
    for name in ("bad", "first"):
        site.deploy(release(name))
        machine.wait_for(name)
        assert machine.call("cached") == name
    wait_until(lambda: len(list(machine.state.glob("**/cache"))) == 1)


@pytest.mark.long
def test_last_good_release_starts_without_a_node(site: Site) -> None:
    machine = site.serve()
    site.deploy(broken_release())
    assert "no start" in site.refusal()
    machine.command.process.kill()
    wait_until(lambda: not is_listening(machine.port))  # workerd has ended too
    alone = site.serve(urls=[f"http://127.0.0.1:{choose_ports(1)[0]}"])
    assert alone.get("/name.txt") == (200, b"first")


@pytest.mark.long
@pytest.mark.parametrize("is_front", [False, True])
def test_crashed_workerd_starts_again_and_is_reported(site: Site, is_front: bool) -> None:
    machine = site.serve()
    os.kill(machine.workerd_ids(is_front=is_front)[0], signal.SIGKILL)
    assert site.refusal().endswith("was ended by signal 9")
    machine.wait_for("first")


@pytest.mark.long
def test_old_release_starts_again_while_a_new_one_hangs_in_its_start(site: Site) -> None:
    machine = site.serve()
    (old,) = machine.workerd_ids()
    site.deploy(release("hanging", {"modules/main.js": b"for (;;);"}))
    wait_until(lambda: len(machine.workerd_ids()) == 2)
    os.kill(old, signal.SIGKILL)
    machine.command.wait_for("workerd was ended by signal 9")
    machine.wait_for("first")
    assert "Refused" not in machine.command.output


@pytest.mark.long
def test_upload_gets_an_early_answer_or_its_echo(site: Site) -> None:
    machine, body = site.serve(), os.urandom(1_000_000)
    for action, expected in (("deny", b"denied"), ("ignore", b"ignored"), ("echo", body)):
        for _ in range(10):
            url = f"http://127.0.0.1:{machine.port}{path_of(action)}"
            curl = (
                "curl",
                "--silent",
                "--noproxy",
                "*",
                "-H",
                "Expect:",
                "--data-binary",
                "@-",
                url,
            )
            assert subprocess.check_output(curl, input=body) == expected


@pytest.mark.exhaustive
def test_front_that_hangs_is_replaced(site: Site) -> None:
    machine = site.serve()
    os.kill(machine.workerd_ids(is_front=True)[0], signal.SIGSTOP)
    machine.command.wait_for("the workerd in front has not answered")
    machine.wait_for("first")


@pytest.mark.exhaustive
def test_workerd_in_an_endless_loop_is_replaced(site: Site) -> None:
    machine = site.serve()
    with pytest.raises(AssertionError, match="502"):
        machine.call("loop")
    machine.wait_for("first")
    assert "a request may be in an endless loop" in machine.command.output


@pytest.mark.long
def test_visitors_get_503_until_a_release_runs(site: Site) -> None:
    site.deploy(broken_release())
    machine = site.serve(runs=None)
    assert "no start" in site.refusal()
    assert machine.get("/") == (503, b"No release runs\n")
    site.deploy(release("second"))
    machine.wait_for("second")
    wait_until(lambda: site.report("machine").refused is None)


@pytest.mark.long
def test_stop_lets_requests_finish_and_leaves_no_process(site: Site) -> None:
    machine = site.serve()
    (process,) = machine.workerd_ids()
    with ThreadPoolExecutor() as threads:
        held = threads.submit(machine.call, "hold", "name.txt")
        wait_until(lambda: site.kv.get(site.data, "holding") is not None)
        machine.command.process.terminate()
        wait_until(lambda: machine.get("/")[0] == 503)
        site.kv.put(site.data, "go", "")
        assert held.result() == "first"
    machine.command.ends_with(128 + signal.SIGTERM)
    assert not Path(f"/proc/{process}").exists()
    assert site.report("machine").has_ended
