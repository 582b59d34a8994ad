"""The files that `kvp2p import` reads: our own format, `.env`, and those of Consul, etcd and flagd.

Decides: which files are valid. The dumps are first translated to entries of our own format.
Keeps true: no key, value or expiry is silently changed or dropped. An unknown field may change what
an entry means, so it makes the file invalid, unless its name ends with "?". That is how our own
format grows: it has no version, because `wrangler kv bulk put` reads it too.
In and out: `read_items` yields the items in the order of their keys, reports what it skips, and
raises Failure. `bulk_file.py` writes our own format.

    kvp2p   [{"key", "value", "base64"?, "metadata"?, "headers"?, "expiration"?,
              "expiration_ttl"?, "delete_if_expired"?} or {"key", "delete": true}, ...]
            or a flat object: {KEY: a string, a number, true or false, ...}
    consul  [{"key", "flags", "value": base64}, ...]
    etcd    {"header", "count"?, "kvs"?: [{"key": base64, "value"?: base64, "lease"?, ...}, ...]}
            Fields that are 0 or empty are missing. etcd's HTTP API writes numbers as strings.
    flagd   {"flags": {KEY: definition, ...}, "$evaluators"?, "metadata"?, "$schema"?}
    env     NAME=VALUE, as in `env_file.py`. The prefix of the import and a name make a key.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from functools import partial
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, Final

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import EXPIRES_AT_MAX, EXPIRES_IN_MAX, TTL_SECONDS_MIN
from kvp2p.schema.status.wording import counted
from kvp2p.schema.validation.bulk_items import value_of
from kvp2p.schema.validation.json_text import encode_metadata, require_metadata_size
from kvp2p.schema.validation.key_validation import require_key
from kvp2p.schema.validation.value_headers import encode_headers
from kvp2p.tools.bulk.formats.directory import SkippedKeys, refuse_link_of_checkout
from kvp2p.tools.bulk.formats.env_file import read_variables
from kvp2p.tools.bulk.formats.flagd_file import flags_of
from kvp2p.tools.bulk.formats.large_json import JsonFraction, read_large_json, repeated_field
from kvp2p.tools.bulk.spool import Spool, SpooledList, open_spool, sorted_on_disk
from kvp2p.tools.bulk.writes import KeyWrite, sorted_writes
from kvp2p.tools.failures import usage
from kvp2p.tools.output import escaped, say
from kvp2p.tools.reserved_keys import RESERVED_PREFIX, is_reserved
from kvp2p.tools.standard_streams import DASH, open_input
from kvp2p.version import __version__


class DumpFormat(StrEnum):
    """The values of `--format`."""

    KVP2P = "kvp2p"
    CONSUL = "consul"
    ETCD = "etcd"
    FLAGD = "flagd"
    ENV = "env"


_FIELDS: Final = {
    DumpFormat.KVP2P: (
        "key",
        "value",
        "base64",
        "metadata",
        "headers",
        "expiration",
        "expiration_ttl",
        "delete_if_expired",
        "delete",
    ),
    DumpFormat.CONSUL: ("key", "flags", "value"),
    DumpFormat.ETCD: ("key", "value", "lease", "version", "create_revision", "mod_revision"),
}
_YEAR_10000: Final = 253_402_300_800  # in unix seconds; today's time in milliseconds is greater
# The other fields of a flat object wait in a spool. The other formats have fewer than ten.
_FIELDS_IN_MEMORY_MAX: Final = 100

Entry = Mapping[str, Any]


def read_items(
    file: Path,
    dump_format: DumpFormat,
    leases: str | None,
    prefix: str,
    now: float,
    spool: Spool,
    skipped: SkippedKeys,
) -> Iterator[KeyWrite]:
    """Check a whole file, and then yield its items, without those that expire before `now`.

    An expired item with `delete_if_expired` stays, because it deletes its key.
    If a key occurs twice, the last item wins, as at Cloudflare. `leases` is the option `--leases`.
    The values go into `spool`, and the keys that `--leases skip` leaves out into `skipped`.
    """
    if leases is not None and dump_format is not DumpFormat.ETCD:
        usage("--leases is only for --format etcd")
    if leases not in (None, "skip", "keep") and not _is_ttl(str(leases)):
        usage(f"--leases must be skip, keep, or a number of seconds, at least {TTL_SECONDS_MIN}")
    if file != DASH:
        refuse_link_of_checkout(file)
    counts: Counter[str] = Counter()
    entries = (
        _from_env(file, prefix)
        if dump_format is DumpFormat.ENV
        else _read_entries(file, dump_format, leases, skipped)
    )
    parsed = (_parse_item(*named, spool) for named in entries)
    for item, following in pairwise(chain(sorted_writes(parsed, spool), [None])):
        assert item is not None, "only the last one is"
        if is_reserved(item.key):
            counts["reserved"] += 1
        elif following is not None and following.key == item.key:
            counts["repeated"] += 1
        elif item.replaces or item.expires_in_s or (item.expires_at or EXPIRES_AT_MAX) > now:
            counts["late"] += (item.expires_at or 0) >= _YEAR_10000
            yield item
        else:
            counts["expired"] += 1
    if reserved := counts["reserved"]:
        say(f"Skipped, because keys that begin with {RESERVED_PREFIX} are reserved: {reserved}")
    if left_out := counts["repeated"]:
        count = "1 entry is" if left_out == 1 else f"{left_out} entries are"
        say(f"{count} skipped: a later entry has the same key")
    if left_out := counts["expired"]:
        count = "1 expired entry was" if left_out == 1 else f"{left_out} expired entries were"
        say(f"{count} skipped")
    if late := counts["late"]:
        say(
            f"Warning: {counted(late, 'key')} will expire after the year 9999."
            " An expiration is in seconds, not in milliseconds."
        )


def _read_entries(
    file: Path, dump_format: DumpFormat, leases: str | None, skipped: SkippedKeys
) -> Iterator[tuple[str, Entry]]:
    """Yield the entries of a file in our own format, each with its name for messages."""
    with open_spool() as texts:
        document, more_fields = _read_json(file, texts)
        if (found := _foreign_format(document)) not in (None, dump_format):
            usage(f"the file looks like a dump of {found}; use --format {found}")
        if dump_format is DumpFormat.ETCD:
            yield from _from_etcd(document, leases, skipped)
        elif dump_format is DumpFormat.CONSUL:
            yield from _from_consul(document)
        elif dump_format is DumpFormat.FLAGD:
            flags = flags_of(_with_empty_arrays(document))
            yield from (("a flag", {"key": key, "value": flag}) for key, flag in flags)
        elif isinstance(document, dict) and document:
            yield from _from_flat_object(document, more_fields)
        else:
            yield from _entries(document, dump_format)


def _is_ttl(text: str) -> bool:
    return text.isdecimal() and len(text) < 16 and int(text) >= TTL_SECONDS_MIN


def _read_json(file: Path, texts: Spool) -> tuple[object, Iterable[tuple[str, str]]]:
    """Return the document in a file, with a SpooledList for each array of entries.

    A large flat object lacks most of its fields. They are the second result.
    """
    more_fields: SpooledList[tuple[str, str]] = SpooledList(texts)
    first_names: list[str] = []

    def collect(entries: Iterator[object]) -> object:
        return SpooledList(texts, (_plain(entry) for entry in entries))

    def takes_field(name: str, value: object) -> bool:
        if len(first_names) < _FIELDS_IN_MEMORY_MAX or (text := _text_of(value)) is None:
            first_names.append(name)
            return False
        more_fields.append((name, text))
        return True

    with open_input(file) as stream:
        try:
            document = read_large_json(stream, collect, takes_field)
            _require_unique(chain(first_names, (name for name, _ in more_fields)))
        except OSError as error:
            usage(f"cannot read {stream.name}: {error.strerror}")
        except (ValueError, RecursionError) as error:
            advice = ". For a .env file, add --format env" if "env" in file.name.split(".") else ""
            usage(f"{stream.name} is not valid JSON: {error}{advice}")
    return document, more_fields


def _require_unique(names: Iterable[str]) -> None:
    for name, following in pairwise(sorted_on_disk(names, str)):
        if name == following:
            raise repeated_field(name)


def _plain(entry: object) -> object:
    return float(entry) if isinstance(entry, JsonFraction) else entry


def _with_empty_arrays(document: object) -> object:
    """A file of flagd has no arrays of entries. Its error names the type that it has found."""
    if isinstance(document, dict):
        return {
            name: [] if isinstance(value, SpooledList) else value
            for name, value in document.items()
        }
    return [] if isinstance(document, SpooledList) else document


def _foreign_format(document: object) -> DumpFormat | None:
    match [next(iter(document), None)] if isinstance(document, SpooledList) else document:
        case [{"key": _, "flags": _, "value": _}]:
            return DumpFormat.CONSUL
        case {"header": {"revision": _}}:
            return DumpFormat.ETCD
        case {"flags": dict()}:
            return DumpFormat.FLAGD
    return None


def _entries(array: object, dump_format: DumpFormat) -> Iterator[tuple[str, Entry]]:
    """Yield the objects of an array, each with its name for messages."""
    known = _FIELDS[dump_format]
    if not isinstance(array, SpooledList):
        usage("the file must contain a JSON array of objects with key and value")
    for number, entry in enumerate(array):
        if not isinstance(entry, dict):
            usage(f"entry {number} is not a JSON object")
        fields = {name: value for name, value in entry.items() if not name.endswith("?")}
        if (unknown := next((name for name in fields if name not in known), None)) is not None:
            usage(
                f"entry {number} has the unknown field {unknown[:80]!r}; the format {dump_format}"
                f" has only {', '.join(known)}. Rename or remove the field, or use another"
                f" --format. If a newer kvp2p than {__version__} wrote the file, use that one"
            )
        yield f"entry {number}", fields


def _text_of(value: object) -> str | None:
    """Return the value for a field of a flat object, or None if it cannot be one."""
    if isinstance(value, JsonFraction):
        return value.text
    if isinstance(value, int):
        return json.dumps(value)
    return value if isinstance(value, str) else None


def _from_flat_object(
    document: Entry, more_fields: Iterable[tuple[str, str]]
) -> Iterator[tuple[str, Entry]]:
    if "key" in document and document.keys() <= set(_FIELDS[DumpFormat.KVP2P]):
        usage("the file looks like a single entry; put it into a JSON array: [{...}]")
    for key, value in chain(document.items(), more_fields):
        if (text := _text_of(value)) is None:
            usage(
                f"the field {key[:80]!r} must be a string, a number, true or false. Make the "
                "object flat, or use a JSON array of objects with key and value"
            )
        yield "a field", {"key": key, "value": text}


def _from_env(file: Path, prefix: str) -> Iterator[tuple[str, Entry]]:
    for number, name, value in read_variables(file):
        yield f"line {number}", {"key": prefix + name, "value": value}


def _from_consul(document: object) -> Iterator[tuple[str, Entry]]:
    flagged = 0
    for where, entry in _entries(document, DumpFormat.CONSUL):
        if type(flags := entry.get("flags")) is not int:
            usage(f"{where} has no number in flags, so `consul kv export` did not write this file")
        flagged += bool(flags)
        yield where, {**entry, "base64": True, "metadata": {"flags": flags} if flags else None}
    if flagged:
        say(f'The flags of {counted(flagged, "key")} become the metadata {{"flags": N}}')


def _from_etcd(
    document: object, leases: str | None, skipped: SkippedKeys
) -> Iterator[tuple[str, Entry]]:
    if not isinstance(document, dict) or _foreign_format(document) is not DumpFormat.ETCD:
        usage("the file is not the output of `etcdctl get --prefix PREFIX -w json`")
    entries = partial(_entries, document["kvs"], DumpFormat.ETCD) if "kvs" in document else tuple
    total = with_value = leased = 0
    for _, entry in entries():
        total += 1
        with_value += "value" in entry
        leased += _has_lease(entry)
    if (count := str(document.get("count", 0))) != str(total):
        usage(
            f"the dump has only {total} of {escaped(count[:20])} keys;"
            " make it again without --limit and --count-only"
        )
    if total and not with_value:
        usage(
            "the dump has no values; make it again without --keys-only."
            ' If all values are really empty, add "value": "" to one entry'
        )
    if leased and leases is None:
        usage(
            f"the dump has {counted(leased, 'key')} with a lease, and does not say when a"
            " lease ends. Add --leases skip, --leases keep (for ever), or --leases SECONDS"
        )
    if leased and leases == "skip":
        say(f"Skipped, because they have a lease: {leased}")
    ttl = int(leases) if leases is not None and _is_ttl(leases) else None
    for where, entry in entries():
        is_skipped = _has_lease(entry) and leases == "skip"
        try:
            raw = value_of({"value": entry.get("key"), "base64": True})
            key = raw.decode(errors="surrogateescape" if is_skipped else "strict")
        except RequestError, UnicodeDecodeError:
            usage(f"{where}: the key must be UTF-8, encoded in base64; leave this key out")
        if is_skipped:
            skipped.keys.add(key)
            continue
        value = {"value": entry.get("value", ""), "base64": True}
        yield where, {"key": key, **value, "expiration_ttl": ttl if _has_lease(entry) else None}


def _has_lease(entry: Entry) -> bool:
    return entry.get("lease", 0) not in (0, "0")


def _parse_item(where: str, entry: Entry, spool: Spool) -> KeyWrite:
    key = entry.get("key")
    value = entry.get("value")
    metadata = entry.get("metadata")
    if is_delete := _is_true(entry, "delete", where):
        if set(entry) != {"key", "delete"}:
            usage(f"{where} is a delete, so it must have a key and no other field")
        value = ""
    if not isinstance(key, str) or not key or not isinstance(value, str):
        usage(f"{where} must have a key and a value; both are strings, and the key is not empty")
    where = f"{where}, key {escaped(key[:80])!r}"
    try:
        require_key(key.encode())
        value.encode()  # `value_of` would replace an unpaired surrogate
        raw = value_of({**entry, "value": value})
        encode_headers(entry.get("headers"))
        if metadata is not None:
            require_metadata_size(encode_metadata(metadata))
    except UnicodeEncodeError:
        usage(f"{where}: unpaired surrogates are not valid Unicode")
    except RequestError as error:
        usage(f"{where}: {error.message}")
    except ValueError as error:
        usage(f"{where}: the metadata is not valid JSON: {error}")
    return KeyWrite(
        key,
        None if is_delete else spool.add(raw),
        metadata,
        _seconds_of(entry, "expiration", 1, EXPIRES_AT_MAX, where),
        _seconds_of(entry, "expiration_ttl", TTL_SECONDS_MIN, EXPIRES_IN_MAX, where),
        replaces=_is_true(entry, "delete_if_expired", where),
        headers=entry.get("headers"),
    )


def _is_true(entry: Entry, name: str, where: str) -> bool:
    if not isinstance(flag := entry.get(name, False), bool):
        usage(f"{where}: {name} must be true or false")
    return flag


def _seconds_of(entry: Entry, name: str, least: int, most: int, where: str) -> int | None:
    """Return a field in whole seconds, or None if it is missing. Drop a fraction, like the API."""
    seconds = entry.get(name)
    if seconds is None:
        return None
    if type(seconds) not in (int, float) or not least <= seconds <= most:
        usage(f"{where}: {name} must be a number of seconds from {least} to {most}")
    return int(seconds)
