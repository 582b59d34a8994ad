"""Stored records keep the fields of later releases, and a critical field disables its record."""

import json
from typing import Any

import pytest
from msgspec import field, structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.system_rows import Permission, Quota, Token, decode_value, encode_value
from kvp2p.core.data.unknown_fields import Record, later_format, require_supported, with_values
from kvp2p.core.errors import RequestError, StoreVersionError
from kvp2p.store.tables import meta
from kvp2p.version import __version__
from tests.core.data.samples import token
from tests.core.harness import ACCOUNT, SPACE
from tests.store.record_examples import META_VALUES, SYSTEM_ROWS

LATER = {"hours": [17, {"z": None, "a": 1.5}, 9], "note?": "\ud800"}
RECORDS = {
    name: example
    for name, example in SYSTEM_ROWS.items()
    if isinstance(example.record, Record)  # the leader and the voters are always written anew
}


def extended(record: Record, document: dict[str, Any], fields: dict[str, Any]) -> dict[str, Any]:
    """Add fields to the JSON of a record, and to that of each record inside it."""
    inner = {
        declared.encode_name: extended(value, document[declared.encode_name], fields)
        for declared in structs.fields(record)
        if isinstance(value := getattr(record, declared.name), Record)
    }
    return document | inner | fields


def later_token(**fields: object) -> Token:
    key, value = system_rows.encode_token(token(Permission.READ))
    return system_rows.decode_token(key, json.dumps(json.loads(value) | fields).encode())


@pytest.mark.parametrize("name", RECORDS)
def test_system_row_keeps_unknown_fields_at_each_depth(name: str) -> None:
    record, encode, decode = RECORDS[name]
    stored = extended(record, json.loads(encode(record)), LATER)
    decoded = decode(json.dumps(stored).encode())
    assert isinstance(decoded, Record)
    assert json.loads(encode(structs.replace(decoded))) == stored
    assert "hours" in decoded.critical_fields
    assert not any("note" in name for name in decoded.critical_fields)


@pytest.mark.parametrize("name", ["identity", "credentials", "enrolment", "edge_progress"])
def test_record_of_a_store_keeps_ignorable_fields_and_rejects_critical_ones(name: str) -> None:
    record, encode, decode = META_VALUES[name]
    stored = extended(record, json.loads(encode(record)), {"note?": 1})
    assert json.loads(encode(decode(json.dumps(stored).encode()))) == stored
    with pytest.raises(StoreVersionError, match=r"\('hours'\).*upgrade kvp2p"):
        meta.decode_field(meta.FIELDS[name], json.dumps(stored | {"hours": 1}).encode())


class Leaf(Record, frozen=True):
    size: int = field(name="size")


class Tree(Record, frozen=True):
    leaves: tuple[Leaf, ...] = field(name="leaves")


def test_critical_field_in_an_array_of_records_is_kept_and_named_in_the_error() -> None:
    stored = b'{"leaves":[{"size":1},{"hours":9,"size":2}]}'
    tree = decode_value(stored, Tree)
    assert tree is not None
    assert encode_value(tree) == stored
    require_supported(tree.leaves[0], "the leaf")
    with pytest.raises(RequestError, match=rf"the tree .*'leaves.hours'.* {__version__} .*upgrade"):
        require_supported(tree, "the tree")


@pytest.mark.parametrize(
    ("fields", "may_read"),
    [
        ({"note?": 1}, True),
        ({"permissions": ["queue", "read"], "only_in": {"queue": []}}, True),
        ({"permissions": ["queue"]}, False),
        ({"hours": [9, 17]}, False),
        ({"prefixes": [{"glob": "a*"}]}, False),
        ({"ancestors": [["a" * 16, 1, 2, 3]]}, False),
    ],
)
def test_token_permits_nothing_if_an_unknown_part_may_restrict_it(
    fields: dict[str, object], may_read: bool
) -> None:
    later = later_token(**fields)
    assert later.allows(Permission.READ, SPACE, ACCOUNT) == may_read
    reduced = later.within(frozenset({SPACE}))
    assert json.loads(encode_value(reduced)).items() >= fields.items()


def test_unreadable_value_stays_until_its_own_field_is_set() -> None:
    settings = system_rows.decode_settings(b'{"acknowledge":7,"voters":5}')
    for changed, stored in (
        (with_values(settings, voters=1), 7),
        (with_values(settings, acknowledge=Acknowledge.ALL), 2),
        (structs.replace(settings, acknowledge=Acknowledge.MAJORITY), 1),
    ):
        assert json.loads(encode_value(changed))["acknowledge"] == stored


@pytest.mark.parametrize(
    ("quota", "enforced"),
    [
        (b'{"keys":5,"note?":1}', 5),
        (b'{"keys":5,"reads":1}', 0),
        (b'{"keys":"5 a day"}', 0),
    ],
)
def test_account_with_an_unknown_limit_cannot_grow(quota: bytes, enforced: int) -> None:
    found: Quota = system_rows.decode_quota(b'{"name":"shop","quota":%b}' % quota)
    assert found.keys == enforced


def test_text_of_a_later_release_is_refused_with_both_formats() -> None:
    message = later_format("the cursor", 7, 1)
    assert message.startswith("the cursor has format 7, but kvp2p")
    assert message.endswith("only up to format 1; upgrade kvp2p on this node")
