"""All tokens of a member in memory, so that no request has to decode the rows of all of them.

Decides: which fields of a token stay in memory. It counts the signed-in tokens of each subject, of
each rule and of the cluster.
Keeps true: `token_index` returns an index that agrees with the transaction. It decodes only the
rows that have changed since the last call. A row without a valid head counts as missing.
In and out: a read transaction in; tokens and counts out. Use the index only until the next `await`.
"""

from bisect import bisect_left, bisect_right, insort
from operator import itemgetter
from typing import Final

import msgspec

from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.system_rows import TOKEN_PREFIX, Token, decode_token, token_key
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_changes import (
    SystemMark,
    changed_system_rows,
    system_mark,
    update_hashes,
)

# Whose signed-in tokens are counted: the cluster `()`, a rule `(rule,)` or `(rule, subject)`.
Owner = tuple[str, ...]
_Life = tuple[int, Version]  # the expiry of a token, and the version of its row
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def owners_of(token: Token) -> tuple[Owner, ...]:
    """Return the subject, the rule and the cluster of a signed-in token."""
    if not token.subject:
        return ()
    # Not the name, if there is an id: a stranger can choose the same unverified name.
    return (token.rule, token.names[0] if token.names else token.subject), (token.rule,), ()


class TokenIndex:
    """The tokens of a store, including expired ones and the anchors of trust rules.

    `heads` has each token by the key of its row, but without its lists of namespaces, which can
    take 100 kB. So a head permits nothing if the token has such a list.
    """

    def __init__(self) -> None:
        self.heads: dict[bytes, Token] = {}
        self._versions: dict[bytes, Version] = {}
        self._lives: dict[Owner, list[_Life]] = {}  # sorted
        self._row_hashes: dict[bytes, int] = {}  # of all system rows
        self._mark: SystemMark | None = None

    def follow(self, txn: ReadTransaction) -> None:
        """Read what has changed. If that raises StoreError, the index stays as it was."""
        mark = system_mark(txn)
        if self._mark is None or mark.state_hash != self._mark.state_hash:
            changed = changed_system_rows(txn, self._row_hashes, self._mark)
            found = {key: _read(txn, key) for key in changed if key.startswith(TOKEN_PREFIX)}
            for key, stored in found.items():
                self._remove(key)
                if stored is not None:
                    self._add(key, *stored)
            update_hashes(self._row_hashes, changed)
        self._mark = mark

    def _add(self, key: bytes, head: Token, version: Version) -> None:
        self.heads[key], self._versions[key] = head, version
        for owner in owners_of(head):
            insort(self._lives.setdefault(owner, []), (head.expires_at, version))

    def _remove(self, key: bytes) -> None:
        if (head := self.heads.pop(key, None)) is not None:
            life = head.expires_at, self._versions.pop(key)
            for owner in owners_of(head):
                lives = self._lives[owner]
                del lives[bisect_left(lives, life)]
                if not lives:
                    del self._lives[owner]

    def count_live(self, owner: Owner, now_s: float) -> int:
        """Return how many signed-in tokens of an owner have not expired."""
        lives = self._lives.get(owner, ())
        return len(lives) - bisect_right(lives, now_s, key=itemgetter(0))

    def count_live_before(self, owner: Owner, now_s: float, version: Version) -> int:
        """Return how many of these were written before a version. This takes linear time."""
        lives = self._lives.get(owner, ())
        return sum(expires_at > now_s and written < version for expires_at, written in lives)


_index: Final = TokenIndex()  # one for each process, as it has one store


def token_index(txn: ReadTransaction) -> TokenIndex:
    """Return the index of a transaction."""
    _index.follow(txn)
    return _index


def whole_token(txn: ReadTransaction, head: Token) -> Token:
    """Return the token that has this head in the index of the same transaction."""
    key = token_key(head.token_hash)
    return decode_token(key, row_body(txn.row(SYSTEM_NAMESPACE, key) or b""))


def _read(txn: ReadTransaction, key: bytes) -> tuple[Token, Version] | None:
    row = txn.row(SYSTEM_NAMESPACE, key)
    if row is None or not is_value(row):
        return None
    try:
        fields = _FIELDS.decode(row_body(row))
        has_lists = [fields.pop(name, None) for name in ("only_in", "write_prefixes?")]
        if any(has_lists) or bytes(fields["namespaces"]) != b"null":
            fields["namespaces"] = msgspec.Raw(b"[]")
        return decode_token(key, msgspec.json.encode(fields)), row_version(row)
    except msgspec.DecodeError, RecursionError, KeyError, RemoteProtocolError:
        return None
