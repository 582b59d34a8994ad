"""Lists and reads the keys of a namespace at Cloudflare.

Decides: which values are read in bulk, and which singly. A bulk read returns text. It is refused if
a value is binary or all are too large, may replace invalid bytes by U+FFFD, and drops a byte order
mark. The last loss is invisible, so only the exact mode avoids it.
Keeps true:
* A listed key counts as gone only if it has expired, or if a later list lacks it too. A read may
  miss a key that exists, and Cloudflare's firewall refuses some names in a URL, such as `a..b`.
* One page of the list, or one response with values, is in memory [I9].
In and out: `ListedKey` and `KeyWrite` out. The functions raise Failure.
"""

import heapq
import json
import math
import sys
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby, islice
from operator import itemgetter
from time import monotonic
from typing import Any, Final, cast
from urllib.parse import quote, urlencode

from kvp2p.core.limits import BULK_GET_KEYS_MAX
from kvp2p.schema.status.wording import counted, format_duration
from kvp2p.tools.bulk.from_cloudflare.api import (
    KEY_NOT_FOUND,
    CloudflareApi,
    error_of,
    header_of,
    open_api,
    refusal_of,
)
from kvp2p.tools.bulk.spool import Spool, SpooledList, sorted_on_disk
from kvp2p.tools.bulk.writes import KeyWrite, expires_too_soon
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import count_progress, escaped, say, text_progress
from kvp2p.tools.reserved_keys import RESERVED_PREFIX, is_reserved

ListedKey = tuple[str, Any, int | None]  # its name, metadata and expiry

_BULK_REFUSALS: Final = (400, 403, 413, 414, 422)
# A refused read is split into groups of this size first. Then one binary value among 100 costs 21
# calls and not 101, and 100 of them cost 111.
_SMALL_GROUP_KEYS: Final = 10
_LIST_AGE_S_MAX: Final = 65  # Cloudflare documents 60 s, until lists and reads show a change
_NAMES_IN_JSON_MAX: Final = 1_000  # stderr has all
_REMARK_INTERVAL_S: Final = 60  # for a log, which gets no progress line; guess


