"""A wheel with and without its extras, in new environments outside the clone."""

import os
import re
import shutil
import sys
import zipfile
from pathlib import Path

import pytest

from kvp2p.cli.deploy import FILES, FOLDER, path_of
from kvp2p.testing.ports import choose_ports
from tests.documents.pages import DOCS, ROOT, TOUR, code_blocks, run_shell, shell_environment
from tests.project_files import project_files
from tests.system.cluster.rig import running_cluster

BASE_BYTES_MAX = 32_000_000
OLD_APPLICATION = ROOT / "scripts/programs/third_party/pins/requirements-old-application.txt"
SECONDS_MAX = 400  # for downloads, and for compiling all modules on a busy machine
PIP = f"{sys.executable} -m pip -q --disable-pip-version-check"

IMPORT_ALL = """
import importlib, pathlib, sys, kvp2p
folder = pathlib.Path(kvp2p.__file__).parent
assert folder.is_relative_to(sys.prefix), folder
for file in folder.rglob("*.py"):
    if file.stem != "__main__":
        importlib.import_module(".".join(file.relative_to(folder.parent).with_suffix("").parts))
"""

USE = """
python import_all.py
(umask 077; python -c 'import secrets; print(secrets.token_hex(32))' > master.key)
export KVP2P_TOKEN=$(
    kvp2p init --dir n1 --gateways 1 --master-key file:master.key \\
        --data-port $DATA_PORT --mesh-port $MESH_PORT | grep -o 'kv_[^ ]*'
)
export KVP2P_URL=http://127.0.0.1:$DATA_PORT
timeout 380 kvp2p serve --dir n1 >log 2>&1 &
trap 'kill $! && wait $!' EXIT
until kvp2p status >&2; do kill -0 $!; sleep 0.1; done
kvp2p namespace create settings >&2
kvp2p put settings theme dark >&2
kvp2p get settings theme; echo
python -c 'import kvp2p; print(kvp2p.Replica("n1").get("settings", "theme"))'
python -c 'import os, urllib.request as http
headers = {"Authorization": "Bearer " + os.environ["KVP2P_TOKEN"]}
request = http.Request(os.environ["KVP2P_URL"] + "/metrics", headers=headers)
print(b"kvp2p_node_ready 1" in http.urlopen(request).read())'
touch worker.js
kvp2p dev worker.js --bind KV=settings --print-config | grep -c kvNamespace
kvp2p scrub --dir n1 --mib-per-second 0
kvp2p backup n1 n1.backup
kvp2p export settings --from-backup n1.backup --master-key file:master.key
kvp2p deploy kubernetes.yaml > kubernetes.yaml
"""

# The test compares what goes to stdout.
USE_BASE = """
python -c 'import fastapi, cryptography.x509; from kvp2p import *; fastapi.FastAPI()'
kvp2p --help >&2
kvp2p --version >&2
kvp2p completion bash >&2
kvp2p namespace create settings >&2
good=$(kvp2p put settings theme light)
echo '[{"key": "colours/text", "value": "black"}]' | kvp2p import settings - >&2
kvp2p export settings -o settings.json
kvp2p delete settings --prefix colours/ --yes >&2
kvp2p undo settings --to "$good" --yes >&2
for command in 'list settings --long' 'history settings theme' status access 'token list' \\
    'member list' 'edge list' 'join-token create' 'cluster ca' 'leader voters' deploy; do
    kvp2p $command >&2
done
echo '{{ keys.theme }}' > page.j2
kvp2p sync settings --to files --once --template page.j2 && grep -q light files/page || exit 1
kvp2p run settings -- true
kvp2p rollout files --stage settings --bake 0 --check true
export ARCHIVE=file://$PWD/archive
kvp2p archive start $ARCHIVE --key file:archive.key --append-only >&2
kvp2p archive start $ARCHIVE --key file:archive.key --json | grep -c 'append_only": true'
python -c 'import pty; pty.spawn("kvp2p list settings --long".split())' </dev/null | grep -c NAME
python -c 'import pty; pty.spawn("kvp2p import settings settings.json".split())' </dev/null |
    grep -c comparing
touch worker.js
kvp2p dev worker.js --bind KV=settings --print-config | grep -c kvNamespace
python -c 'import asyncio, kvp2p
async def main():
    async with kvp2p.AsyncClient() as kv:
        print(await kv.get("settings", "theme"))
asyncio.run(main())'
kvp2p token 2>/dev/null || echo $?
kvp2p serve --dir n1 2>&1 || echo $?
kvp2p export settings --from-backup n1.backup 2>&1 || echo $?
python -c 'import kvp2p; kvp2p.Replica' 2>&1 | tail -1 || true
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    run_shell(f"{PIP} wheel --no-deps --no-build-isolation {ROOT}", folder, shell_environment())
    (built,) = folder.glob("kvp2p-*-py3-none-any.whl")
    return built


def pip_install(arguments: str, folder: Path) -> None:
    """Install into the environment `env` of a folder, which has no pip. Create it if it is new."""
    commands = (
        f"[ -d env ] || {sys.executable} -m venv --without-pip env\n"
        f"{PIP} --python env/bin/python install {arguments}"
    )
    run_shell(commands, folder, shell_environment(), SECONDS_MAX)


def install_pinned(requirement: str, folder: Path, options: str = "") -> None:
    """Install what the wheel requires, not all of requirements.txt, but in its versions."""
    pinned = "".join((ROOT / f"requirements{kind}.txt").read_text() for kind in ("", "-dev"))
    pins = re.findall(r"^([\w-]+)(?:\[\w+\])?(==\S+)", pinned, re.MULTILINE)
    (folder / "pins.txt").write_text("\n".join(map("".join, pins)))
    pip_install(f"{options} --constraint pins.txt '{requirement}'", folder)


def path_in(folder: Path) -> str:
    """Return a PATH whose `python` and `kvp2p` are those of the folder's environment."""
    return f"{folder}/env/bin:{Path(shutil.which('bash') or '').parent}:/usr/bin"


