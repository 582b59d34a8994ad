"""Deduplicates writes by their idempotency keys, at the leader.

A caller that gets no answer must repeat its write, but an increment must not count twice. So the
caller gives the write an *idempotency key*, and the leader stores an expiring *record* of the
outcome. A repetition finds that record, and gets the first outcome. A different write with the same
idempotency key is refused. If there is no record, `judge.py` judges the write.

Records take space, so each account or site has a *share* of them, which is a leaky bucket. An owner
can add its whole share at once, and time frees it evenly. A full share refuses new writes, and no
record is dropped early [I9].

Keeps true
* A write and its record are one atomic write. So every state that has one has the other, also after
  a restore. A record counts for as long as it is stored [O4].
* A caller may repeat a queued write for `keep_s`, and that copy may wait for as long again. So the
  record lasts for twice that time. A copy that has waited longer ends as unknown [O4].
* A site without the right to write some keys learns nothing from the records of other callers, and
  changes none [E3].

In and out: a write and its `IdempotencyKey` in, a `Ruling` out.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.idempotency import (
    IDEMPOTENCY_SETTINGS_KEY,
    IdempotencyRecord,
    IdempotencySettings,
    ShareUse,
    decode_record,
    encode_record,
    fingerprint_of,
    record_key,
    settings_in,
    share_key,
    site_mark,
)
from kvp2p.core.data.operations import (
    REPETITION,
    Delete,
    Ending,
    IdempotencyKey,
    Outcome,
    Put,
    not_applied,
    unknown,
)
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import ID_BYTES, IDEMPOTENCY_NAMESPACE, SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.limits import IDEMPOTENCY_DIRECT_S
from kvp2p.core.state.quotas import owner_in

_SUMS_PER_RECORD: Final = 16  # so many take as much room as a record, and count as one
_NO_ACCOUNT: Final = AccountId(bytes(ID_BYTES))  # of a namespace that was just deleted
_REUSED: Final = not_applied(
    "idempotency_key_reused",
    "an earlier write of these keys has the same idempotency key, but other values or options. "
    "Give each write its own, such as a UUID",
)
_RECORD_LOST: Final = not_applied(
    "unavailable", "the leader's records of idempotency keys are damaged, and not repaired yet"
)
_RECORD_DESTROYED: Final = unknown(
    "damage has destroyed the record of this idempotency key, so the write may have been applied. "
    "Check its keys"
)
_REFUSED_BEFORE: Final = (
    "a queued write with this idempotency key was rejected for this reason. Use `kvp2p outbox "
    "retry` at its edge. If a member has refused it, use a new idempotency key"
)
_AWAY_TOO_LONG: Final = unknown(
    "the edge was away for longer than the cluster keeps idempotency keys, so a copy of this write "
    "may have been applied. Check its keys, and then retry or drop it"
)

_DESTROYED: Final = IdempotencyRecord(fingerprint=b"", is_queued=True)

AtomicWrite = tuple[Put | Delete, ...]
# Returns the record of a write, from the sums of its increments.
RecordMaker = Callable[[tuple[int, ...]], Put]


class Ruling(NamedTuple):
    """An outcome. With `has_to_wait`, it is a refusal that does not end a queued write."""

    outcome: Outcome
    has_to_wait: bool = False


class RecordJudge:
    """Judges the idempotency keys of one group.

    `row` reads the state after the earlier writes, and `add` changes it without any check.
    `is_lost` says whether damage may have destroyed a record.
    """

    def __init__(
        self,
        row: Callable[[NamespaceId, bytes], bytes | None],
        add: Callable[[Put], None],
        is_lost: Callable[[bytes], bool],
        clock_ms: int,
    ) -> None:
        self._row = row
        self._add = add
        self._is_lost = is_lost
        self._clock_ms = clock_ms
        self._accounts: dict[NamespaceId, AccountId] = {}
        self._used: dict[bytes, float] = {}  # by the key of a share
        self._lifetimes_s: dict[bytes, int] = {}  # of the shares that this group has changed

    @cached_property
    def _settings(self) -> IdempotencySettings:
        return settings_in(self._row(SYSTEM_NAMESPACE, IDEMPOTENCY_SETTINGS_KEY))

    def judge(
        self,
        write: AtomicWrite,
        key: IdempotencyKey,
        attempt: Callable[[RecordMaker | None], Ruling],
        *,
        is_permitted: bool = True,
    ) -> Ruling:
        """Return the outcome of an earlier copy of a write, or else that of `attempt`.

        Without `is_permitted`, the site lacks a right, so `attempt` will refuse the write.
        """
        name, fingerprint = record_key(write, key.text), fingerprint_of(write)
        if self._is_lost(name):
            return Ruling(_RECORD_LOST, has_to_wait=True)
        row = self._row(IDEMPOTENCY_NAMESPACE, name)
        first = decode_record(row, IdempotencyRecord)
        site = site_mark(key)
        if row is None or first is None:
            first = None
        elif first.site != site and not is_permitted:
            return attempt(None)
        elif first.site != site and first.code == "forbidden":
            first = None  # that site must not block the writes of others
        elif first == _DESTROYED:
            if not key.is_retry:
                return Ruling(_RECORD_DESTROYED)
        elif first.fingerprint != fingerprint:
            return Ruling(_REUSED)
        elif not first.code:
            first = structs.replace(first, version=first.version or row_version(row))
            return self._repeated(write, key, name, first)
        elif not key.is_retry:
            return Ruling(not_applied(first.code, _REFUSED_BEFORE))
        if self._is_too_old(key):
            return Ruling(_AWAY_TOO_LONG)
        share, charged = self._charge(write, key)
        if (refusal := self._share_refusal(share, charged)) is not None:
            return Ruling(refusal, has_to_wait=True)

        def make_record(sums: tuple[int, ...]) -> Put:
            record = IdempotencyRecord(
                fingerprint, charged.is_queued, sums, site=site_mark(charged)
            )
            return self._put(share, name, record)

        ruling = attempt(make_record)
        code = ruling.outcome.code
        if code and key.is_queued and not ruling.has_to_wait and first is None:
            refused = IdempotencyRecord(fingerprint, is_queued=True, code=code, site=site)
            self._add(self._put(share, name, refused))
        return ruling

    def accept_puts(
        self,
        puts: tuple[Put, ...],
        keys: Sequence[IdempotencyKey],
        accept: Callable[[tuple[Put, ...], Sequence[Put]], bool],
    ) -> bool:
        """Let `accept` take simple puts with their records, if all idempotency keys are new.

        This is faster than `judge`. The puts have one namespace, and the keys one share.
        """
        key = keys[0]
        names = [record_key((put,), own.text) for put, own in zip(puts, keys, strict=True)]
        share = self._share_of(puts, key)
        if (
            len(set(names)) < len(names)
            or any(map(self._is_too_old, keys))
            or any(self._is_lost(name) or self._row(IDEMPOTENCY_NAMESPACE, name) for name in names)
            or self._share_refusal(share, key, len(puts))
        ):
            return False
        site = site_mark(key)
        records = [
            self._record_put(
                name, IdempotencyRecord(fingerprint_of((put,)), key.is_queued, site=site)
            )
            for name, put in zip(names, puts, strict=True)
        ]
        if is_accepted := accept(puts, records):
            self._use(share, len(puts), is_queued=key.is_queued)
        return is_accepted

    def give_up(self, name: bytes) -> None:
        """Replace a lost record that no member can repair. A repetition then ends as unknown."""
        if self._row(IDEMPOTENCY_NAMESPACE, name) is None:
            self._add(self._record_put(name, _DESTROYED))

    def _is_too_old(self, key: IdempotencyKey) -> bool:
        since_ms = key.since_ms
        return 0 < since_ms < self._clock_ms - 1_000 * self._settings.kept_s(since_ms)

    def _repeated(
        self, write: AtomicWrite, key: IdempotencyKey, name: bytes, first: IdempotencyRecord
    ) -> Ruling:
        """Return the first outcome. A queued copy of a direct write makes its record last."""
        if key.is_queued and not first.is_queued:
            share = self._share_of(write, key)
            if (refusal := self._share_refusal(share, key)) is not None:
                return Ruling(refusal, has_to_wait=True)
            lasting = structs.replace(first, is_queued=True, site=site_mark(key))
            self._add(self._put(share, name, lasting))
        return Ruling(Outcome(Ending.ACKED, "", REPETITION, first.version, sums=first.sums))

    def _put(self, share: bytes, name: bytes, record: IdempotencyRecord) -> Put:
        """Return the write of a record, which the caller must accept. It counts for the share."""
        self._use(share, 1 + len(record.sums) // _SUMS_PER_RECORD, is_queued=record.is_queued)
        return self._record_put(name, record)

    def _record_put(self, name: bytes, record: IdempotencyRecord) -> Put:
        lifetime_s = IDEMPOTENCY_DIRECT_S + (2 * self._settings.keep_s if record.is_queued else 0)
        value = encode_record(record)
        return Put(IDEMPOTENCY_NAMESPACE, name, value, expires_in=lifetime_s, is_atomic=True)

    # --- shares

    def _use(self, share: bytes, records: int, *, is_queued: bool) -> None:
        self._used[share] += records
        _, self._lifetimes_s[share] = self._terms(is_queued=is_queued)

    def _terms(self, *, is_queued: bool) -> tuple[int, int]:
        """Return the size of a share, and the seconds in which time frees all of it."""
        settings = self._settings
        if is_queued:
            return settings.queued_max, settings.keep_s
        return settings.direct_max, IDEMPOTENCY_DIRECT_S

    def _charge(self, write: AtomicWrite, key: IdempotencyKey) -> tuple[bytes, IdempotencyKey]:
        """Return the share for a new record, and the idempotency key as which it counts.

        A till whose direct write gets no answer will queue it. So that record lasts long, too. It
        has a share of its own, because direct writes must never make the queue wait.
        """
        if key.may_be_queued:
            lasting = structs.replace(key, is_queued=True)
            share = self._share_of(write, lasting) + b"/direct"
            if self._share_refusal(share, lasting) is None:
                return share, lasting
        return self._share_of(write, key), key

    def _share_of(self, write: AtomicWrite, key: IdempotencyKey) -> bytes:
        namespace = write[0].namespace
        if namespace not in self._accounts:
            row = self._row(SYSTEM_NAMESPACE, namespace_key(namespace))
            self._accounts[namespace] = owner_in(row) or _NO_ACCOUNT
        return share_key(key, self._accounts[namespace])

    def _share_refusal(self, share: bytes, key: IdempotencyKey, records: int = 1) -> Outcome | None:
        limit, lifetime_s = self._terms(is_queued=key.is_queued)
        if share not in self._used:
            use = decode_record(self._row(IDEMPOTENCY_NAMESPACE, share), ShareUse) or ShareUse(0, 0)
            # After the correction of a clock that was ahead, the owner must not wait for that time.
            freed = abs(self._clock_ms - use.at_ms) * limit / (1_000 * lifetime_s)
            self._used[share] = max(0.0, min(use.records, limit) - freed)
        if self._used[share] + records <= limit:
            return None
        owner = f"the site {key.site}" if key.site else "the account"
        kind = "queued" if key.is_queued else "direct"
        return not_applied(
            "too_many_idempotency_keys",
            f"{owner} has used its share of {limit} idempotency keys of {kind} writes in "
            f"{lifetime_s} s. Wait, or raise it with `kvp2p cluster idempotency --{kind}-max`",
        )

    def share_puts(self) -> Iterator[Put]:
        """Yield the writes of the shares that this group has changed."""
        for share, lifetime_s in self._lifetimes_s.items():
            # The expiry seldom changes, which spares its index.
            expires_at = (self._clock_ms // 1_000 // lifetime_s + 2) * lifetime_s
            value = encode_record(ShareUse(self._used[share], self._clock_ms))
            yield Put(IDEMPOTENCY_NAMESPACE, share, value, expires_at=expires_at)
