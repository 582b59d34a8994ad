"""This release, and the versions that it supports. Every layer may import this module.

`docs/reference/formats.md` says what each version covers, and when it rises.
"""

from typing import Final, NamedTuple

__version__ = "0.4.0.dev0"


class VersionRange(NamedTuple):
    """The oldest and the newest version of a protocol or a format that a node supports."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        return f"{self.oldest}" if self.oldest == self.newest else f"{self.oldest} to {self.newest}"

    def includes(self, version: int) -> bool:
        """Return whether a version is in this range."""
        return self.oldest <= version <= self.newest


# The cluster version covers the rows, the messages between members, and the format of a store.
# A release runs on its own version, and on that of the release before. It opens stores of all.
CLUSTER_VERSIONS: Final = VersionRange(3, 4)
# The edge protocol covers the links of edges, and the documents that members and edges sign.
EDGE_PROTOCOLS: Final = VersionRange(3, 3)
