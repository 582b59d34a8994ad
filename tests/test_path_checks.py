"""A path that cannot be examined does not count as absent."""

from collections.abc import Callable
from pathlib import Path

import pytest

from kvp2p.path_checks import exists, is_dir, is_file


def test_files_folders_and_absent_paths_are_told_apart(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")
    paths = {name: tmp_path / name for name in (".", "link", "none", "file/a", "loop", "\0")}
    for check, expected in ((exists, [".", "link"]), (is_file, ["link"]), (is_dir, ["."])):
        assert [name for name, path in paths.items() if check(path)] == expected


@pytest.mark.parametrize("check", [exists, is_file, is_dir])
def test_other_errors_are_raised(check: Callable[[Path], bool], tmp_path: Path) -> None:
    with pytest.raises(OSError, match="too long"):
        check(tmp_path / ("a" * 300))
