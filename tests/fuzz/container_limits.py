"""Limits for the lengths of the containers in a member machine. The containers must stay within
them whatever peers send [I9].

`find_overlong` visits every container of the machine, and also reports those without an entry in
`LIMITS`. It does not visit containers inside immutable values, such as messages, because the codec
limits their lengths.
"""

from collections import deque
from collections.abc import Iterator
from enum import Enum
from typing import Any, Final

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Lane
from kvp2p.core.data.operations import TOKENS_PER_WRITE_MAX, Operation, Outcome
from kvp2p.core.data.provenance import PROVENANCE_IDS_MAX
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.edges.echoes import EDGE_ECHO_BYTES_MAX
from kvp2p.core.edges.edge.broadcast_tree import EDGE_UNSTORED_BYTES_MAX
from kvp2p.core.edges.edge.kept_deltas import EDGE_KEPT_BYTES_MAX, EDGE_WAITING_DELTAS_MAX
from kvp2p.core.edges.edge.links import EDGE_REVOCATIONS_MAX
from kvp2p.core.edges.edge.transfers.kept_parts import EDGE_PARTS_BYTES_MAX
from kvp2p.core.edges.publisher.machine import PUBLISHER_LINKS_MAX, PUBLISHER_LINKS_PER_EDGE_MAX
from kvp2p.core.edges.publisher.open_streams import PUBLISHER_KEPT_BYTES_MAX
from kvp2p.core.edges.publisher.report_calls import CALLS_MAX
from kvp2p.core.edges.publisher.reports import LATE_EDGES_MAX
from kvp2p.core.edges.shown import HELD_BACK_MAX
from kvp2p.core.limits import (
    ADMISSIONS_MAX,
    CACHE_FETCHES_MAX,
    CHUNK_PART_BYTES,
    CHUNKS_PER_VALUE_MAX,
    CHUNKS_PER_WRITE_MAX,
    DAMAGED_CHUNKS_MAX,
    EDGE_LINKS_MAX,
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_NEIGHBOURS_MAX,
    EDGE_PATTERNS_MAX,
    EDGE_SLICES_MAX,
    EDGE_UPLOAD_CHUNKS_MAX,
    EDGE_WRITES_MAX,
    EDGES_MAX,
    EPOCH_FORKS_MAX,
    FORWARDS_IN_FLIGHT_MAX,
    GROUP_OPS_MAX,
    LARGE_WRITES_MAX,
    MEMBERS_MAX,
    MISSING_CHUNKS_MAX,
    OPS_PER_WRITE_MAX,
    OUTBOX_BATCH_WRITES_MAX,
    OUTBOX_UNSTORED_RECEIPTS_MAX,
    PEERS_MAX,
    PENDING_VERSIONS_MAX,
    PUBLISHER_UNPROVEN_MAX,
    QUESTIONS_MAX,
    REMOVED_MEMBERS_MAX,
    ROSTER_ROWS_MAX,
    RUNS_MAX,
    SIGNED_IN_TOKENS_MAX,
    SIGNING_KEYS_MAX,
    SITES_MAX,
    TAIL_ENTRIES_MAX,
    TOKEN_ANCESTORS_MAX,
    TOKENS_MAX,
    TRANSIT_HOPS_MAX,
    UPLOADS_MAX,
    VALUE_BYTES_MAX,
    VOTERS_MAX,
    WRITE_QUEUE_MAX,
)
from kvp2p.core.member.gossip.state_hashes import STATE_HASHES_MAX
from kvp2p.core.member.large_values.chunk_pulls import CHUNK_PULLS_MAX, WRITE_CHUNK_PULLS_MAX
from kvp2p.core.member.raft.check_quorum import OVERDUE_HEARTBEATS
from kvp2p.core.member.raft.follower import FOLLOWER_TAIL_FACTOR
from kvp2p.core.member.shared_state import Timer
from kvp2p.core.member.writes.held_replies import HELD_REPLIES_MAX
from kvp2p.core.state.chunk_rows import MISSING_CHUNK_ROWS_MAX
from kvp2p.server.node.member_driver import INBOX_EVENTS_MAX

