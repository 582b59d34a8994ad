"""Upload transfers: over a slow line, the chunks of an upload cross it before their write begins.

The deadline of a write does not grow with the time that its chunks need on a thin line. So a
follower asks its next hop to stage them first, and only then acknowledges them to its client.

Decides: when a stored chunk of a local client is acknowledged.
Keeps true
* An upload waits for as long as its link lasts. It has no timeout that a slow line could miss.
* A link that is known to be fast needs no additional round trip: chunks that it carries within
  _UNSENT_MS_MAX are acknowledged at once, and the leader pulls them for the write.
* No chunk is refused here. If the transfer fails, the write gets the refusal with the true reason.
In and out: stored chunks, ChunkPull and ChunksStaged in; replies, StageChunks and ReleaseChunks
out. `staging.py` answers at the next hop.
"""

from dataclasses import dataclass, field
from itertools import count
from typing import Final

from kvp2p.core.data.messages import ChunkPull, ChunksStaged, ReleaseChunks, StageChunks
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.data.row import ChunkId
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import LEADERLESS_MS_MAX
from kvp2p.core.member.events import Reply
from kvp2p.core.member.shared_state import MS, Peer, SharedState, Timer

_UNSENT_MS_MAX: Final = 2_000  # a third of the shortest deadline of a large write
_FIRST_REQUEST: Final = 1 << 62  # the numbers below it belong to the writes of a leader
_STORED: Final = Outcome(Ending.ACKED)


@dataclass(slots=True)
class _UploadTransfer:
    """The chunks of one upload, and how far they are on their way over `link`."""

    sizes: dict[ChunkId, int] = field(default_factory=dict)
    replies: list[int] = field(default_factory=list)  # the requests of the client that wait
    link: Peer | None = None
    unsent: dict[ChunkId, None] = field(default_factory=dict)
    # each StageChunks on this link, and whether it is answered
    requests: dict[int, bool] = field(default_factory=dict)
    asked_ns: int = 0  # since when answers are awaited
    pulled_bytes: int = 0  # what the peer has pulled since then


class UploadTransfers:
    """The transfers of all uploads of this node."""

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self._transfers: dict[int, _UploadTransfer] = {}
        self._waiting: dict[int, _UploadTransfer] = {}  # those with `replies`
        self._requests = count(_FIRST_REQUEST)

    def on_stored(self, upload: int, request: int, chunk: ChunkId, size: int) -> None:
        """Acknowledge a chunk that is durable here: now, or when the next hop has it."""
        transfer = self._transfers.setdefault(upload, _UploadTransfer())
        if chunk not in transfer.sizes:
            transfer.sizes[chunk] = size
            transfer.unsent[chunk] = None
        transfer.replies.append(request)
        was_waiting = upload in self._waiting
        self._waiting[upload] = transfer
        hop = self._next_hop()
        if not was_waiting and (hop is None or self._is_fast_enough(self.shared.peers[hop])):
            self._acknowledge(upload)

    def _next_hop(self) -> NodeId | None:
        shared = self.shared
        return None if shared.upstream_digest() is None else shared.upstream

    def _is_fast_enough(self, link: Peer) -> bool:
        """Return whether the writes of all uploads could still get their chunks in time."""
        unsent_bytes = sum(
            transfer.sizes[chunk]
            for transfer in self._transfers.values()
            for chunk in (transfer.unsent if transfer.link is link else transfer.sizes)
        )
        return unsent_bytes <= link.upload_bytes_per_ms * _UNSENT_MS_MAX

    def advance(self) -> None:
        """Send what the waiting uploads have not sent to the present next hop."""
        if not self._waiting:
            return
        shared, hop = self.shared, self._next_hop()
        for upload, transfer in list(self._waiting.items()):
            if shared.leads or shared.is_stopping:
                self._acknowledge(upload)
            elif hop is not None:
                shared.drop_timer(Timer.UPLOAD, upload)
                self._send(upload, transfer, hop)
            elif not shared.has_timer(Timer.UPLOAD, upload):
                shared.set_timer(Timer.UPLOAD, LEADERLESS_MS_MAX, upload)

    def _send(self, upload: int, transfer: _UploadTransfer, hop: NodeId) -> None:
        shared = self.shared
        if transfer.link is not shared.peers[hop]:
            self._release(transfer)
            transfer.link = shared.peers[hop]
            transfer.unsent = dict.fromkeys(transfer.sizes)
        is_answered = all(transfer.requests.values())
        if transfer.unsent:
            if is_answered:
                transfer.asked_ns, transfer.pulled_bytes = shared.now.mono_ns, 0
            request = next(self._requests)
            transfer.requests[request] = False
            shared.send(hop, StageChunks(request, tuple(transfer.unsent), is_upload=True))
            transfer.unsent = {}
        elif is_answered:
            self._acknowledge(upload)

    def on_pull(self, peer: NodeId, pull: ChunkPull) -> None:
        """Count the bytes that cross the link. The peer may have some chunks already."""
        for transfer in self._waiting.values():
            if transfer.link is self.shared.peers[peer] and pull.chunk in transfer.sizes:
                transfer.pulled_bytes += transfer.sizes[pull.chunk] - pull.offset

    def on_chunks_staged(self, peer: NodeId, answer: ChunksStaged) -> None:
        """Record an answer. The last one shows the rate of the link."""
        link = self.shared.peers[peer]
        for transfer in self._waiting.values():
            if transfer.link is link and answer.request in transfer.requests:
                transfer.requests[answer.request] = True
                if answer.is_stored and transfer.pulled_bytes and all(transfer.requests.values()):
                    took_ms = 1 + (self.shared.now.mono_ns - transfer.asked_ns) / MS
                    link.upload_bytes_per_ms = transfer.pulled_bytes / took_ms

    def on_timeout(self, upload: int) -> None:
        """Stop waiting for a next hop. The write is then refused with the reason."""
        self._acknowledge(upload)

    def _acknowledge(self, upload: int) -> None:
        self.shared.drop_timer(Timer.UPLOAD, upload)
        transfer = self._waiting.pop(upload)
        for request in transfer.replies:
            self.shared.emit(Reply(request, _STORED))
        transfer.replies.clear()
        transfer.requests = dict.fromkeys(transfer.requests, True)  # no answer is awaited any more

    def end(self, upload: int) -> None:
        """Forget an upload, and let the next hop release its chunks."""
        if upload in self._waiting:
            self._acknowledge(upload)
        if (transfer := self._transfers.pop(upload, None)) is not None:
            self._release(transfer)

    def _release(self, transfer: _UploadTransfer) -> None:
        requests, transfer.requests = transfer.requests, {}
        for node, link in self.shared.peers.items():
            for request in requests if link is transfer.link else ():
                self.shared.send(node, ReleaseChunks(request))
