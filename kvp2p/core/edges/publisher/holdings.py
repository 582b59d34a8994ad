"""An inverted index from namespaces and tokens to the open streams that have them.

Each shop may have a stream of its own, so a write must not cost work for every stream. The index
works like publish and subscribe. Each row has *topics*, and only a stream that subscribes to one of
them can have the row. A topic is the id of a namespace for its keys, its `system_topic` for its
title and its tokens, the id of an account, the id of a stream, or EVERYBODY.

The topics of a stream follow from its *holding*: the namespaces that its patterns match now. After
`update`, each holding agrees with the directory. A change of one namespace replaces only the
holdings that gain or lose it.

In and out: the changed keys of the directory in; holdings, and the system rows of a stream, out.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import REVOKED_PREFIX, StreamId, literal_of, matches
from kvp2p.core.data.log_entry import PURGE_MARK, KeyedRow, RowKey
from kvp2p.core.data.row import is_value, row_body, row_expires_at
from kvp2p.core.data.sites import Rights, write_only_key
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    TOKEN_PREFIX,
    StoredNamespace,
    decode_token,
    namespace_key,
)
from kvp2p.core.edges.publisher.directory import Directory, DirectoryChanges
from kvp2p.core.edges.publisher.streams import Holding, holding_of, system_row_of
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under

Topic = bytes
EVERYBODY: Final[Topic] = SYSTEM_NAMESPACE


@dataclass(slots=True, eq=False)
class _Pattern:
    """A pattern of open streams. The search text of each match contains `literal`."""

    literal: str
    matched: dict[bytes, StoredNamespace]  # by the keys of their rows
    streams: dict[StreamId, None] = field(default_factory=dict)


class Holdings:
    """The holdings of the open streams. `subscribers` has the streams of each topic."""

    def __init__(self, directory: Directory) -> None:
        self.subscribers: dict[Topic, dict[StreamId, None]] = {}
        self._directory = directory
        self._streams: dict[StreamId, Rights] = {}
        self._holdings: dict[StreamId, Holding] = {}
        self._patterns: dict[str, _Pattern] = {}
        self._search_texts: dict[bytes, str] = {}
        self._token_topics: dict[bytes, Collection[Topic]] = {}
        self._tokens: dict[Topic, dict[bytes, None]] = {}
        self._expiring: dict[bytes, None] = {}  # the tokens whose rows a Purge will remove
        self._revoked_topics: dict[bytes, Collection[Topic]] = {}  # of the last update
        # With 20 000 namespaces, the system rows fill 70 parts. They share one list of keys.
        self._listed_holding: Holding | None = None
        self._listed: list[tuple[bytes, bytes]] = []

    def open(self, stream: StreamId, rights: Rights, first: AccountId) -> Holding:
        """Add a stream, and return its holding. `first` is the first account."""
        self._streams[stream] = rights
        for text in rights.patterns:
            if text not in self._patterns:
                self._patterns[text] = self._new_pattern(text, first)
            self._patterns[text].streams[stream] = None
        return self._subscribe(stream, first)

    def close(self, stream: StreamId) -> None:
        """Remove a stream."""
        _unlist(self.subscribers, _topics_of(self._holdings.pop(stream)), stream)
        for text in dict.fromkeys(self._streams.pop(stream).patterns):
            del self._patterns[text].streams[stream]
            if not self._patterns[text].streams:
                del self._patterns[text]

    def _new_pattern(self, text: str, first: AccountId) -> _Pattern:
        literal = literal_of(text)
        namespaces = self._directory.namespaces
        keys = [key for key, searched in self._search_texts.items() if literal in searched]
        matched = {key: namespaces[key] for key in keys if matches([text], namespaces[key], first)}
        return _Pattern(literal, matched)

    def _subscribe(self, stream: StreamId, first: AccountId) -> Holding:
        rights = self._streams[stream]
        patterns = [self._patterns[text] for text in rights.patterns]
        named = [record for pattern in patterns for record in pattern.matched.values()]
        holding = holding_of(rights, named, first)
        before = _topics_of(self._holdings[stream]) if stream in self._holdings else frozenset()
        topics = _topics_of(holding)
        _unlist(self.subscribers, before - topics, stream)
        for topic in topics - before:
            self.subscribers.setdefault(topic, {})[stream] = None
        self._holdings[stream] = holding
        return holding

    def update(self, txn: ReadTransaction, changes: DirectoryChanges) -> dict[StreamId, Holding]:
        """Follow an update of the directory. Return the holdings that have changed."""
        first, keys = txn.identity.account, changes.keys
        if changes.is_reload:
            stored = (key for key, _ in system_rows_under(txn, TOKEN_PREFIX))
            keys = sorted({*keys, *stored, *self._token_topics})
        elif any(key.startswith(PURGE_MARK) for key in keys):  # the log names no purged row
            keys = [*keys, *(key for key in self._expiring if not txn.row(SYSTEM_NAMESPACE, key))]
        self._revoked_topics = {}
        self._listed_holding = None
        changed: dict[StreamId, None] = {}
        for key in keys:
            if key.startswith(TOKEN_PREFIX):
                self._read_token(key, txn.row(SYSTEM_NAMESPACE, key))
            elif key.startswith(NAMESPACE_PREFIX):
                for pattern in self._match_again(key, first):
                    changed |= pattern.streams
        before = {stream: self._holdings[stream] for stream in changed}
        after = {stream: self._subscribe(stream, first) for stream in changed}
        return {stream: after[stream] for stream in changed if after[stream] != before[stream]}

    def _match_again(self, key: bytes, first: AccountId) -> Iterator[_Pattern]:
        """Update the matches of one namespace. Yield the patterns that gain or lose it."""
        record = self._directory.namespaces.get(key)
        before = self._search_texts.pop(key, "")
        searched = ""
        if record is not None:
            searched = self._search_texts[key] = f"{record.namespace.hex()} {record.title}"
        if searched == before:
            return
        either = f"{before} {searched}"
        for text, pattern in self._patterns.items():
            if pattern.literal in either:
                was_matched = pattern.matched.pop(key, None) is not None
                if record is not None and matches([text], record, first):
                    pattern.matched[key] = record
                if was_matched != (key in pattern.matched):
                    yield pattern

    def _read_token(self, key: bytes, row: bytes | None) -> None:
        self._expiring.pop(key, None)
        if before := self._token_topics.pop(key, ()):
            _unlist(self._tokens, before, key)
            self._revoked_topics[key] = before
        if row is not None and (topics := _topics_of_token(key, row)):
            self._token_topics[key] = topics
            if row_expires_at(row):
                self._expiring[key] = None
            for topic in topics:
                self._tokens.setdefault(topic, {})[key] = None

    def topics_of_token(self, key: bytes, row: bytes) -> Collection[Topic]:
        """Return the topics of a token's row in the log.

        A tombstone has the last topics of the token, which only grow. If they are no longer
        known, every stream gets it.
        """
        if is_value(row):
            return _topics_of_token(key, row)
        return self._revoked_topics.get(key, (EVERYBODY,))

    def system_rows(
        self, txn: ReadTransaction, holding: Holding, after: RowKey | None
    ) -> Iterator[KeyedRow]:
        """Iterate over the system rows of a stream after a key, in the order of their keys."""
        if after is not None and after[0] != SYSTEM_NAMESPACE:
            return
        if holding is not self._listed_holding:
            self._listed_holding, self._listed = holding, self._list_keys(txn, holding)
        start = bisect_right(self._listed, after[1], key=itemgetter(0)) if after else 0
        for _, key in self._listed[start:]:
            row = txn.row(SYSTEM_NAMESPACE, key)
            if row and is_value(row) and (sent := system_row_of(holding, key, row)) is not None:
                yield sent

    def _list_keys(self, txn: ReadTransaction, holding: Holding) -> list[tuple[bytes, bytes]]:
        """Return the keys of the system rows that a stream may have, each with that at members."""
        tokens = {key for topic in _topics_of(holding) for key in self._tokens.get(topic, ())}
        revocations = (key for key, _ in system_rows_under(txn, REVOKED_PREFIX))
        same = (CLUSTER_VERSION_KEY, *map(namespace_key, holding.namespaces), *revocations, *tokens)
        renamed = [(write_only_key(key), key) for key in map(namespace_key, holding.write_only)]
        return sorted([*((key, key) for key in same), *renamed])


def system_topic(namespace: NamespaceId) -> Topic:
    """Return the topic of a namespace's system rows. It gives none of its keys [E3]."""
    return NAMESPACE_PREFIX + namespace


def _topics_of(holding: Holding) -> frozenset[Topic]:
    known = map(system_topic, holding.namespaces | holding.write_only)
    return frozenset((*holding.namespaces, *known, *holding.accounts, holding.stream, EVERYBODY))


def _topics_of_token(key: bytes, row: bytes) -> Collection[Topic]:
    try:
        token = decode_token(key, row_body(row))
    except RemoteProtocolError:
        return ()
    if token.namespaces is None:
        return (token.account,)
    return sorted(map(system_topic, token.namespaces))


def _unlist[K, V](index: dict[K, dict[V, None]], keys: Iterable[K], value: V) -> None:
    for key in keys:
        del index[key][value]
        if not index[key]:
            del index[key]
