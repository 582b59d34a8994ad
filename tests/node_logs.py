"""A plugin that keeps the logs of a failed test's nodes, before its fixtures delete them.

Each test process gets its own TMPDIR. So the logs in it are those of this process's nodes,
whichever rig has started them. The report of the test names each copy, and shows its end.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest

KEPT: Final = "build/failed-tests"  # below the root of the checkout
# The path of a unix socket has at most 107 bytes (unix(7)). So TMPDIR must leave room for the
# folders of a cluster, and for the names of a node's sockets.
_PARENT_BYTES_MAX: Final = 30
_IS_LOG: Final = re.compile(r"log|.+\.log|history\.jsonl").fullmatch
_LOGS_SHOWN: Final = 8
_LINES_SHOWN: Final = 20
_CLOCK_STEP_S: Final = 0.1  # the times of files come from a coarse clock
_FOLDERS: Final = pytest.StashKey[list[Path]]()
_BEGAN: Final = pytest.StashKey[float]()


@pytest.fixture(scope="session", autouse=True)
def own_temporary_folder(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    """Let this process and its children use a new TMPDIR with a short path."""
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) > _PARENT_BYTES_MAX:
        parent = "/tmp"  # noqa: S108  mkdtemp makes the name unguessable
    folder = Path(tempfile.mkdtemp(prefix="kv-", dir=parent)).resolve()
    folder.chmod(0o1777)  # as /tmp, because some tests run programs as another user
    pytestconfig.stash[_FOLDERS] = [folder, tmp_path_factory.getbasetemp()]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", str(folder))
        patch.setattr(tempfile, "tempdir", str(folder))
        yield
    shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def folder_for_nodes() -> Iterator[Path]:
    """Yield a new folder whose path is short enough for the unix sockets of a node.

    After an exception it stays until the session ends, because its logs are not copied yet.
    """
    folder = Path(tempfile.mkdtemp(prefix="kvp2p-")).resolve()
    yield folder
    shutil.rmtree(folder)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    began = item.stash.setdefault(_BEGAN, call.start - _CLOCK_STEP_S)
    report = yield
    if report.failed:
        root = item.config.rootpath
        name = re.sub(r"[^\w.]+", "-", item.nodeid)[:230]
        place = root / KEPT / f"{name}-{report.when}"
        shutil.rmtree(place, ignore_errors=True)
        folders = item.config.stash.get(_FOLDERS, [])
        copies = [copy for folder in folders for copy in _copy_logs(folder, began, place)]
        for copy in copies[:_LOGS_SHOWN]:
            lines = copy.read_text(errors="replace").splitlines()[-_LINES_SHOWN:]
            report.sections.append((f"the end of {copy.relative_to(root)}", "\n".join(lines)))
    return report


def _copy_logs(folder: Path, since: float, place: Path) -> Iterator[Path]:
    """Copy the logs of each cluster in which any log has changed. A silent node counts too."""
    changed_at = {}
    for parent, _, names in os.walk(folder):
        for log in (Path(parent, name) for name in names if _IS_LOG(name)):
            with suppress(OSError):
                if log.is_file():  # reading a pipe would block
                    changed_at[log.relative_to(folder)] = log.stat().st_mtime
    clusters = {log.parts[0] for log, changed in changed_at.items() if changed >= since}
    for log in sorted(log for log in changed_at if log.parts[0] in clusters):
        with suppress(OSError):
            (place / log).parent.mkdir(parents=True, exist_ok=True)
            yield Path(shutil.copyfile(folder / log, place / log))