_CHUNKS_KEPT_MAX: Final = (
    LARGE_WRITES_MAX * CHUNKS_PER_WRITE_MAX + UPLOADS_MAX * CHUNKS_PER_VALUE_MAX
)
_QUESTIONS_MAX: Final = CHUNK_PULLS_MAX + WRITE_CHUNK_PULLS_MAX * PEERS_MAX
# A machine may set a timer for each member, pull of a chunk and question, and some other timers.
_UPLOAD_TIMERS_MAX: Final = UPLOADS_MAX + 2 * LARGE_WRITES_MAX  # own ones, and lost ones of peers
_TIMERS_MAX: Final = 2 * ROSTER_ROWS_MAX + _QUESTIONS_MAX + QUESTIONS_MAX + _UPLOAD_TIMERS_MAX
_TAIL_MAX: Final = FOLLOWER_TAIL_FACTOR * TAIL_ENTRIES_MAX
# For other nodes, for their lost uploads, for own and transit writes, and for the tail.
_STAGINGS_MAX: Final = 6 * LARGE_WRITES_MAX + 1
# A heap of deadlines may be longer than the list of open requests, because a request that has ended
# stays in the heap until its deadline.
_FOR_EACH_REQUEST: Final = 2 * (HELD_REPLIES_MAX + FORWARDS_IN_FLIGHT_MAX)
# The limit of the leader's queue does not include the group that is being stored. So this many
# writes can wait for acks.
_AWAITING_ACKS_MAX: Final = WRITE_QUEUE_MAX + GROUP_OPS_MAX

