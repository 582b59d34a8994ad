"""Each kind of stored record has the bytes in `saved_records.txt`, and is read back from them.

If a test here fails, a format has changed. Gate the change by a new cluster version, and
replace the line in that file. System rows also travel on the wire and into archives.
No field of an example has its default, so the saved bytes have every name and position.
"""

from collections.abc import Iterator
from dataclasses import is_dataclass
from pathlib import Path

import msgspec
import pytest

from kvp2p.core.formats import ArrayStruct, MapStruct
from tests.store.record_examples import _PRESENT, EXAMPLES


@pytest.mark.parametrize("name", EXAMPLES)
def test_record_has_its_saved_bytes(name: str) -> None:
    lines = Path(__file__).with_name("saved_records.txt").read_text().splitlines()
    saved = dict(line.split(" ", 1) for line in lines)[name].encode()
    example = EXAMPLES[name]
    assert example.encode(example.record) == saved
    assert example.decode(saved) == example.record


def faults_in(value: object) -> Iterator[str]:
    """Find the parts of an example whose format is not declared, or not saved."""
    kind = type(value).__name__
    if isinstance(value, ArrayStruct | MapStruct):
        for field in msgspec.structs.fields(value):
            if field.name != "unknown" and getattr(value, field.name) == field.default:
                yield f"{kind}.{field.name} has its default"
            yield from faults_in(getattr(value, field.name))
    elif isinstance(value, msgspec.Struct) or is_dataclass(value):
        yield f"{kind} is neither an ArrayStruct nor a MapStruct"
    elif isinstance(value, tuple | list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from faults_in(item)


def test_examples_are_declared_structs_and_use_each_field() -> None:
    assert list(faults_in([example.record for example in _PRESENT.values()])) == []
