"""Where the saved bytes of each release are, and how their nodes can run in another directory."""

import json
import lzma
import tarfile
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from kvp2p.client import Found, KeyInfo
from kvp2p.runtime.config import CONFIG_FILE, edit_settings
from tests.system.cluster.rig import free_ports

FOLDER: Final = Path(__file__).parent
CHECKSUMS: Final = FOLDER / "checksums.txt"
FILES: Final = "files.tar.xz"
EXPECTED: Final = "expected.json"
RELEASES: Final = sorted(path.parent.name for path in FOLDER.glob("*/saved"))

MEMBERS: Final = ("member", "encrypted-member")
EDGES: Final = ("edge", "encrypted-edge")
# The stores remember the ports of their peers. At this address, no other test listens on them.
HOST: Final = "127.0.0.201"
# The working directory of a node is its data directory. So these URLs name no folder of a machine.
OBJECT_URLS: Final = {name: f"file:///proc/self/cwd/{name}" for name in ("archive", "bucket")}


def saved_folder(release: str) -> Path:
    return FOLDER / release / "saved"


def checksum_lines(release: str) -> list[str]:
    """Return the lines of a release for `checksums.txt`, in the format of sha256sum(1)."""
    return [
        f"{sha256(path.read_bytes()).hexdigest()}  {path.relative_to(FOLDER)}"
        for path in sorted(saved_folder(release).iterdir())
    ]


def unpack(release: str, folder: Path) -> dict[str, Any]:
    """Write the files of a release into a folder. Return what must be read back."""
    with lzma.open(saved_folder(release) / FILES) as stream, tarfile.open(None, "r", stream) as tar:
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