# The greatest allowed length of each container, by its name. `Class.attribute` is a container, and
# `Class.attribute[]` is each container inside it.
LIMITS: Final[dict[str, int]] = {
    "SharedState._armed": _TIMERS_MAX,
    "SharedState._tickets": INBOX_EVENTS_MAX,
    "SharedState._timers": _TIMERS_MAX,
    "SharedState.effects": 0,
    "SharedState.peers": PEERS_MAX,
    "SharedState.no_vote": ADMISSIONS_MAX,
    "SharedState.removals": REMOVED_MEMBERS_MAX,
    "SharedState.pending.wanted": MISSING_CHUNKS_MAX + MISSING_CHUNK_ROWS_MAX,
    "VoterChanges._heard_ns": 2 * VOTERS_MAX,
    "SharedState.pending.since": PENDING_VERSIONS_MAX,
    "SharedState.other_voters": 2 * VOTERS_MAX,
    "SharedState.store.epoch.forks": EPOCH_FORKS_MAX,
    "SharedState.store.tail.entries": _TAIL_MAX,
    "Log.tail.entries": _TAIL_MAX,
    "Log._appending": _TAIL_MAX,
    "Log._appending[]": TAIL_ENTRIES_MAX,
    "Log._chunks": _TAIL_MAX,
    "Log._voters": _TAIL_MAX,
    "Follower._early": _TAIL_MAX,
    "Election._votes": PEERS_MAX + 1,
    "Commit.progress": ROSTER_ROWS_MAX,
    "CheckQuorum.recent_lasts": OVERDUE_HEARTBEATS,
    "Replication._sent_early": TAIL_ENTRIES_MAX,
    "Replication._unpushed": _TAIL_MAX,
    "WriteQueue._queue": WRITE_QUEUE_MAX,
    "WriteQueue._waiting": _AWAITING_ACKS_MAX,
    "WriteQueue._waiting_for_all": _AWAITING_ACKS_MAX,
    "HeldReplies._ahead": 2 * HELD_REPLIES_MAX,
    "HeldReplies._waiting[].operations": OPS_PER_WRITE_MAX,
    "WriteQueue._group.writes": WRITE_QUEUE_MAX,
    "WriteQueue._group.tokens": WRITE_QUEUE_MAX,
    "WriteQueue._group.tokens[]": TOKENS_PER_WRITE_MAX,
    "WriteQueue._group.tail.entries": _TAIL_MAX,
    "MemberMachine._timers": len(Timer),
    "Stagings._open": _STAGINGS_MAX,
    "Stagings._requested": 2 * LARGE_WRITES_MAX,
    "Stagings._lost_uploads": 2 * LARGE_WRITES_MAX,
    "UploadTransfers._transfers": UPLOADS_MAX,
    "UploadTransfers._waiting": UPLOADS_MAX,
    "_UploadTransfer.sizes": CHUNKS_PER_VALUE_MAX,
    "_UploadTransfer.unsent": CHUNKS_PER_VALUE_MAX,
    "_UploadTransfer.requests": CHUNKS_PER_VALUE_MAX,
    "_UploadTransfer.replies": CHUNKS_PER_VALUE_MAX,
    "ChunkPulls._unfinished": CHUNK_PULLS_MAX + WRITE_CHUNK_PULLS_MAX,
    "Peer.incomplete": len(Lane),
    "Peer.fragment_ns": len(Lane),
    "Staging.chunks": CHUNKS_PER_WRITE_MAX,
    "Staging.missing": CHUNKS_PER_WRITE_MAX,
    "_LargeWrite.asked": 2 * VOTERS_MAX,
    "_LargeWrite.holders": 2 * VOTERS_MAX,
    "_Fetch.asked": ROSTER_ROWS_MAX,
    "_Fetch.progress": 3,
    "_Transfer.after": 2,
    "Repair._after": 2,
    "StateHashes.offsets": PEERS_MAX,
    "StateHashes._ahead": PEERS_MAX,
    "StateHashes._own": STATE_HASHES_MAX,
    "ChunkPulls.damaged": DAMAGED_CHUNKS_MAX,
    "Voters.sets": 2,
    "Voters.sets[]": VOTERS_MAX,
    "ChunkDiskQueue._waiting": UPLOADS_MAX * CHUNKS_PER_VALUE_MAX,
    "ChunkPulls._requests": PEERS_MAX,
    "ChunkPulls._requests[]": CHUNK_PULLS_MAX + WRITE_CHUNK_PULLS_MAX,
    "ChunkPulls._avoided": _QUESTIONS_MAX * PEERS_MAX,
    "ChunkPulls._pulls": _QUESTIONS_MAX,
    "ChunkPulls._waits": PEERS_MAX,
    "ChunkPulls._waits[]": LARGE_WRITES_MAX * CHUNKS_PER_WRITE_MAX,
    "ChunkPulls._waits[][]": LARGE_WRITES_MAX,
    "ClusterSettings.voters": VOTERS_MAX,
    "CopiedNodes._reports": ROSTER_ROWS_MAX,
    "Deadlines._heap": _FOR_EACH_REQUEST,
    "Forwarder._sent": FORWARDS_IN_FLIGHT_MAX,
    "Forwarder._waiting": FORWARDS_IN_FLIGHT_MAX,
    "Transit._open": FORWARDS_IN_FLIGHT_MAX,
    "Transit._staged": LARGE_WRITES_MAX,
    "Transit._unanswerable": FORWARDS_IN_FLIGHT_MAX,
    "LeaderRoute._outdated": PEERS_MAX,
    "SharedState.route": TRANSIT_HOPS_MAX,
    "DigestSender._dependent": PEERS_MAX,
    "HeldReplies._hidden": HELD_REPLIES_MAX,
    "HeldReplies._waiting": HELD_REPLIES_MAX,
    "LargeWrites._waiting": LARGE_WRITES_MAX,
    "LargeWrites._queued": LARGE_WRITES_MAX,
    "LeaderClock._readings": 16,
    "StampAges._samples": 33,
    "Membership._rows": ROSTER_ROWS_MAX,
    "Membership.seeds": MEMBERS_MAX,
    "Questions._searches": QUESTIONS_MAX,
    "_Search.awaited": PEERS_MAX,
    "Readiness._counted_peers": ROSTER_ROWS_MAX,
    "Readiness._skews_ms": 8,
    "MemberMachine._sweeping": MEMBERS_MAX,
    "ChunkReferences._counts": _CHUNKS_KEPT_MAX,
    "ChunkReferences._unused": _CHUNKS_KEPT_MAX,
    "Uploads._uploads": UPLOADS_MAX,
    "Uploads._uploads[]": CHUNKS_PER_VALUE_MAX,
    "_ChunkPull.parts": 1_024,
    "_ChunkPull.senders": PEERS_MAX,
}
_EDGE_REQUESTS_MAX: Final = PUBLISHER_LINKS_MAX * EDGE_WRITES_MAX
_NAMESPACES_MAX: Final = 1_000_000  # the store limits them, not the peers
# The same for an edge machine and a publisher machine.
_SLICES_PER_VALUE_MAX: Final = VALUE_BYTES_MAX // CHUNK_PART_BYTES
EDGE_LIMITS: Final[dict[str, int]] = {
    "Caching.converting": 2 * _NAMESPACES_MAX,
    "Caching.namespaces": 2 * _NAMESPACES_MAX,
    "Caching.patterns": EDGE_PATTERNS_MAX,
    "CallerRequests._passed": EDGE_WRITES_MAX,
    "CallerRequests._waiting": EDGE_WRITES_MAX,
    "Directory._changed_edges": 0,
    "Directory._departed": 0,
    "Directory._edges_of": EDGES_MAX,
    "Directory._edges_of[]": EDGES_MAX,
    "Directory._listeners": EDGES_MAX,
    "Directory._listeners[]": EDGES_MAX,
    "Directory.sites": SITES_MAX,
    "Directory.edges": EDGES_MAX,
    "Directory.namespaces": _NAMESPACES_MAX,
    "EdgeContacts.contacts": EDGES_MAX,
    "EdgeLink.clocks_ns": 2,
    "EdgeLink.route": 2,
    "EdgeMachine._cached": EDGE_PATTERNS_MAX,
    "EdgeMachine._signer": 3,
    "EdgeProgress.purges": 4,  # one more for each correction of the clocks during a snapshot
    "EdgeProgress.loading": _NAMESPACES_MAX,
    "StampAges._samples": 33,
    "EdgeWrites._write_only": PUBLISHER_LINKS_MAX * EDGE_WRITES_MAX,
    "Outbox._storing": EDGE_WRITES_MAX + 1,
    "Outbox._storing[]": EDGE_WRITES_MAX,
    "Outbox._new_writes": EDGE_WRITES_MAX,
    "UnstoredReceipts.receipts": OUTBOX_UNSTORED_RECEIPTS_MAX,
    "ProtocolMismatches._errors": LATE_EDGES_MAX,
    "QueuedWrites._held": EDGES_MAX,
    "QueuedWrites._submitted": EDGES_MAX,
    "QueuedWrites._submitted[].operations": OPS_PER_WRITE_MAX,
    "QueuedWrites._submitted[].token_ids": OUTBOX_BATCH_WRITES_MAX,
    "QueuedWrites._waiting": EDGES_MAX,
    "QueuedWrites._waiting[].operations": OPS_PER_WRITE_MAX,
    "QueuedWrites._waiting[].token_ids": OUTBOX_BATCH_WRITES_MAX,
    "Rights.queue": EDGE_PATTERNS_MAX,
    "Rights.read": EDGE_PATTERNS_MAX,
    "Rights.write": EDGE_PATTERNS_MAX,
    "Rights.write_only": EDGE_PATTERNS_MAX,
    "Rights.write_prefixes": EDGE_PATTERNS_MAX,
    "Rights.write_prefixes[]": 2,
    "Provenance.created_by": TOKEN_ANCESTORS_MAX + 2,  # with the token and the join token
    "Provenance.changed_by": PROVENANCE_IDS_MAX,
    "EdgeState._penalties": 256,
    "EdgeState.damaged_chunks": DAMAGED_CHUNKS_MAX,
    "EdgeState.draining": 3 * EDGE_LINKS_MAX,
    "EdgeState.effects": 0,
    "EdgeState.epoch.forks": EPOCH_FORKS_MAX,
    "EdgeState.links": 3 * EDGE_LINKS_MAX,  # accepted, not authenticated, and dialled
    "EdgeState.store.epoch.forks": EPOCH_FORKS_MAX,
    "EdgeState.store.held_back": HELD_BACK_MAX,
    "EdgeState.store.pending.since": PENDING_VERSIONS_MAX,
    "EdgeState.store.pending.wanted": 2 * MISSING_CHUNKS_MAX,
    "EdgeState.store.wanted": 2 * MISSING_CHUNKS_MAX + CHUNKS_PER_VALUE_MAX,
    "EdgeState.storing": EDGE_UNSTORED_BYTES_MAX // 300,
    "EdgeWrites._next_readers": _EDGE_REQUESTS_MAX,
    "EdgeWrites._submitted": _EDGE_REQUESTS_MAX,
    "Enrolment.members": ROSTER_ROWS_MAX,
    "Enrolment.neighbours": 2 * EDGE_NEIGHBOURS_MAX,
    "Enrolment.relays": EDGE_NEIGHBOURS_MAX,
    "FirstValues._lacking": EDGE_NEIGHBOURS_MAX,
    "FirstValues._wasted_ns": EDGE_NEIGHBOURS_MAX,
    "Holdings._expiring": SIGNED_IN_TOKENS_MAX,
    "Holdings._holdings": PUBLISHER_LINKS_MAX,
    "Holdings._holdings[].accounts": _NAMESPACES_MAX,
    "Holdings._holdings[].namespaces": _NAMESPACES_MAX,
    "Holdings._holdings[].write_only": _NAMESPACES_MAX,
    "Holdings._listed": _NAMESPACES_MAX,
    "Holdings._listed_holding.accounts": _NAMESPACES_MAX,
    "Holdings._listed_holding.namespaces": _NAMESPACES_MAX,
    "Holdings._listed_holding.write_only": _NAMESPACES_MAX,
    "Holdings._patterns": PUBLISHER_LINKS_MAX * EDGE_PATTERNS_MAX,
    "Holdings._revoked_topics": TOKENS_MAX,
    "Holdings._revoked_topics[]": _NAMESPACES_MAX,
    "Holdings._search_texts": _NAMESPACES_MAX,
    "Holdings._streams": PUBLISHER_LINKS_MAX,
    "Holdings._token_topics": TOKENS_MAX,
    "Holdings._token_topics[]": _NAMESPACES_MAX,
    "Holdings._tokens": _NAMESPACES_MAX,
    "Holdings._tokens[]": TOKENS_MAX,
    "Holdings.subscribers": 2 * _NAMESPACES_MAX + PUBLISHER_LINKS_MAX,
    "Holdings.subscribers[]": PUBLISHER_LINKS_MAX,
    "LinkWrites.open_writes": EDGE_WRITES_MAX,
    "LinkWrites.open_writes[]": OPS_PER_WRITE_MAX,
    "LinkWrites.uploads": EDGE_UPLOAD_CHUNKS_MAX,
    "Links._failures": 2,
    "Links._join": ROSTER_ROWS_MAX,
    "Links.mismatches": 2 * EDGE_NEIGHBOURS_MAX + 1,
    "Links._retries": 2 * EDGE_NEIGHBOURS_MAX,
    "Links._revoked": EDGE_REVOCATIONS_MAX,
    "Links.ways": ROSTER_ROWS_MAX + 2 * EDGE_NEIGHBOURS_MAX,
    "MissFetcher._misses": CACHE_FETCHES_MAX,
    "MissFetcher._windows": 3 * EDGE_LINKS_MAX,
    "OpenStreams._few": PUBLISHER_LINKS_MAX,
    "OpenStreams._heartbeats_ns": PUBLISHER_LINKS_MAX,
    "OpenStreams._kept": _NAMESPACES_MAX,
    "OpenStreams._kept[]": PUBLISHER_KEPT_BYTES_MAX // 300,
    "OpenStreams._kept[][].row_key": 2,
    "OpenStreams._many": PUBLISHER_LINKS_MAX,
    "OpenStreams.by_id": PUBLISHER_LINKS_MAX,
    "Places._taken": PUBLISHER_UNPROVEN_MAX,
    "PublisherMachine._draining": PUBLISHER_LINKS_MAX,
    "PublisherMachine._effects": 0,
    "PublisherMachine._queued": 2 * PUBLISHER_LINKS_MAX,
    "PublisherMachine._removed": REMOVED_MEMBERS_MAX,
    "PublisherMachine._sessions_by_name": PUBLISHER_LINKS_MAX,
    "PublisherMachine._sessions_by_name[]": PUBLISHER_LINKS_PER_EDGE_MAX,
    "PublisherMachine._url_changed_ns": EDGES_MAX,
    "PublisherMachine.contacts": EDGES_MAX,
    "PublisherMachine.sessions": PUBLISHER_LINKS_MAX,
    "ReportCalls._leases": CALLS_MAX,
    "ReportTimes._answered": HELD_BACK_MAX + 2,
    "ReportTimes._sent.health": 3,
    "Shown.held_back": HELD_BACK_MAX,
    "SigningRow.keys": SIGNING_KEYS_MAX,
    "OwnSnapshot._after": 2,
    "OwnSnapshot._failed_upto": 2,
    "KeptParts._parts": EDGE_PARTS_BYTES_MAX // 1_000,
    "KeptParts._parts[].after": 2,
    "KeptParts._parts[].equal": RUNS_MAX,
    "KeptParts._parts[].upto": 2,
    "OwnSnapshot._runs": RUNS_MAX,
    "Stream.holding.accounts": _NAMESPACES_MAX,
    "Stream.holding.namespaces": _NAMESPACES_MAX,
    "Stream.holding.write_only": _NAMESPACES_MAX,
    "Stream.subscribers": PUBLISHER_LINKS_MAX,
    "Stream.unsent": _NAMESPACES_MAX,
    "Stream.writers": PUBLISHER_LINKS_MAX,
    "Stream.writers[]": EDGE_MESSAGE_BYTES_MAX // 32,
    "SentPieces._pieces": EDGE_ECHO_BYTES_MAX // 32,
    "ChunkFetcher._partial.sources": _SLICES_PER_VALUE_MAX,
    "KeptDeltas._chain": EDGE_KEPT_BYTES_MAX // 300,
    "KeptDeltas._waiting": EDGE_WAITING_DELTAS_MAX,
    "Tree.route": 2,
    "_Attempt.slices": _SLICES_PER_VALUE_MAX,
    "_Attempt.unasked": _SLICES_PER_VALUE_MAX,
    "_Miss.chunks.ids": CHUNKS_PER_VALUE_MAX,
    "_Miss.refusals": 3 * EDGE_LINKS_MAX,
    "_Miss.row_key": 2,
    "_Miss.timeouts": 3 * EDGE_LINKS_MAX,
    "_Pattern.matched": _NAMESPACES_MAX,
    "_Pattern.streams": PUBLISHER_LINKS_MAX,
    "_Window.requests": EDGE_SLICES_MAX,
}
# `container_lengths` does not look inside objects of these modules. They are immutable values that
# the codec or the store has checked, or they belong to the host.
_OPAQUE: Final = (
    "kvp2p.core.data.messages",
    "kvp2p.core.member.settings",
    "kvp2p.core.member.events",
    "kvp2p.core.data.operations",
    "kvp2p.core.edges.messages",
    "kvp2p.core.edges.events",
)
_CONTAINERS: Final = (dict, list, set, frozenset, deque, tuple)


