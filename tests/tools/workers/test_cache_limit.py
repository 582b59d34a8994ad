"""The folder of `caches.default` has a limit."""

import os
from pathlib import Path

from kvp2p.tools.workers.host import trim_folder


def test_oldest_entries_are_removed_until_the_rest_fits(tmp_path: Path) -> None:
    (tmp_path / "default").mkdir()
    for name, second in (("b", 1), ("default/a", 2), ("default/d", 3), ("c", 4)):
        (tmp_path / name).write_bytes(os.urandom(65_536))
        os.utime(tmp_path / name, (second, second))
    trim_folder(tmp_path, 150_000)
    assert sorted(path.name for path in tmp_path.rglob("?")) == ["c", "d"]
