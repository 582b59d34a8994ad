"""Large values: all parts of the machine that handle chunks.

    uploads             chunks that local clients send
    large_writes        writes whose values are in chunks, at the leader
    staging             the chunks of one write, at the leader and at each voter
    chunk_pulls         chunks from peers
    chunk_disk_queue    chunks on their way to the disk
    chunk_references    which chunks the tail, uploads and writes in progress need

What happens to chunks when rows change is decided in the store's transaction (`chunk_rows.py`).
"""

from __future__ import annotations

from kvp2p.core.machine.large_values.chunk_disk_queue import ChunkDiskQueue
from kvp2p.core.machine.large_values.chunk_pulls import ChunkPulls
from kvp2p.core.machine.large_values.chunk_references import ChunkReferences
from kvp2p.core.machine.large_values.large_writes import LargeWrites
from kvp2p.core.machine.large_values.staging import Stagings
from kvp2p.core.machine.large_values.uploads import Uploads
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.ids import NodeId


class LargeValues:
    """The parts that handle chunks."""

    def __init__(self, shared: SharedState, part_bytes: int) -> None:
        self.references = ChunkReferences(shared)
        self._disk_queue = ChunkDiskQueue(shared)
        self.uploads = Uploads(shared, self.references, self._disk_queue)
        self.pulls = ChunkPulls(shared, self._disk_queue, part_bytes)
        self.stagings = Stagings(shared, self.references, self.pulls)
        self.writes = LargeWrites(shared, self.stagings)

    def on_peer_down(self, peer: NodeId) -> None:
        """End the stagings of a closed link, and ask other peers for the missing chunks."""
        self.pulls.on_peer_down(peer)
        self.stagings.on_peer_down(peer)

    def check(self) -> None:
        """Assert what must hold between two events."""
        for part in (self.references, self._disk_queue, self.pulls, self.writes):
            part.check()