class CloudflareSource:
    """The keys with a prefix. `keys_read` counts those that have a value or are gone."""

    def __init__(
        self, api: CloudflareApi, namespace_id: str, prefix: str, *, is_exact: bool
    ) -> None:
        self.api = api
        self.namespace_id = namespace_id.lower()
        self.prefix = prefix
        self.is_exact = is_exact
        self.keys_read = 0
        self._missed_at = -math.inf  # the last read that has not found a listed key

    def list_keys(self, spool: Spool) -> SpooledList[ListedKey]:
        """Return all keys but the reserved ones, in order, and each once."""
        keys: SpooledList[ListedKey] = SpooledList(spool)
        reserved = 0
        for name, same in groupby(sorted_on_disk(self._listed(), itemgetter(0)), itemgetter(0)):
            if is_reserved(name):
                reserved += 1
            else:
                keys.append(next(same))
        if reserved:
            say(f"Skipped, because keys that begin with {RESERVED_PREFIX} are reserved: {reserved}")
        return keys

    def _listed(self) -> Iterator[ListedKey]:
        cursor = ""
        with count_progress("listing", None) as advance:
            while True:
                query = {"limit": "1000", "prefix": self.prefix, "cursor": cursor}
                given = {name: value for name, value in query.items() if value}
                response = self.api.call(f"/keys?{urlencode(given, quote_via=quote)}")
                with _parsing():
                    page = json.loads(response.body)
                    cursor = page["result_info"].get("cursor")
                    keys = [
                        (key["name"], key.get("metadata"), _seconds(key.get("expiration")))
                        for key in page["result"]
                        if key["name"].startswith(self.prefix)
                    ]
                for key in keys:
                    advance()
                    yield key
                if not cursor:  # an empty page does not end the list
                    return

    def groups(self, keys: SpooledList[ListedKey]) -> Generator[list[ListedKey]]:
        """Yield the keys for each `read`, and show the progress."""
        waiting = iter(keys)
        done = 0
        began_at = said_at = monotonic()
        with text_progress() as show:
            show(f"0 of {counted(len(keys), 'key')} read")
            while group := list(islice(waiting, BULK_GET_KEYS_MAX)):
                yield group
                done += len(group)
                now = monotonic()
                left_s = round((now - began_at) / done * (len(keys) - done))
                line = f"{done} of {len(keys)} keys read"
                if left_s > 1:
                    line += f", about {format_duration(1_000 * left_s)} left"
                show(line)
                if now - said_at >= _REMARK_INTERVAL_S and not sys.stderr.isatty():
                    say(line)
                    said_at = now

    def read(self, keys: Sequence[ListedKey], spool: Spool) -> list[KeyWrite]:
        """Return the writes for up to 100 keys, in order. An expired key gets a delete.

        A key that cannot be read gets no write. Pass it to `settle` later.
        """
        found = self._read_singly(keys, spool) if self.is_exact else self._read_bulk(keys, spool)
        writes = [
            KeyWrite(each.key) if expires_too_soon(each.expires_at) else each for each in found
        ]
        self.keys_read += len(writes)
        return sorted(writes, key=itemgetter(0))

    def settle(
        self, unread: SpooledList[str], spool: Spool
    ) -> tuple[SpooledList[ListedKey], SpooledList[str]]:
        """List again. Return those of the sorted `unread` keys that exist, and the gone ones."""
        existing: SpooledList[ListedKey] = SpooledList(spool)
        gone: SpooledList[str] = SpooledList(spool)
        if not unread:
            return existing, gone
        say(f"Listing again, because {counted(len(unread), 'key')} could not be read.")
        if (wait_s := self._missed_at + _LIST_AGE_S_MAX - monotonic()) > 0:
            self.api.postpone(math.ceil(wait_s), "a list may still show a deleted key")
        # Of equal names, the merge yields the unread one first.
        both = heapq.merge(((name,) for name in unread), self.list_keys(spool), key=itemgetter(0))
        for name, (first, *listed) in groupby(both, itemgetter(0)):
            if len(first) == 1 and listed:
                existing.append(cast("ListedKey", listed[0]))
            elif len(first) == 1:
                gone.append(name)
        self.keys_read += len(gone)
        return existing, gone

    def _missing(self, key: ListedKey) -> Iterator[KeyWrite]:
        """Yield a delete for a key that a read has not found, but only if it has expired."""
        if expires_too_soon(key[2]):
            yield KeyWrite(key[0])
        else:
            self._missed_at = monotonic()

    def _read_bulk(
        self, keys: Sequence[ListedKey], spool: Spool, *, is_last_try: bool = False
    ) -> Iterator[KeyWrite]:
        request = {"keys": [key[0] for key in keys], "type": "text", "withMetadata": True}
        response = self.api.call("/bulk/get", request, expected=_BULK_REFUSALS)
        if response.status != 200:
            if is_last_try:
                return
            if len(keys) <= _SMALL_GROUP_KEYS:
                yield from self._read_singly(keys, spool)
                return
            for start in range(0, len(keys), _SMALL_GROUP_KEYS):
                yield from self._read_bulk(keys[start : start + _SMALL_GROUP_KEYS], spool)
            return
        with _parsing():
            values = json.loads(response.body.decode(errors="replace"))["result"]["values"]
        doubtful = []
        for key in keys:
            name, _, listed_expiry = key
            with _parsing():
                match values.get(name, "missing"):
                    case None | {"value": None}:
                        yield from self._missing(key)
                    case {"value": str(text), **fields} if _is_intact(text):
                        # Cloudflare may leave the expiry out here. The list has it too.
                        expires_at = _seconds(fields.get("expiration")) or listed_expiry
                        value = spool.add(text.encode())
                        yield KeyWrite(name, value, fields.get("metadata"), expires_at)
                    case _:
                        doubtful.append(key)
        if not is_last_try:
            yield from self._read_singly(doubtful, spool)

    def _read_singly(self, keys: Sequence[ListedKey], spool: Spool) -> Iterator[KeyWrite]:
        """The metadata comes from the list, because it would take a second call."""
        for key in keys:
            name, metadata, listed_expiry = key
            response = self.api.call(f"/values/{quote(name, safe='')}", expected=(403, 404))
            code, _ = (None, "") if response.status == 200 else error_of(response)
            if response.status == 200:
                with _parsing():
                    expires_at = _seconds(header_of(response, b"expiration")) or listed_expiry
                yield KeyWrite(name, spool.add(response.body), metadata, expires_at)
            elif code == KEY_NOT_FOUND:
                yield from self._missing(key)
            elif response.status != 403 or (code is not None and ".." not in name):
                raise refusal_of(response)  # the firewall sends a page, and no code
            elif not self.is_exact:  # a bulk read has the name in its body
                yield from self._read_bulk([key], spool, is_last_try=True)


def unread_among(keys: Sequence[ListedKey], writes: Sequence[KeyWrite]) -> list[str]:
    """Return the names of the keys for which `read` has returned no write."""
    read = {write.key for write in writes}
    return [name for name, _, _ in keys if name not in read]


def unreadable(names: SpooledList[str]) -> Failure:
    """Name the keys that a second read has not returned either, and return the failure."""
    count = len(names)
    say("Cloudflare lists these keys, but answers their reads with 404 or 403:")
    for name in names:
        say(f"  {escaped(name)}")
    return Failure(
        REFUSED,
        "cloudflare_unreadable",
        f"{counted(count, 'key')} at Cloudflare cannot be read",
        "Cloudflare's API refuses some names, such as those with two dots in a row. A Worker can "
        "read them. Save such a value, delete its key at Cloudflare, and put it here at the end.",
        {"unreadable": list(islice(names, _NAMES_IN_JSON_MAX))},
    )


@contextmanager
def open_source(
    namespace_id: str, prefix: str, own_token: str | None, *, is_exact: bool
) -> Iterator[CloudflareSource]:
    """Yield a source with the credentials of wrangler's variables. It has made no call yet."""
    with open_api(namespace_id, own_token) as api:
        yield CloudflareSource(api, namespace_id, prefix, is_exact=is_exact)


def _is_intact(text: str) -> bool:
    """Return whether a text has neither U+FFFD nor a lone surrogate. Both mean lost bytes."""
    try:
        return "\ufffd".encode() not in text.encode()
    except UnicodeEncodeError:
        return False


def _seconds(expiration: Any) -> int | None:
    return int(float(expiration)) if expiration else None


@contextmanager
def _parsing() -> Iterator[None]:
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        message = f"the response is not in the format of Cloudflare's API ({error!r:.100})"
        advice = "Check CLOUDFLARE_API_BASE_URL, or unset it."
        raise Failure(REFUSED, "cloudflare_refused", message, advice) from error
