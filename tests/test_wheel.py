"""A wheel gives the command and all that it needs, in a new environment outside the clone."""

import re
import shutil
import sys
import zipfile
from pathlib import Path

import pytest

from kvp2p.cli.deploy import FILES, FOLDER, path_of
from scripts.programs.cluster.ports import choose_ports
from tests.documents.test_documents import ROOT, run_shell, shell_environment
from tests.test_house_rules import project_files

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
python -c 'import httpx, os
headers = {"Authorization": "Bearer " + os.environ["KVP2P_TOKEN"]}
url = os.environ["KVP2P_URL"]
print("kvp2p_node_ready 1" in httpx.get(url + "/metrics", headers=headers).text)'
touch worker.js
kvp2p dev worker.js --bind KV=settings --print-config | grep -c kvNamespace
kvp2p scrub n1 --mib-per-second 0
kvp2p backup n1 n1.backup
kvp2p export settings --from-backup n1.backup
kvp2p deploy kubernetes.yaml > kubernetes.yaml
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    run_shell(f"{PIP} wheel --no-deps --no-build-isolation {ROOT}", folder, shell_environment())
    (built,) = folder.glob("kvp2p-*-py3-none-any.whl")
    return built


@pytest.mark.long
def test_wheel_has_all_files_of_the_package_and_no_others(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if ".dist-info/" not in name}
    assert names == {path for path in project_files() if path.startswith("kvp2p/")}
    assert {str(path_of(name).relative_to(ROOT)) for name in FILES} <= names


@pytest.mark.long
def test_installed_wheel_runs_a_node_without_the_clone(wheel: Path, tmp_path: Path) -> None:
    # Install what the wheel requires, not what requirements.txt lists, but in the pinned versions.
    pins = re.findall(
        r"^([\w-]+)(?:\[\w+\])?(==\S+)", (ROOT / "requirements.txt").read_text(), re.MULTILINE
    )
    (tmp_path / "pins.txt").write_text("\n".join(map("".join, pins)))
    run_shell(
        f"{sys.executable} -m venv --without-pip env\n"
        f"{PIP} --python env/bin/python install --no-compile --constraint pins.txt {wheel}",
        tmp_path,
        shell_environment(),
        SECONDS_MAX,
    )
    (tmp_path / "import_all.py").write_text(IMPORT_ALL)
    ports = map(str, choose_ports(2))
    environment = {
        "PATH": f"{tmp_path}/env/bin:{Path(shutil.which('bash') or '').parent}:/usr/bin",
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
