"""A bucket in memory, for the simulator and for tests.

Keeps true: it has the interface of a real bucket, and stores the same encrypted bytes. It notes
each name that is written twice [A1]. The hosts add delays and faults.
"""

from collections import Counter
from collections.abc import Sequence

from kvp2p.core.archive.objects import FolderListing


class MemoryBucket:
    """The objects of a bucket by name. `requests` counts the calls of each kind."""

    url = "memory://bucket"

    def __init__(self, objects: dict[str, bytes] | None = None) -> None:
        self.objects = objects or {}
        self.requests = Counter[str]()
        self.overwritten: list[str] = []
        self._names: set[str] = set()

    def put(self, name: str, content: bytes) -> None:
        self.requests["put"] += 1
        if name in self._names:
            self.overwritten.append(name)
        self._names.add(name)
        self.objects[name] = content

    def get(self, name: str, size: int) -> bytes | None:
        self.requests["get"] += 1
        return self.objects.get(name)

    def list(self, folder: str) -> FolderListing:
        self.requests["list"] += 1
        folders = set()
        sizes = {}
        for name, content in self.objects.items():
            if name.startswith(folder):
                first, slash, _ = name.removeprefix(folder).partition("/")
                if slash:
                    folders.add(f"{folder}{first}/")
                else:
                    sizes[name] = len(content)
        return FolderListing(sorted(folders), sizes)

    def delete(self, names: Sequence[str]) -> None:
        self.requests["delete"] += 1
        for name in names:
            self.objects.pop(name, None)
