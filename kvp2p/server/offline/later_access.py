"""Ends the access that the cluster has ended after the restored time.

A restore returns the system rows of an earlier time, and so the token of a thief that was revoked
since. The archive knows better. This module compares the restored rows with the last ones of each
epoch in it. A row that is missing there was deleted, and its tombstone was purged.

Decides: which later changes a restore repeats, and which it only names.
Keeps true
* Access only shrinks. Nothing that was granted later is taken over, because a thief may have
  granted it.
* Tokens and trust rules end. A rule whose keys were replaced keeps those that it had at both times.
* All join tokens end, because their later uses are not counted in the restored rows.
* Machines and sites are only named. A thief may have removed them, and an edge that is removed by
  mistake needs work on its machine.
In and out: a restored store and an `ArchiveReader` in; a `LaterAccess` out, whose writes
`end_access` applies.
"""

import json
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import Final

from msgspec import Struct, structs

from kvp2p.core.archive.objects import epoch_folder
from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.data.admission import JOIN_PREFIX, JoinTerms, join_token_id
from kvp2p.core.data.archive_row import ARCHIVE_KEY, decode_archive_row
from kvp2p.core.data.edges import EDGE_PREFIX, EdgeRow, decode_row_value
from kvp2p.core.data.operations import Delete, Ending, Operation, Put
from kvp2p.core.data.row import is_value, row_body, row_expires_at, row_version
from kvp2p.core.data.sites import SITE_PREFIX, SiteRow
from kvp2p.core.data.system_rows import (
    REMOVED_PREFIX,
    TOKEN_PREFIX,
    Permission,
    RemovedRow,
    Token,
    decode_token,
    encode_value,
    token_key,
)
from kvp2p.core.data.trust import TRUST_PREFIX, TrustRule
from kvp2p.core.errors import ArchiveError, ConfigError, RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, version_ms
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction, system_rows_under
from kvp2p.http.api.sign_in.key_sets import key_set_in
from kvp2p.runtime.objects.archive_reader import ArchiveReader, SystemRows

_COMPARED: Final = (
    TOKEN_PREFIX,
    TRUST_PREFIX,
    EDGE_PREFIX,
    SITE_PREFIX,
    REMOVED_PREFIX,
    ARCHIVE_KEY,
)
_DELETES_PER_WRITE: Final = 1_000  # they take 150 kB, and fit into one entry of the log
# For each key, the last row of each epoch that has changed it later. None: it was purged.
_Changes = Mapping[bytes, list[bytes | None]]


class EndedAccess(Struct, frozen=True, order=True):
    """A token, a trust rule or a join token. `kind` is that of `kvp2p access`."""

    kind: str
    id: str
    name: str = ""


class LaterChange(Struct, frozen=True, order=True):
    """What has happened to a member, an edge, a site or a trust rule, such as "was removed"."""

    kind: str
    name: str
    change: str


@dataclass(slots=True)
class LaterAccess:
    """What has happened to the access of a restored cluster after the restored time.

    admins          the lasting admin tokens of the cluster that stay
    known_until_ms  the time of the archive's last write; 0 if it was not read
    holes           why the archive may have further revocations
    is_append_only  whether the archive has become append-only
    """

    ended: list[EndedAccess] = field(default_factory=list)
    changed: list[LaterChange] = field(default_factory=list)
    admins: list[EndedAccess] = field(default_factory=list)
    known_until_ms: int = 0
    holes: list[str] = field(default_factory=list)
    is_append_only: bool = False
    writes: list[Operation] = field(default_factory=list)


