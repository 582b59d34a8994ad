"""Filters the store of a member for one stream, and cuts the result into deltas and parts.

Edges are partial replicas, and a stolen one must reveal only what its site may have. Its *stream*
has [E3]

* the rows of its namespaces, their system rows, and the tokens that concern them,
* of a write-only namespace, the system row and the tokens, but no key,
* of any other token, only the public id, and only when the token is revoked,
* the revocations of edges and of its sites, and the cluster version.

`cut_delta` makes a *delta* from the log: the writes of the stream between two positions.
`read_range` makes a *part* of a snapshot: the rows of a range of keys, without those that the edge
has already.

Keeps true
* A delta never ends within an atomic write. None of its rows is newer than its end, so an edge
  never has a row without the revocations before it [E2].
* Each call reads a limited number of rows and positions [I9]. A damaged row is never sent.

In and out: a read transaction in; the content of deltas out, still without clock and signature.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import chain, islice
from typing import Final, NamedTuple

import msgspec

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import REVOKED_PREFIX, StreamId, matches
from kvp2p.core.data.log_entry import KeyedRow, Purge, RowKey
from kvp2p.core.data.row import (
    Kind,
    encode_row,
    is_tombstone,
    row_body,
    row_expires_at,
    row_version,
)
from kvp2p.core.data.sites import Rights, decode_revocation, write_only_key
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    TOKEN_PREFIX,
    StoredNamespace,
    Token,
    decode_token,
    encode_token,
    namespace_of_key,
)
from kvp2p.core.edges.messages import HOLDING_BYTES, PartRequest, Patch
from kvp2p.core.edges.patches import PATCHED_RUN_LENGTHS, keys_digest
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    LOOKS_LIKE_ID,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    NamespaceId,
    Version,
)
from kvp2p.core.limits import (
    ATOMIC_OPERATIONS_MAX,
    DELTA_BYTES,
    DELTA_POSITIONS_MAX,
    RUN_BYTES_MAX,
    RUN_ROWS_MAX,
    RUNS_MAX,
)
from kvp2p.core.state.apply_purge import purge_at
from kvp2p.core.state.key_range_hashes import run_digest
from kvp2p.core.state.log_positions import written_row
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import NO_TOTALS, ReadTransaction

DELTA_BYTES_MAX: Final = 300 * 1024  # but no write is cut
# A part of a snapshot ends after DELTA_BYTES. On a fast line, it may grow up to this size.
EDGE_FAST_PART_BYTES: Final = 256 * 1024
_ROW_OVERHEAD_BYTES: Final = 48  # a namespace, a position, and the heads of MessagePack
_TOKEN_ID_KEY_BYTES: Final = len(TOKEN_PREFIX) + 16
_TOKENS_CACHED: Final = 64  # a new token may go to thousands of streams in a row; guess
_Write = tuple[NamespaceId, bytes, bytes, Version | None]


class Holding(NamedTuple):
    """The namespaces that the edges of a stream hold now, and those that they may only write.

    `digest` is the hash of all other fields, because each of them chooses rows of the stream.
    """

    namespaces: frozenset[NamespaceId]
    accounts: frozenset[AccountId]
    digest: bytes
    write_only: frozenset[NamespaceId]
    stream: StreamId


def holding_of(rights: Rights, named: Sequence[StoredNamespace], first: AccountId) -> Holding:
    """Return the holding of rights whose patterns match `named`. `first` is the first account."""
    write_only = frozenset(
        record.namespace for record in named if matches(rights.write_only, record, first)
    )
    ids = frozenset(record.namespace for record in named) - write_only
    accounts = {record.account for record in named}
    # A pattern for titles gets the tokens of the first account, even while nothing matches it.
    # Without tokens, the edge could serve neither its status nor its metrics.
    if not all(LOOKS_LIKE_ID.fullmatch(pattern) for pattern in rights.patterns):
        accounts.add(first)
    stream = rights.stream
    hashed = msgspec.msgpack.encode([sorted(ids), sorted(write_only), sorted(accounts), stream])
    digest = blake2b(hashed, digest_size=HOLDING_BYTES).digest()
    return Holding(ids, frozenset(accounts), digest, write_only, stream)


def state_digest(txn: ReadTransaction, namespaces: Iterable[NamespaceId]) -> int:
    """Return 63 bits of the state hash of some namespaces. It finds damage, not forgery."""
    return sum((txn.totals(namespace) or NO_TOTALS).state_hash for namespace in namespaces) % 2**63


def system_row_of(holding: Holding, key: bytes, row: bytes) -> KeyedRow | None:
    """Return the form in which a stream has a system row, or None if it does not have it."""
    if key == CLUSTER_VERSION_KEY:
        return SYSTEM_NAMESPACE, key, row
    if key.startswith(REVOKED_PREFIX):
        stream, _ = decode_revocation(key)
        return (SYSTEM_NAMESPACE, key, row) if stream in (None, holding.stream) else None
    namespace = namespace_of_key(key) if key.startswith(NAMESPACE_PREFIX) else None
    if namespace in holding.namespaces:
        return SYSTEM_NAMESPACE, key, row
    if namespace in holding.write_only:
        return SYSTEM_NAMESPACE, write_only_key(key), row
    if not key.startswith(TOKEN_PREFIX):
        return None
    if is_tombstone(row):
        # A tombstone does not say which namespaces the token concerned. So send only its id.
        return SYSTEM_NAMESPACE, key[:_TOKEN_ID_KEY_BYTES], row
    token = _valid_token(key, row)
    if token is None or token.account not in holding.accounts:
        return None
    if token.namespaces is None and not (token.only_in or token.write_prefixes):
        return SYSTEM_NAMESPACE, key, row
    token = token.within(holding.namespaces, holding.write_only)
    if token.namespaces == frozenset():
        return None
    _, value = encode_token(token)
    reduced = encode_row(Kind.VALUE, value, None, row_expires_at(row), row_version(row))
    return SYSTEM_NAMESPACE, key, reduced


@lru_cache(_TOKENS_CACHED)
def _valid_token(key: bytes, row: bytes) -> Token | None:
    try:
        return decode_token(key, row_body(row))
    except RemoteProtocolError:
        return None


def sent_bytes(key: bytes, row: bytes) -> int:
    """Return what a row counts towards the size of a delta or a part."""
    return len(key) + len(row) + _ROW_OVERHEAD_BYTES


class StreamChanges(NamedTuple):
    """The fields of a `Delta` that come from the log."""

    upto: Version
    writes: tuple[_Write, ...] = ()
    purge: Purge | None = None


class Logged(NamedTuple):
    """A position of the log, with its key and row.

    `row` is None if the position is a Purge, or if the row is lost or was not read.
    """

    position: Version
    row_key: RowKey
    row: bytes | None


def read_log(txn: ReadTransaction, after: Version, held: Container[bytes]) -> Iterator[Logged]:
    """Iterate over the log after a position, with the system rows and those of some namespaces."""
    has_losses = bool(txn.lost_ranges)
    for position, row_key in txn.positions(after):
        row = None
        if row_key[0] == SYSTEM_NAMESPACE or row_key[0] in held:
            has_no_row = purge_at(row_key) or (has_losses and is_lost(txn, *row_key))
            stored = None if has_no_row else txn.row(*row_key)
            if stored is not None and row_version(stored) >= position:
                # System rows have no history, so this is never the value of a revoked token. Its
                # tombstone would miss the streams that the token has gained just before its end.
                row = written_row(txn, position, row_key, stored) or stored
        yield Logged(position, row_key, row)


def read_changes(txn: ReadTransaction, holding: Holding, after: Version) -> StreamChanges | None:
    """Return the next writes of a stream after a position, or None if a snapshot is needed."""
    if after < txn.log_start:
        return None
    changes = cut_delta(read_log(txn, after, holding.namespaces), holding, after)
    return changes if changes.upto > after or after == txn.position else None


def cut_delta(
    log: Iterable[Logged], holding: Holding, after: Version, end: Version = VERSION_ZERO
) -> StreamChanges:
    """Return the first delta in a part of the log. If none fits, the result ends at `after`.

    With an `end`, the log may leave out the positions up to there that do not concern the stream.
    """
    writes: list[_Write] = []
    upto = after
    whole = 0
    newest = after
    size = 0
    for count, (position, row_key, row) in enumerate(log):
        if row is not None:
            if (sent := _write_at(holding, position, row_key, row)) is not None:
                writes.append(sent)
                size += sent_bytes(sent[1], sent[2])
                newest = max(newest, row_version(row))
        elif row_key[0] == SYSTEM_NAMESPACE or row_key[0] in holding.namespaces:
            if newest <= upto and (purge := purge_at(row_key)) is not None:
                return StreamChanges(position, tuple(writes), purge)
            break
        if size > DELTA_BYTES_MAX or count > DELTA_POSITIONS_MAX + ATOMIC_OPERATIONS_MAX:
            break
        if newest <= position:
            upto = position
            whole = len(writes)
            if size >= DELTA_BYTES or count >= DELTA_POSITIONS_MAX:
                break
    else:
        if newest <= end:
            return StreamChanges(end, tuple(writes))
    return StreamChanges(upto, tuple(writes[:whole]))


def _write_at(holding: Holding, position: Version, row_key: RowKey, row: bytes) -> _Write | None:
    other_position = None if row_version(row) == position else position
    if row_key[0] != SYSTEM_NAMESPACE:
        # The log may have been read for other streams too, whose rows must not leak [E3].
        return (*row_key, row, other_position) if row_key[0] in holding.namespaces else None
    if other_position is not None and row_key[1].startswith(TOKEN_PREFIX) and is_tombstone(row):
        # The token was revoked later, or in an atomic write. Revoking it early does no harm.
        row = encode_row(Kind.TOMBSTONE, b"", None, 0, position)
        other_position = None
    sent = system_row_of(holding, row_key[1], row)
    return None if sent is None else (*sent, other_position)


class StreamRange(NamedTuple):
    """The fields of a `RangeDelta` that come from the rows."""

    upto: RowKey | None
    rows: tuple[KeyedRow, ...]
    equal: tuple[bytes, ...]
    patch: Patch | None = None


class _GrowingPart:
    """The answer to a request. `reached` is the key of its last row, sent or left out."""

    def __init__(self, request: PartRequest) -> None:
        self.reached = request.after
        self._request = request
        self._bytes_max = EDGE_FAST_PART_BYTES if request.is_fast else DELTA_BYTES
        self._size = 0
        self._sent: list[KeyedRow] = []
        self._equal: list[bytes] = []
        self._left_out: list[KeyedRow] = []
        self._kept_runs: list[int] = []
        self._kept_keys: list[RowKey] = []
        self._is_patch = False
        # A namespace in which no run ends may be new to the edge, although its rows are old.
        self._known_namespaces = {end[0] for end, _ in request.runs}

    def add_run(self, number: int, run: list[KeyedRow], *, is_whole: bool, may_patch: bool) -> bool:
        """Add rows that lie in a run of the request. Return whether all have found room."""
        request, known = self._request, self._request.known
        if is_whole and run and run_digest(run) == request.runs[number][1]:
            self._equal.append(request.runs[number][1])
            self._kept_runs.append(number)
            self._left_out += run
            self.reached = run[-1][:2]
            return True
        is_tiny = request.after is None and len(request.runs) == 1  # not worth a second request
        if known is None or is_tiny or not may_patch:
            return self.send(run)
        if not _is_past_system_rows(request.after):
            # An edge relies on the revocations in a part at once, so they are never in a patch
            # [E2]. This part ends soon after them, and the next one can be a patch.
            return all(not _is_past_system_rows(self.reached) and self.send([row]) for row in run)
        has_same_keys = is_whole and keys_digest(run) == known.keys_of(number)
        if has_same_keys:
            self._kept_runs.append(number)
        return all(
            self._leave_out(keyed_row, is_listed=not has_same_keys)
            if keyed_row[0] in self._known_namespaces and row_version(keyed_row[2]) <= known.upto
            else self.send([keyed_row])
            for keyed_row in run
        )

    def send(self, rows: Iterable[KeyedRow]) -> bool:
        """Add rows with their content. Return whether all have found room."""
        for keyed_row in rows:
            if not self._take_room(sent_bytes(keyed_row[1], keyed_row[2])):
                return False
            self._sent.append(keyed_row)
            self.reached = keyed_row[:2]
        return True

    def _leave_out(self, keyed_row: KeyedRow, *, is_listed: bool) -> bool:
        if is_listed:
            if not self._take_room(sent_bytes(keyed_row[1], b"")):
                return False
            self._kept_keys.append(keyed_row[:2])
        self._is_patch = True
        self._left_out.append(keyed_row)
        self.reached = keyed_row[:2]
        return True

    def _take_room(self, size: int) -> bool:
        """Count more bytes. Return whether they still fit."""
        before, self._size = self._size, self._size + size
        return self._size <= self._bytes_max or before < DELTA_BYTES

    def end_at(self, upto: RowKey | None) -> StreamRange:
        if not self._is_patch:
            return StreamRange(upto, tuple(self._sent), tuple(self._equal))
        patch = Patch(self._request.digest(), tuple(self._kept_runs), tuple(self._kept_keys))
        return StreamRange(upto, tuple(self._sent), (run_digest(self._left_out),), patch)


def _is_past_system_rows(row_key: RowKey | None) -> bool:
    return row_key is not None and row_key[0] != SYSTEM_NAMESPACE


def read_range(
    txn: ReadTransaction, holding: Holding, system_rows: Iterable[KeyedRow], request: PartRequest
) -> StreamRange:
    """Return the next rows of a stream, without those that the edge has already.

    `system_rows` are those after the key of the request. Raises RowsLost. A part must not skip a
    lost row, because the edge would remove its own.
    """
    rows = chain(system_rows, rows_after(txn, holding.namespaces, request.after))
    ahead = list(islice(rows, 1))
    part = _GrowingPart(request)
    for number, (end, _) in enumerate(request.runs):
        taken, has_ended = 0, False
        while not has_ended:
            run = _take_run(ahead, rows, end)
            taken += 1
            has_ended = not ahead or ahead[0][:2] > end
            is_whole, may_patch = has_ended and taken == 1, taken <= PATCHED_RUN_LENGTHS
            if not part.add_run(number, run, is_whole=is_whole, may_patch=may_patch):
                return part.end_at(part.reached)
    if ahead and len(request.runs) == RUNS_MAX:
        # No row lies between the last one and `end`, so the part can reach that far.
        return part.end_at(max(part.reached or end, end))
    # After its last run the edge has no rows, because the request had room for more runs.
    return part.end_at(None if part.send(chain(ahead, rows)) else part.reached)


def _take_run(ahead: list[KeyedRow], rows: Iterator[KeyedRow], end: RowKey) -> list[KeyedRow]:
    """Take the rows up to `end`, but no more than a run can have. `ahead` has the next row."""
    run: list[KeyedRow] = []
    size = 0
    while ahead and ahead[0][:2] <= end:
        if len(run) == RUN_ROWS_MAX or size >= RUN_BYTES_MAX:
            break
        run.append(ahead[0])
        size += len(ahead[0][1]) + len(ahead[0][2])
        ahead[:] = islice(rows, 1)
    return run


def rows_after(
    txn: ReadTransaction, namespaces: Iterable[NamespaceId], after: RowKey | None
) -> Iterator[KeyedRow]:
    """Iterate over the rows of some namespaces after a key, in the order of their keys."""
    first, first_key = after or (SYSTEM_NAMESPACE, b"")
    for namespace in sorted(namespace for namespace in namespaces if namespace >= first):
        for key, row in txn.rows(namespace, after=first_key if namespace == first else None):
            yield namespace, key, row