def container_lengths(machine: object) -> dict[str, int]:
    """Return the length of each container of a machine, by the names of `LIMITS`.

    If several containers have the same name, return the greatest of their lengths.
    """
    found: dict[str, int] = {}
    seen: set[int] = set()
    waiting: list[tuple[str, object]] = [("", machine)]
    while waiting:
        place, held = waiting.pop()
        if isinstance(held, _CONTAINERS) and not hasattr(held, "_fields"):
            found[place] = max(len(held), found.get(place, 0))
            waiting += [(f"{place}[]", inner) for inner in _inner(held)]
        elif id(held) not in seen and type(held).__module__.startswith("kvp2p.core"):
            seen.add(id(held))
            if type(held).__module__ not in _OPAQUE and not isinstance(held, LogEntry | Enum):
                waiting += _fields(place, held)
    return found


def find_overlong(machine: object, limits: dict[str, int] = LIMITS) -> Iterator[str]:
    """Yield a text for each container that exceeds its limit or has no limit."""
    for place, length in container_lengths(machine).items():
        limit = limits.get(place)
        if limit is None:
            yield f"{place} has no limit in tests/fuzz/container_limits.py; add one"
        elif length > limit:
            yield f"{place} has {length} entries; the limit is {limit}"


def _inner(held: Any) -> list[object]:
    """Return the values in a container that are containers or objects with attributes."""
    values = list(held.values()) if isinstance(held, dict) else list(held)
    return [
        value
        for value in values
        if isinstance(value, dict | list | set | frozenset | deque)
        or hasattr(type(value), "__slots__")
    ]


def _fields(place: str, held: object) -> list[tuple[str, object]]:
    owner = type(held).__name__
    if hasattr(held, "_fields"):  # named after the attribute that holds it, not after its class
        return [(f"{place}.{name}", getattr(held, name)) for name in held._fields]
    if isinstance(held, Epoch | Outcome | Operation):  # the same
        return [(f"{place}.{name}", getattr(held, name)) for name in held.__struct_fields__]
    if owner == "SubmittedWrite":
        return []  # immutable, so only the queue that holds it can grow
    names = [name for kind in type(held).__mro__ for name in getattr(kind, "__slots__", ())]
    names += list(getattr(held, "__dict__", ()))
    if isinstance(held, Record):  # its unknown fields are immutable, and came in one stored value
        names.remove("unknown")
    return [(f"{owner}.{name}", getattr(held, name)) for name in names if hasattr(held, name)]