@pytest.mark.long
def test_wheel_has_all_files_of_the_package_and_no_others(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if ".dist-info/" not in name}
    assert names == {path for path in project_files() if path.startswith("kvp2p/")}
    assert {str(path_of(name).relative_to(ROOT)) for name in FILES} <= names


@pytest.fixture(scope="module")
def server_path(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return a PATH with the extra `server`, and with pytest."""
    folder = tmp_path_factory.mktemp("server")
    install_pinned(f"{wheel}[server]", folder, "--no-compile pytest pytest-xdist")
    return path_in(folder)


@pytest.mark.exhaustive
def test_examples_of_the_testing_guide_pass_outside_the_clone(
    server_path: str, tmp_path: Path
) -> None:
    text = (DOCS / "guides/use/testing.md").read_text()
    till, *tests, program = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    (script,) = re.findall(r"```js\n(.*?)```", text, re.DOTALL)
    files = {"till.py": till, "program.py": program, "shop.test.mjs": script}
    files |= {f"test_{number}.py": test for number, test in enumerate(tests)}
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    commands = "pytest -q -n 2 --strict-markers; python program.py"
    if node := shutil.which("node") or (os.environ.get("CI") == "true" and "node"):
        commands += f"; {node} --test >&2"
    printed = run_shell(commands, tmp_path, {"PATH": server_path}, SECONDS_MAX)
    assert re.search(r"\n3 passed in .*\nprices\n$", printed), printed


@pytest.mark.long
def test_installed_wheel_runs_a_node_without_the_clone(server_path: str, tmp_path: Path) -> None:
    (tmp_path / "import_all.py").write_text(IMPORT_ALL)
    ports = map(str, choose_ports(2))
    environment = {
        "PATH": server_path,
        **dict(zip(("DATA_PORT", "MESH_PORT"), ports, strict=True)),
    }
    printed = run_shell(USE, tmp_path, environment, SECONDS_MAX).splitlines()
    assert printed == [
        "dark",
        "b'dark'",
        "True",
        "1",
        "[",
        '{"key": "theme", "value": "dark"}',
        "]",
    ]
    assert (tmp_path / "kubernetes.yaml").read_text() == (FOLDER / "kubernetes.yaml").read_text()


@pytest.mark.exhaustive
def test_base_takes_less_than_32_megabytes(wheel: Path, tmp_path: Path) -> None:
    install_pinned(str(wheel), tmp_path)
    files = [path for path in (tmp_path / "env/lib").rglob("*") if path.is_file()]
    assert any(path.suffix == ".pyc" for path in files)
    assert sum(-(-path.stat().st_size // 4_096) * 4_096 for path in files) < BASE_BYTES_MAX


@pytest.mark.exhaustive
def test_base_and_replica_work_beside_old_packages(wheel: Path, tmp_path: Path) -> None:
    pip_install(f"--no-compile --require-hashes -r {OLD_APPLICATION}", tmp_path)
    # Without an index, pip fails if kvp2p would replace one of the application's packages.
    pip_install(f"--no-compile --no-index {wheel}", tmp_path)
    with running_cluster(1) as cluster:
        [node] = cluster.members
        environment = {"PATH": path_in(tmp_path), **node.environment}

        def printed_by(commands: str) -> str:
            return run_shell(commands, tmp_path, environment, SECONDS_MAX)

        advice = "needs more packages; in the clone of kvp2p, run: pip install"
        assert printed_by(USE_BASE).splitlines() == [
            *("1", "1", "1", "1", "b'light'", "2"),
            *(f"kvp2p: `kvp2p serve` {advice} '.[server]'", "2"),
            *(f"kvp2p: an export from a backup or an archive {advice} '.[server]'", "2"),
            f"kvp2p.extras.MissingExtra: kvp2p.Replica {advice} '.[replica]'",
        ]
        for heading in ("Configuration", "Sessions and counters"):
            (program,) = code_blocks(TOUR, heading, "python")
            (tmp_path / "example.py").write_text(program.replace("/tmp/", ""))  # noqa: S108
            assert printed_by("python example.py") == program.rpartition("  # ")[2]

        pip_install(f"--no-compile '{wheel}[replica]' lmdb==3.0.0 cryptography==42.0.0", tmp_path)
        read = f'import kvp2p; print(kvp2p.Replica("{node.directory}").get("settings", "theme"))'
        assert printed_by(f"python -c '{read}'") == "b'light'\n"
