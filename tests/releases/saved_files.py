"""Where the saved bytes of each release are, and how their nodes can run in another directory."""

import json
import lzma
import socket
import tarfile
from collections.abc import Iterable
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import Any, Final

from kvp2p.client import Found, KeyInfo
from kvp2p.runtime.config import CONFIG_FILE, edit_settings
from scripts.programs import ROOT
from tests.system.cluster.rig import free_ports

FOLDER: Final = Path(__file__).parent
CHECKSUMS: Final = FOLDER / "checksums.txt"
FILES: Final = "files.tar.xz"
EXPECTED: Final = "expected.json"
TOOLS: Final = "tools.tar.xz"
OUTBOX: Final = "outbox.json"
BYTES_MAX: Final = 700_000  # each release adds this much to the repository
RELEASES: Final = sorted(path.parent.name for path in FOLDER.glob("*/saved"))

MEMBERS: Final = ("member", "encrypted-member")
EDGES: Final = ("edge", "encrypted-edge")
# The stores remember the ports of their peers. At this address, no other test listens on them.
HOST: Final = "127.0.0.201"
# The working directory of a node is its data directory. So these URLs name no folder of a machine.
OBJECT_URLS: Final = {name: f"file:///proc/self/cwd/{name}" for name in ("archive", "bucket")}

# The content of TOOLS. The saved files of all releases have these values, so they never change.
STAGES: Final = ("canary", "rest")
OLD_FILES: Final = {"changed": "old", "deleted": "old", "kept": "same"}
NEW_FILES: Final = {"added": "new", "changed": "new", "kept": "same"}
VARIABLES: Final = {"APP_CITY": "Köln", "APP_EMPTY": ""}
RUN_OPTIONS: Final = ("settings", "--prefix", "env/", "--allow", "APP_*")


def saved_folder(release: str) -> Path:
    return FOLDER / release / "saved"


def checksum_lines(release: str) -> list[str]:
    """Return the lines of a release for `checksums.txt`, in the format of sha256sum(1)."""
    return [
        f"{sha256(path.read_bytes()).hexdigest()}  {path.relative_to(FOLDER)}"
        for path in sorted(saved_folder(release).iterdir())
    ]


def releases_with(file: str) -> list[str]:
    """Return the releases that have a saved file."""
    return [release for release in RELEASES if (saved_folder(release) / file).exists()]


def packed(folder: Path, paths: Iterable[Path], *, private: Path) -> bytes:
    """Return a compressed tar of files in a folder. None may name `private`, or this machine."""
    plain = BytesIO()
    with tarfile.open(None, "w", plain) as tar:
        for path in sorted(paths):
            member = tarfile.TarInfo(str(path.relative_to(folder)))
            member.size = path.stat().st_size
            tar.addfile(member, BytesIO(path.read_bytes()))
    # A short name would occur by chance.
    for name in (str(private), str(ROOT), str(Path.home()), socket.gethostname()):
        is_telling = len(name) > 4 and name != "localhost"
        assert not (is_telling and name.encode() in plain.getvalue()), f"a file has {name}"
    content = lzma.compress(plain.getvalue())
    assert len(content) <= BYTES_MAX, f"{len(content)} bytes; the limit is {BYTES_MAX}"
    return content


def unpack(release: str, folder: Path, file: str = FILES) -> dict[str, Any]:
    """Write the files of a release into a folder. Return what must be read back."""
    with lzma.open(saved_folder(release) / file) as stream, tarfile.open(None, "r", stream) as tar:
        for member in tar:
            content = tar.extractfile(member)
            assert content is not None, "it has only files"
            path = folder / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch(0o600)
            path.write_bytes(content.read())
    expected: dict[str, Any] = json.loads((saved_folder(release) / EXPECTED).read_text())
    return expected


def link_object_stores(node: Path) -> None:
    """Let OBJECT_URLS lead to the folders beside a data directory."""
    for name in OBJECT_URLS:
        (node.parent / name).mkdir(exist_ok=True)
        (node / name).symlink_to(Path("..", name))


def move_in(node: Path, **settings: object) -> dict[str, object]:
    """Prepare a data directory for a start on this machine. Return its new ports."""
    link_object_stores(node)
    ports = free_ports()
    edit_settings(node / CONFIG_FILE, {**ports, "gateways": 1, **settings})
    return ports


def described(found: Found | KeyInfo | None) -> dict[str, Any] | None:
    """Return a key in the form that `expected.json` has."""
    if found is None:
        return None
    return {
        "sha256": sha256(found.value or b"").hexdigest(),
        "version": found.version,
        "metadata": found.metadata,
        "headers": dict(found.headers),
        "expires_at": found.expires_at,
    }
