"""Keeps all processes of a node on the release with which the node has started.

Decides: which code an import loads after an upgrade has replaced the installed files. Children are
forked long after the start, and import modules when they first need them.
Keeps true:
* After `pin`, each module of kvp2p and each file of the console is that of the start. The
  supervisor keeps them in memory, unless they are imported already.
* A library that was replaced is not imported: `LibraryReplaced` is raised. Libraries cannot be
  kept, because they have compiled parts and data files. The standard library is not checked: its
  patch releases are compatible, and a system installs them unattended.
* No clock decides what has changed. An edge may start with a date in 1970.
In and out: the supervisor calls `pin` before its first fork. Its children inherit the finder.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.version import __version__

_PACKAGE: Final = Path(__file__).parents[1]
_WITHOUT_MODULES_OF_A_NODE: Final = ("__pycache__", "cli", "console", "docs", "js")
_INIT: Final = "__init__.py"


class LibraryReplaced(RequestError):
    """A process needs a library that was replaced or removed after its node had started.

    A request that meets this error gets 503. It is no ImportError, which a library would take for
    a missing option, and hide.
    """

    blame = "world"

    def __init__(self, library: str) -> None:
        super().__init__(
            "unavailable",
            f"the library {library} was replaced after this node had started with kvp2p "
            f"{__version__}, and the node does not mix two releases; restart the node",
        )


def pin() -> None:
    """Make all later imports of this process, and of its forks, load the present release."""
    if not any(isinstance(finder, _PinnedRelease) for finder in sys.meta_path):
        console_files()
        browser_client()
        sys.meta_path.insert(0, _PinnedRelease())


@cache
def console_files() -> dict[str, bytes]:
    """Return the files of the console, by their paths in its folder."""
    folder = _PACKAGE / "console"
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in folder.rglob("*")
        if path.suffix in (".html", ".css", ".js", ".svg")
    }


@cache
def browser_client() -> bytes:
    """Return the JavaScript client."""
    return (_PACKAGE / "client/js/kvp2p.js").read_bytes()


class _PinnedRelease:
    """The first finder of `sys.meta_path`, so it sees each import."""

    def __init__(self) -> None:
        self._folders: dict[str, str] = {}
        self._loaders: dict[str, _KeptSource] = {}
        for folder, inner, files in os.walk(_PACKAGE):
            inner[:] = [name for name in inner if name not in _WITHOUT_MODULES_OF_A_NODE]
            package = "kvp2p" + folder.removeprefix(str(_PACKAGE)).replace("/", ".")
            self._folders[package] = folder
            for file in files:
                name = package if file == _INIT else f"{package}.{file.removesuffix('.py')}"
                if file.endswith(".py") and name not in sys.modules:
                    self._loaders[name] = _KeptSource(name, f"{folder}/{file}")
        self._libraries = _installed_libraries()

    def find_spec(
        self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a module of kvp2p, or None for the other finders. Raises LibraryReplaced."""
        library = name.partition(".")[0]
        if library != "kvp2p":
            file, stamp = self._libraries.get(library, ("", None))
            if stamp is not None and _stamp_of(file) != stamp:
                raise LibraryReplaced(library)
            return None
        if loader := self._loaders.get(name):
            return spec_from_file_location(name, loader.path, loader=loader)
        if name not in self._folders:
            raise ModuleNotFoundError(f"a node of kvp2p {__version__} has no {name}", name=name)
        spec = ModuleSpec(name, None)  # a folder without `__init__.py`
        spec.submodule_search_locations = [self._folders[name]]
        return spec


class _KeptSource(SourceFileLoader):
    """Loads a module as it was when this object was created."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._source = self.get_data(path)

    def get_code(self, fullname: str) -> CodeType | None:
        """Use the stored bytecode, which is much faster, if the file stays the same meanwhile."""
        with suppress(OSError, SyntaxError):
            if self.get_data(self.path) == self._source:
                code = super().get_code(fullname)
                if self.get_data(self.path) == self._source:
                    return code
        return self.source_to_code(self._source, self.path)


def _installed_libraries() -> dict[str, tuple[str, tuple[int, int]]]:
    """Return the first file of each library, and its stamp.

    One file is enough: pip removes all files of a library before it writes the new ones.
    """
    libraries = {}
    for folder in reversed(sys.path):  # an earlier folder hides a later one
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                name, _, suffix = entry.name.partition(".")
                if name in sys.stdlib_module_names:
                    continue
                file = entry.path if suffix.endswith(("py", "so")) else f"{entry.path}/{_INIT}"
                if stamp := _stamp_of(file):
                    libraries[name] = (file, stamp)
    return libraries


def _stamp_of(file: str) -> tuple[int, int] | None:
    try:
        status = Path(file).stat()
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
