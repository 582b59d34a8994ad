"""Lists and reads the keys of a namespace at Cloudflare.

Decides: which values are read in bulk, and which singly. A bulk read returns text. It is refused if
a value is binary or all are too large, may replace invalid bytes by U+FFFD, and drops a byte order
mark. The last loss is invisible, so only the exact mode avoids it.
Keeps true:
* A key counts as gone only if Cloudflare says so, or if it has expired.
* One page of the list, or one response with values, is in memory [I9].
In and out: `ListedKey` and `KeyWrite` out. The functions raise Failure.
"""

import json
import sys
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby, islice
from operator import itemgetter
from time import monotonic
from typing import Any, Final
from urllib.parse import quote, urlencode

from kvp2p.cli.bulk.from_cloudflare.api import (
    KEY_NOT_FOUND,
    CloudflareApi,
    error_of,
    header_of,
    open_api,
    refusal_of,
)
from kvp2p.cli.bulk.spool import Spool, SpooledList, sorted_on_disk
from kvp2p.cli.bulk.writes import KeyWrite, expires_too_soon
from kvp2p.cli.failures import REFUSED, Failure
from kvp2p.cli.output import count_progress, say, text_progress
from kvp2p.cli.reserved_keys import RESERVED_PREFIX, is_reserved
from kvp2p.client.status.wording import counted, shown_duration
from kvp2p.core.limits import BULK_GET_KEYS_MAX

ListedKey = tuple[str, Any, int | None]  # its name, metadata and expiry

_BULK_REFUSALS: Final = (400, 413, 414, 422)
# A refused read is split into groups of this size first. Then one binary value among 100 costs 21
# calls and not 101, and 100 of them cost 111.
_SMALL_GROUP_KEYS: Final = 10
_REMARK_INTERVAL_S: Final = 60  # for a log, which gets no progress line; guess


class CloudflareSource:
    """The keys with a prefix. `keys_read` counts those that `read` has handled."""

    def __init__(
        self, api: CloudflareApi, namespace_id: str, prefix: str, *, is_exact: bool
    ) -> None:
        self.api = api
        self.namespace_id = namespace_id.lower()
        self.prefix = prefix
        self.is_exact = is_exact
        self.keys_read = 0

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
                    line += f", about {shown_duration(1_000 * left_s)} left"
                show(line)
                if now - said_at >= _REMARK_INTERVAL_S and not sys.stderr.isatty():
                    say(line)
                    said_at = now

    def read(self, keys: Sequence[ListedKey], spool: Spool) -> list[KeyWrite]:
        """Return a write for each of up to 100 keys, in order. A missing key gets a delete."""
        found = self._read_singly(keys, spool) if self.is_exact else self._read_bulk(keys, spool)
        writes = [
            KeyWrite(each.key) if expires_too_soon(each.expires_at) else each for each in found
        ]
        self.keys_read += len(keys)
        return sorted(writes, key=itemgetter(0))

    def _read_bulk(self, keys: Sequence[ListedKey], spool: Spool) -> Iterator[KeyWrite]:
        request = {"keys": [key[0] for key in keys], "type": "text", "withMetadata": True}
        response = self.api.call("/bulk/get", request, expected=_BULK_REFUSALS)
        if response.status != 200:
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
                        yield KeyWrite(name)
                    case {"value": str(text), **fields} if _is_intact(text):
                        # Cloudflare may leave the expiry out here. The list has it too.
                        expires_at = _seconds(fields.get("expiration")) or listed_expiry
                        value = spool.add(text.encode())
                        yield KeyWrite(name, value, fields.get("metadata"), expires_at)
                    case _:
                        doubtful.append(key)
        yield from self._read_singly(doubtful, spool)

    def _read_singly(self, keys: Sequence[ListedKey], spool: Spool) -> Iterator[KeyWrite]:
        """The metadata comes from the list, because it would take a second call."""
        for name, metadata, listed_expiry in keys:
            response = self.api.call(f"/values/{quote(name, safe='')}", expected=(404,))
            if response.status == 200:
                with _parsing():
                    expires_at = _seconds(header_of(response, b"expiration")) or listed_expiry
                yield KeyWrite(name, spool.add(response.body), metadata, expires_at)
            elif error_of(response)[0] == KEY_NOT_FOUND:
                yield KeyWrite(name)
            else:
                raise refusal_of(response)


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
