"""Forward compatibility of stored JSON: records keep the fields that a later release has added.

A node may read a record from a later release. To ignore a new field could be unsafe, because it may
restrict a token, for example. So an unknown field is *critical*, and code that acts on a record
must first check for such fields. Only a field whose name ends with "?" is *ignorable*. A known
field with a value that this release cannot read is critical too.

A `Record` keeps its unknown fields and values, also those of the records inside it. They survive
`structs.replace`, so change a stored record only with that function. Only the conversions of this
module find unknown fields. So a record in a message must travel as the bytes of
`system_rows.encode_value`.

Source: the critical extensions of X.509 (RFC 5280, 2008, section 4.2).
"""

import json
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, ClassVar, Final

from msgspec import ValidationError, convert, field, structs, to_builtins

from kvp2p.core.errors import RequestError
from kvp2p.core.formats import MapStruct
from kvp2p.version import __version__

_IGNORABLE: Final = "?"
_UNKNOWN_KEY: Final = ""  # of the field `unknown`. No stored field may have this name
_SHOWN_CHARS_MAX: Final = 200


class Record(MapStruct, frozen=True, kw_only=True):
    """A stored JSON object that keeps the fields that this release does not know.

    unknown    their names, each with its value in JSON
    stand_ins  by key, the restrictive value that an optional field gets if its stored value is
               unreadable. Such a value in any other field makes the whole record invalid
    """

    stand_ins: ClassVar[Mapping[str, object]] = {}
    unknown: tuple[tuple[str, str], ...] = field(name=_UNKNOWN_KEY, default=())

    @property
    def critical_fields(self) -> tuple[str, ...]:
        """The names of its critical unknown fields, and of those in the records inside it."""
        own = [name for name, _ in self.unknown if not name.endswith(_IGNORABLE)]
        inner = [
            f"{key}.{name}"
            for key, attribute in _attributes(type(self)).items()
            for record in _records_in(getattr(self, attribute))
            for name in record.critical_fields
        ]
        return (*own, *inner)


def needs_upgrade(subject: str, record: Record) -> str:
    """Return the error message for a record with critical fields. `subject` names the record."""
    names = ", ".join(map(ascii, record.critical_fields))[:_SHOWN_CHARS_MAX]
    return (
        f"{subject} uses a feature of a later release ({names}), which kvp2p {__version__} does "
        "not support; upgrade kvp2p on this node, or use another node"
    )


def later_format(subject: str, found: int, newest: int) -> str:
    """Return the error message for a text, such as a cursor, that a later release has made."""
    return (
        f"{subject} has format {found}, but kvp2p {__version__} reads only up to format {newest}; "
        "upgrade kvp2p on this node"
    )


def require_supported(record: Record, subject: str) -> None:
    """Raise RequestError `upgrade_required` if a record has critical fields."""
    if record.critical_fields:
        raise RequestError("upgrade_required", needs_upgrade(subject, record))


def record_of[R: Record](document: dict[str, Any], kind: type[R]) -> R:
    """Convert a JSON object to a record. Raises ValueError if it is invalid."""
    attributes = _attributes(kind)
    known = {key: value for key, value in document.items() if key in attributes}
    try:
        return _with_unknown(convert(known, kind), document)
    except ValidationError:
        required = {key: value for key, value in known.items() if key not in kind.stand_ins}
    unreadable = [
        key
        for key in kind.stand_ins
        if key in known and not _is_valid(required | {key: known[key]}, kind)
    ]
    raw = {key: known.pop(key) for key in unreadable}
    readable = {key: value for key, value in document.items() if key not in raw}
    record = _with_unknown(convert(known, kind), readable)
    return structs.replace(
        record,
        unknown=tuple(sorted((*record.unknown, *_in_json(raw)))),
        **{attributes[key]: kind.stand_ins[key] for key in raw},
    )


def document_of(record: Record) -> dict[str, Any]:
    """Convert a record to a JSON object with sorted sets.

    An unreadable value is written back, unless its field no longer has the stand-in.
    """
    document: dict[str, Any] = to_builtins(record, order="sorted")
    _add_unknown(record, document)
    return document


def with_values[R: Record](record: R, **values: object) -> R:
    """Like `structs.replace`, but also overwrite an unreadable value with its own stand-in."""
    attributes = _attributes(type(record))
    unknown = tuple(pair for pair in record.unknown if attributes.get(pair[0]) not in values)
    return structs.replace(record, unknown=unknown, **values)


@cache
def _attributes(kind: type[Record]) -> dict[str, str]:
    """Return the Python names of the known fields, by their keys."""
    names = dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    del names[_UNKNOWN_KEY]
    return names


def _records_in(value: object) -> tuple[Record, ...]:
    """Return the value of a field as a tuple of records. It is empty for a value of other types."""
    if isinstance(value, tuple):
        return value if value and isinstance(value[0], Record) else ()
    return (value,) if isinstance(value, Record) else ()


def _inner(record: Record, document: dict[str, Any]) -> Iterator[tuple[str, list[tuple[Any, Any]]]]:
    """Yield each field that has records, with the pairs of a record and its JSON object."""
    for key, attribute in _attributes(type(record)).items():
        if key in document and (records := _records_in(getattr(record, attribute))):
            objects = [document[key]] if isinstance(document[key], dict) else document[key]
            yield attribute, list(zip(records, objects, strict=True))


def _with_unknown[R: Record](record: R, document: dict[str, Any]) -> R:
    changes: dict[str, object] = {}
    for attribute, pairs in _inner(record, document):
        records = tuple(_with_unknown(inner, part) for inner, part in pairs)
        is_single = isinstance(getattr(record, attribute), Record)
        changes[attribute] = records[0] if is_single else records
    if keys := document.keys() - _attributes(type(record)).keys():
        changes["unknown"] = _in_json({key: document[key] for key in keys})
    return structs.replace(record, **changes) if changes else record


def _add_unknown(record: Record, document: dict[str, Any]) -> None:
    document.pop(_UNKNOWN_KEY, None)
    for _, pairs in _inner(record, document):
        for inner, part in pairs:
            _add_unknown(inner, part)
    attributes = _attributes(type(record))
    for key, text in record.unknown:
        if key not in attributes or getattr(record, attributes[key]) == record.stand_ins[key]:
            document[key] = json.loads(text)


def _in_json(values: dict[str, Any]) -> tuple[tuple[str, str], ...]:
    return tuple((key, json.dumps(values[key], sort_keys=True)) for key in sorted(values))


def _is_valid(document: dict[str, Any], kind: type[Record]) -> bool:
    try:
        convert(document, kind)
    except ValidationError:
        return False
    return True
