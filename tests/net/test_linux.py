"""Files in memory, on a build of CPython that has no function for them."""

import errno
import os
from pathlib import Path

import pytest

from kvp2p.linux import create_memory_file


@pytest.fixture(autouse=True)
def _old_build(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)


def test_memory_file_is_on_no_disk_and_is_not_inherited() -> None:
    with os.fdopen(create_memory_file("key"), "wb", buffering=0) as file:
        file.write(b"secret")
        path = Path(f"/proc/self/fd/{file.fileno()}")
        assert path.read_bytes() == b"secret"
        assert str(path.readlink()).startswith("/memfd:key")
        assert not os.get_inheritable(file.fileno())


def test_error_of_the_kernel_is_raised() -> None:
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        create_memory_file("too long" * 100)
