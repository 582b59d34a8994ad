"""`kvp2p dev`, up to the start of workerd: its checks, and the configuration that it writes."""

import os
import re
import signal
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvp2p.testing.ports import choose_ports
from tests.cli.conftest import NAMESPACE_ID
from tests.programs import KVP2P, running_program

Run = Callable[..., Any]
Node = Any


@pytest.fixture
def worker(tmp_path: Path) -> str:
    """Return the path of a Worker in a folder without workerd."""
    path = tmp_path / "worker.js"
    path.write_text("export default {};")
    return str(path)


@pytest.mark.slow
def test_configuration_contains_namespace_and_token_of_each_binding(
    kvp2p: Run, node: Node, worker: str
) -> None:
    printed = kvp2p(
        "dev", worker, "--bind", "KV=settings", "--port", "8123", "--print-config"
    ).out.decode()
    address = node.url.removeprefix("http://")
    assert f'(name = "kv-KV", external = (address = "{address}"' in printed
    assert f'"X-KV-Namespace", value = "{NAMESPACE_ID}"' in printed
    assert '"Authorization", value = "Bearer kv_secret"' in printed
    assert re.search(r'address = "127\.0\.0\.1:8123".*embed ".*worker\.js"', printed, re.DOTALL)
    assert f'embed "{os.path.relpath(worker)}"' in printed
    options = (
        "--bind",
        "KV=settings",
        "--var",
        'HI=a "b"=c',
        "--var",
        "ODD=\x1b\\u0041",
        "--var",
        "NONE=",
        "--compatibility-flag",
        "nodejs_compat",
    )
    more = kvp2p("dev", worker, "--print-config", *options).out.decode()
    assert '(name = "HI", text = "a \\"b\\"=c")' in more
    assert '(name = "ODD", text = "\\x1b\\\\u0041")' in more
    assert '(name = "NONE", text = "")' in more
    assert 'compatibilityFlags = ["nodejs_compat"]' in more


def test_created_namespace_is_reported_because_its_name_may_be_a_typo(
    kvp2p: Run, worker: str
) -> None:
    assert kvp2p("dev", worker, "--bind", "KV=settings", "--print-config").err == ""
    assert kvp2p("dev", worker, "--bind", "KV=setings", "--print-config").err == (
        "Created the namespace 'setings' for env.KV, because it did not exist. "
        "If the name is a typo: kvp2p namespace delete setings\n"
    )


def test_missing_workerd_or_nodejs_is_reported_with_advice(
    kvp2p: Run, node: Node, worker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    monkeypatch.setenv("PATH", str(programs))
    without_node = kvp2p("dev", worker)
    assert (without_node.status, "Install Node.js" in without_node.err) == (3, True)
    (programs / "npm").write_text("")
    (programs / "npm").chmod(0o755)
    without_workerd = kvp2p("dev", worker)
    assert without_workerd.status == 3
    assert "workerd is neither in a node_modules folder above" in without_workerd.err
    assert "Run `npm install workerd`, or name the program with --workerd" in without_workerd.err
    assert node.requests == []


def test_wrong_usage_is_refused_before_anything_is_created(
    kvp2p: Run, node: Node, worker: str
) -> None:
    assert "there is no file or folder nowhere.js" in kvp2p("dev", "nowhere.js").err
    for binding in ("1x=settings", "KV", "KV="):
        refused = kvp2p("dev", worker, "--bind", binding, "--print-config")
        assert (refused.status, "invalid --bind" in refused.err) == (2, True)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        refused = kvp2p("dev", worker, "--workerd", "/bin/true", "--port", port)
    assert (refused.status, f"Worker port 127.0.0.1:{port} is in use" in refused.err) == (2, True)
    assert node.requests == []


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
@pytest.mark.long
def test_token_is_deleted_from_the_disk_when_the_command_ends(
    node: Node, worker: str, tmp_path: Path, ending: signal.Signals
) -> None:
    workerd = tmp_path / "workerd"
    workerd.write_text(
        f'#!/bin/sh\ntest "$1" = serve || exit\necho "$PWD/config.capnp" >{tmp_path}/told.new\n'
        f"mv {tmp_path}/told.new {tmp_path}/told\nexec sleep 60\n"
    )
    workerd.chmod(0o755)
    port = str(choose_ports(1)[0])
    options = ["--workerd", str(workerd), "--bind", "KV=settings", "--port", port]
    with running_program(
        [*KVP2P, "dev", worker, *options],
        is_ready=(tmp_path / "told").exists,
        ending=ending,
        env={**os.environ, "KVP2P_URL": node.url, "KVP2P_TOKEN": "kv_secret"},
    ) as process:
        config = Path((tmp_path / "told").read_text().strip())
        assert "kv_secret" in config.read_text()
        assert config.parent.stat().st_mode & 0o077 == 0
    assert process.returncode == 0
    assert not config.parent.exists()
