"""The declared shapes of messages and stored records: tags, positions, keys, types and limits.

An older node also reads what a newer one writes. So a limit must not widen either, and an array
that refuses unknown fields must not get another one. The saved bytes of the tests show the rest,
such as two fields of one type that have changed places.
"""

from typing import Final, get_args

import msgspec
from msgspec import inspect

from kvp2p.core.data.operations import Operation
from tests.core.wire.saved_formats import FORMATS
from tests.interface.facts import Facts
from tests.store.record_examples import EXAMPLES

_LIMITS: Final = ("ge", "gt", "le", "lt", "min_length", "max_length", "pattern")


def formats() -> Facts:
    """Return the facts of all messages between nodes, and of all records."""
    facts = Facts()
    for protocol, described in FORMATS.items():
        if protocol != "socket":  # its messages never leave the processes of one release
            for kind in described.kinds:
                if kind not in get_args(Operation):  # these are parts of a message
                    add_format(facts, kind, f"{protocol} message")
    for name, example in EXAMPLES.items():
        if isinstance(example.record, msgspec.Struct):
            add_format(facts, type(example.record), f"{name} record")
    return facts


def add_format(facts: Facts, kind: type, name: str) -> None:
    """Add the facts of a Struct. Its tag, if it has one, becomes a part of the subject."""
    _add(facts, inspect.type_info(kind), name)


def _add(facts: Facts, kind: inspect.Type, subject: str) -> None:
    if isinstance(kind, inspect.Metadata):
        _add(facts, kind.type, subject)
    elif isinstance(kind, inspect.UnionType):
        for member in kind.types:
            _add(facts, member, subject)
    elif isinstance(kind, inspect.StructType):
        _add_struct(facts, kind, subject)
    elif isinstance(kind, inspect.EnumType):
        facts.add(subject, values=[member.value for member in kind.cls])
    elif isinstance(kind, inspect.LiteralType):
        facts.add(subject, values=kind.values)
    else:
        name = type(kind).__name__.removesuffix("Type").lower()
        limits = {limit: getattr(kind, limit) for limit in _LIMITS if hasattr(kind, limit)}
        shown = " ".join(f"{limit}={value}" for limit, value in limits.items() if value is not None)
        facts.add(subject, accepts=[name], **({f"{name} limit": shown or "none"} if limits else {}))
        parts = {
            "key": getattr(kind, "key_type", None),
            "each": getattr(kind, "item_type", None) or getattr(kind, "value_type", None),
        }
        parts |= {f"item {at}": part for at, part in enumerate(getattr(kind, "item_types", ()))}
        for place, part in parts.items():
            if part is not None:
                _add(facts, part, facts.add(subject, place, required=place.startswith("item")))


def _add_struct(facts: Facts, kind: inspect.StructType, subject: str) -> None:
    subject = facts.add(
        subject if kind.tag is None else f"{subject} with tag {kind.tag}",
        accepts=["array" if kind.array_like else "map"],
        fields=len(kind.fields) if kind.forbid_unknown_fields else "may grow",
    )
    for at, field in enumerate(kind.fields):
        place = f"item {at}" if kind.array_like else field.encode_name
        if place:  # a field without a key is not stored
            # The default of a Struct that may grow would grow with it. Its fields have their own.
            may_grow = (
                isinstance(field.type, inspect.StructType)
                and field.type.array_like
                and not field.type.forbid_unknown_fields
            )
            has_default = field.default not in (msgspec.NODEFAULT, msgspec.UNSET) and not may_grow
            default = repr(msgspec.to_builtins(field.default)) if has_default else None
            own = facts.add(subject, place, required=field.required, default=default)
            _add(facts, field.type, own)
