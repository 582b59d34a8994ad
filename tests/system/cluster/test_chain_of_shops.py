"""Runs each command of the tutorial "A chain of shops", on machines that are network namespaces.

Each shop is behind NAT, and `tc` limits its line to 128 kbit/s, with a buffer of a minute.
"""

import json
import re
import shlex
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.documents.pages import DOCS, ROOT, code_blocks, running
from tests.scripts.time_zones import zone_with_midnight_at
from tests.system.cluster.networks import Company, Machine, build_network

pytestmark = [pytest.mark.exhaustive, pytest.mark.deadline_s(400)]
TUTORIAL = DOCS / "tutorials/chain-of-shops.md"
SHOPS = {"berlin": (["berlin-1", "berlin-2"], ""), "paris": (["paris-1"], "")}
THIN = "root tbf rate 128kbit burst 3000 latency 60s"
POSTER_BYTES = 100_000


class Reader:
    """Types the blocks of the tutorial, and remembers the tokens that its commands print."""

    def __init__(self, company: Company) -> None:
        self.company = company
        self.blocks_typed = 0
        self._tokens: dict[str, str] = {}

    def type(self, *blocks: str, status: int = 0) -> None:
        for block in blocks:
            self.blocks_typed += 1
            name, *lines = block.splitlines()
            machine = self.company.machines[name.removeprefix("# ")]
            output = ""
            for line in lines:
                if line.startswith("python books.py"):  # it does not end
                    start = f"cd {shlex.quote(str(machine.directory.parent))}; {line}"
                    start = shlex.join([*machine.enter, "sh", "-c", start])
                    with running(start, machine.environment) as wait_for:
                        wait_for(output := lines[-1].removeprefix("# → "))
                elif line.startswith("# → "):
                    assert line.removeprefix("# → ") in output
                else:
                    output = self._run(machine, line, status)

    def _run(self, machine: Machine, line: str, status: int) -> str:
        command, _, prints = line.partition("  # ")
        command = re.sub(r"\b\w+_TOKEN\b(?!=)", lambda found: self._tokens[found[0]], command)
        if command.startswith("export "):
            name, _, value = command.removeprefix("export ").partition("=")
            machine.environment[name] = value
            return ""
        if command.startswith("kvp2p serve"):
            assert command == f"kvp2p serve --dir ./{machine.directory.name}"
            machine.environment.setdefault("KVP2P_TOKEN", "none")
            machine.start()
            machine.wait_for("/healthz", "is_edge")
            return ""
        done = machine.run(
            "sh", "-c", f"cd {shlex.quote(str(machine.directory.parent))}; {command}"
        )
        assert done.returncode == status, f"{line}\n{done.stdout}{done.stderr}"
        if prints:
            self._tokens[prints] = done.stdout.strip()
        elif found := re.search(r"\bkv_[\w-]+", done.stdout):
            self._tokens.setdefault("ADMIN_TOKEN", found[0])
        return done.stdout + done.stderr


def bytes_to(router: Machine) -> int:
    (interface,) = json.loads(router.must_run("ip", "-json", "-statistics", "link", "show", "eth0"))
    return int(interface["stats64"]["rx"]["bytes"])


def test_tutorial_leads_to_two_shops_a_cut_line_and_a_replaced_till(tmp_path: Path) -> None:
    def blocks(heading: str) -> list[str]:
        return code_blocks(TUTORIAL, heading)

    with ExitStack() as stack:
        company = build_network(stack, tmp_path, ["office"], SHOPS)
        berlin, paris = company.routers.values()
        for router in (berlin, paris):
            router.must_run("tc", *f"qdisc add dev eth0 {THIN}".split())
            company.internet.must_run("tc", *f"qdisc add dev port{router.pid} {THIN}".split())
        shutil.copytree(ROOT / "scripts/examples/shop", tmp_path, dirs_exist_ok=True)
        company.machines["paris-1"].environment["TZ"] = zone_with_midnight_at(time.time() - 3_600)
        reader = Reader(company)
        for heading in ("Start the office", "Describe the shops", "Start the tills"):
            reader.type(*blocks(heading))
        reader.type(*blocks("Change a price"))

        missed, *offline, waited, online = blocks("Cut a line")
        company.internet.ip(f"link set port{paris.pid} nomaster")
        reader.type(missed, status=1)
        company.machines["paris-1"].stop()
        company.machines["paris-1"].start()
        company.machines["paris-1"].wait_for("/healthz", "is_edge")
        reader.type(*offline)
        company.internet.ip(f"link set port{paris.pid} master switch")
        reader.type(waited, online, *blocks("Book the sales"))

        broken = company.machines["berlin-2"]
        broken.stop()
        shutil.rmtree(broken.directory)
        before = bytes_to(berlin)
        reader.type(*blocks("Replace a till"))
        assert bytes_to(berlin) - before < POSTER_BYTES
    assert reader.blocks_typed == TUTORIAL.read_text(encoding="utf-8").count("```sh")