def find_later_access(
    txn: ReadTransaction, reader: ArchiveReader | None, revived: Collection[str] = ()
) -> LaterAccess:
    """Compare a restored store, which has not begun its new epoch yet, with the archive.

    The tokens and rules whose ids are in `revived` stay as they are. Raises ConfigError for an
    unknown id, and BucketError.
    """
    rows = {
        key: bytes(row)
        for prefix in _COMPARED
        for key, row in system_rows_under(txn, prefix)
        if is_value(row)
    }
    tokens: dict[bytes, Token] = {}
    for key, row in rows.items():
        if key.startswith(TOKEN_PREFIX):
            with suppress(RemoteProtocolError):  # an invalid row lets no caller in
                tokens[key] = decode_token(key, row_body(row))
    if unknown := sorted({*revived} - {token.token_id for token in tokens.values()}):
        raise ConfigError(
            f"the restored cluster has no token or trust rule with the id {unknown[0][:80]!r}; "
            "correct --revive"
        )
    found = LaterAccess()
    own = SystemRows(rows, txn.epoch, txn.position)
    changes = {} if reader is None else _read_changes(txn, reader, own, tokens, found)
    gone = {key for key in tokens if not all(map(_exists, changes.get(key, ())))}
    gone |= {*_end_rules(rows, changes, gone, revived, found)}
    _end_tokens(txn, tokens, {tokens[key].token_id for key in gone & tokens.keys()}, revived, found)
    _end_join_tokens(txn, found)
    found.changed = sorted({*found.changed, *_changed_machines(rows, changes)})
    archives = map(decode_archive_row, changes.get(ARCHIVE_KEY, ()))
    found.is_append_only = any(archive and archive.is_append_only for archive in archives)
    found.ended.sort()
    return found


def end_access(txn: WriteTransaction, found: LaterAccess, clock_ms: int) -> None:
    """Apply the writes, in a store that leads its new epoch alone."""
    deletes = [write for write in found.writes if isinstance(write, Delete)]
    writes: list[tuple[Operation, ...]] = [*batched(deletes, _DELETES_PER_WRITE, strict=False)]
    writes += [(write,) for write in found.writes if isinstance(write, Put)]
    for operations in writes:
        outcome = write_alone(txn, operations, clock_ms)
        assert outcome.ending is Ending.ACKED, outcome.message


def _exists(row: bytes | None) -> bool:
    return row is not None and is_value(row)


def _read_changes(
    txn: ReadTransaction,
    reader: ArchiveReader,
    own: SystemRows,
    tokens: Mapping[bytes, Token],
    found: LaterAccess,
) -> _Changes:
    """Return the later changes in all epochs of the cluster. Any of them may be the real one."""
    cluster = txn.identity.cluster
    own_folder = epoch_folder(cluster, txn.epoch.id)
    restored_ms = version_ms(own.position)

    def is_wanted(key: bytes) -> bool:
        return key in own.rows or key.startswith(REMOVED_PREFIX)

    def keys_known_to(folder: str, last: SystemRows) -> Collection[bytes]:
        """Return the restored keys that another epoch had, and did not delete before that time."""
        if (epoch := last.epoch) is None:
            return ()
        then = reader.system_rows(folder, restored_ms, is_wanted)
        if then.epoch is not None:
            return {key for key, row in then.rows.items() if is_value(row)}
        # `token grant` gives a row a new version, so such a token may be older than its row.
        fork_ms = version_ms(epoch.shared_upto(txn.epoch))
        return {
            key
            for key, row in own.rows.items()
            if epoch.includes(txn.epoch, row_version(row))
            or (key in tokens and _was_granted_after(tokens[key], fork_ms))
        }

    try:
        folders = [name for name, ids in reader.epochs().items() if ids[0] == cluster.hex()]
    except ArchiveError as error:
        if error.retryable:
            raise
        folders = []
        found.holes.append(f"its other epochs are unknown: {error}")
    changes: dict[bytes, list[bytes | None]] = {}
    for folder in sorted({own_folder, *folders}):
        is_own = folder == own_folder
        newest_ms = reader.newest_ms(folder)
        found.known_until_ms = max(found.known_until_ms, newest_ms)
        if newest_ms <= restored_ms and not is_own:
            continue
        last = reader.system_rows(folder, NEWEST_MS, is_wanted, own if is_own else None)
        found.holes += last.holes
        for key, row in last.rows.items():
            version = row_version(row)
            if version > own.position if is_own else version_ms(version) > restored_ms:
                changes.setdefault(key, []).append(row)
        missing = own.rows.keys() - last.rows.keys()
        if missing and not is_own:
            missing.intersection_update(keys_known_to(folder, last))
        for key in missing:
            changes.setdefault(key, []).append(None)
    return changes


def _was_granted_after(token: Token, fork_ms: int) -> bool:
    return bool(token.provenance.changed_by) and token.created_ms <= fork_ms


