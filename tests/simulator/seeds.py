"""One integer seed becomes a tree of independent random generators.

Decides: which generator each part of the simulation uses. Each generator has a path of names. Its
seed is a hash of the run's seed and this path.
Keeps true: the numbers that one part draws do not depend on how many another part draws. So a new
fault does not change the delays of the network, and a new node does not change the other nodes. The
numbers are the same on every machine and for every PYTHONHASHSEED.
Source: the simulators of FoundationDB and TigerBeetle split their generators in a fixed order; here
they have names instead.
"""

from hashlib import blake2b
from random import Random


class Seeds:
    """A branch of the tree of random generators."""

    __slots__ = ("_path",)

    def __init__(self, seed: int) -> None:
        self._path = str(seed)

    def child(self, name: str) -> Seeds:
        """Return the branch with this name."""
        child = Seeds(0)
        child._path = f"{self._path}/{name}"
        return child

    def random(self, name: str) -> Random:
        """Return a new generator. Generators with the same name draw the same numbers."""
        digest = blake2b(f"{self._path}/{name}".encode(), digest_size=16).digest()
        return Random(int.from_bytes(digest, "big"))
