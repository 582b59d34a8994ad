"""The optional parts of an installation, and the error for one that is missing.

Decides: which modules show that an extra of `pyproject.toml` is installed. Only the client and the
commands that talk to a cluster work without an extra.
"""

import sys
from importlib.util import find_spec
from typing import Final, Literal

Extra = Literal["replica", "server"]

_REPLICA: Final = ("cryptography", "lmdb")
MODULES: Final[dict[Extra, tuple[str, ...]]] = {
    "replica": _REPLICA,
    "server": (
        *_REPLICA,
        *("cbor2", "httptools", "hypercorn", "jwt", "mmh3", "obstore", "prometheus_client"),
        *("python_multipart", "semver", "starlette", "structlog", "tomlkit", "trio"),
        *("trio_websocket", "wsproto"),
    ),
}


class MissingExtra(ImportError):
    """A part of kvp2p is not installed, or cannot run on this system."""


def require_extra(extra: Extra, user: str) -> None:
    """Raise MissingExtra unless an extra is installed. `user` names the command or the class that
    needs it. This imports nothing.
    """
    if not sys.platform.startswith("linux"):
        raise MissingExtra(f"{user} works with the files of a node, so it needs Linux")
    if not all(map(find_spec, MODULES[extra])):
        command = f"pip install '.[{extra}]'"
        raise MissingExtra(f"{user} needs more packages; in the clone of kvp2p, run: {command}")
    if extra == "server" and not find_spec("_zstd"):  # archives and buckets need it
        raise MissingExtra(
            f"{user} needs the module compression.zstd, which {sys.executable} lacks. Use another "
            "Python, or build this one with the headers of libzstd"
        )