def _end_rules(
    rows: Mapping[bytes, bytes],
    changes: _Changes,
    gone: Collection[bytes],
    revived: Collection[str],
    found: LaterAccess,
) -> Iterator[bytes]:
    """Remove rules, or some of their keys. Yield the key of the anchor of each removed rule."""
    for key, row in rows.items():
        rule = decode_row_value(row, TrustRule) if key.startswith(TRUST_PREFIX) else None
        if rule is None or rule.anchor.hex()[:16] in revived:
            continue
        kept = keys = _listed_keys(rule)
        for later_row in changes.get(key, ()):
            if (later := decode_row_value(later_row, TrustRule)) and later.anchor == rule.anchor:
                kept = [entry for entry in kept if entry in _listed_keys(later)]
        if token_key(rule.anchor) in gone or (keys and not _can_verify(kept)):
            found.writes.append(Delete(SYSTEM_NAMESPACE, key))
            yield token_key(rule.anchor)
        elif kept != keys:
            value = encode_value(structs.replace(rule, keys=json.dumps({"keys": kept})))
            found.writes.append(Put(SYSTEM_NAMESPACE, key, value))
        if kept != keys:
            name = _name_in(key, TRUST_PREFIX)
            found.changed.append(LaterChange("trust-rule", name, "got other keys"))


def _listed_keys(rule: TrustRule) -> list[object]:
    return list(json.loads(rule.keys)["keys"]) if rule.keys else []


def _can_verify(keys: list[object]) -> bool:
    try:
        key_set_in(json.dumps({"keys": keys}))
    except ValueError:
        return False
    return True


def _end_tokens(
    txn: ReadTransaction,
    tokens: Mapping[bytes, Token],
    gone_ids: set[str],
    revived: Collection[str],
    found: LaterAccess,
) -> None:
    """Revoke tokens. As in a running cluster, one from a trust rule takes its descendants along."""
    gone_ids = gone_ids.difference(revived)
    of_rules = {token.token_id for token in tokens.values() if token.rule} & gone_ids
    now = time.time()
    for key, token in tokens.items():
        is_valid = not 0 < token.expires_at <= now
        kind = "trust-rule" if token.is_anchor else "token"
        named = EndedAccess(kind, token.token_id, token.name)
        if token.token_id in gone_ids or not of_rules.isdisjoint(token.lineage):
            found.writes.append(Delete(SYSTEM_NAMESPACE, key))
            found.ended += [named] if is_valid else []
        elif is_valid and not token.rule:
            is_admin = token.allows(Permission.ADMIN, None, txn.identity.account)
            found.admins += [named] if is_admin else []


def _end_join_tokens(txn: ReadTransaction, found: LaterAccess) -> None:
    for key, row in system_rows_under(txn, JOIN_PREFIX):
        if terms := decode_row_value(row, JoinTerms):
            found.writes.append(Delete(SYSTEM_NAMESPACE, key))
            if terms.used < terms.uses and row_expires_at(row) > time.time():
                found.ended.append(EndedAccess("join-token", join_token_id(key)))


def _changed_machines(rows: Mapping[bytes, bytes], changes: _Changes) -> Iterator[LaterChange]:
    for key, later_rows in changes.items():
        for later in later_rows:
            if key.startswith(REMOVED_PREFIX):
                if key not in rows and (member := decode_row_value(later, RemovedRow)):
                    yield LaterChange("member", member.name, "was removed")
            elif key.startswith(EDGE_PREFIX):
                if change := _change_of_edge(rows[key], later):
                    yield LaterChange("edge", _name_in(key, EDGE_PREFIX), change)
            elif key.startswith(SITE_PREFIX) and (change := _change_of_site(rows[key], later)):
                yield LaterChange("site", _name_in(key, SITE_PREFIX), change)


def _change_of_edge(row: bytes, later_row: bytes | None) -> str:
    edge, later = decode_row_value(row, EdgeRow), decode_row_value(later_row, EdgeRow)
    if edge is None or later is None:
        return "was removed"
    if later.public_key != edge.public_key:
        return "was replaced"
    return "" if later.site == edge.site else f"was moved to the site {later.site}"


def _change_of_site(row: bytes, later_row: bytes | None) -> str:
    site, later = decode_row_value(row, SiteRow), decode_row_value(later_row, SiteRow)
    if site is None or later is None:
        return "was removed"
    return "" if later.rights == site.rights else "got other rights"


def _name_in(key: bytes, prefix: bytes) -> str:
    return key.removeprefix(prefix).decode("utf-8", "replace")
