"""The reader of large JSON files agrees with `json.loads`, wherever a read ends."""

import io
import json

import pytest

from kvp2p.tools.bulk.formats import large_json
from kvp2p.tools.bulk.formats.large_json import read_large_json

ENTRIES = r'[ {"key": "größe \ud83d\ude00 \" and more text", "n": [-Infinity, {}]}, 12.5e+10, null]'
DOCUMENTS = [ENTRIES, f'{{"count": 123456, "none": [ ],\n"kvs" : {ENTRIES}}} ', "{}", "7"]


def read(raw: bytes) -> object:
    return read_large_json(io.BytesIO(raw), list)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", DOCUMENTS)
def test_document_is_the_same_for_each_size_of_a_read(
    text: str, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = text.encode(encoding)
    for size in range(1, len(raw) + 1):
        monkeypatch.setattr(large_json, "_READ_BYTES", size)
        assert read(raw) == json.loads(text)


@pytest.mark.parametrize("text", DOCUMENTS)
def test_damaged_document_is_refused_unless_it_is_still_json(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_json, "_READ_BYTES", 3)
    for at in range(len(text) + 1):
        for rest in ("", text[at + 1 :], "," + text[at:]):
            raw = (text[:at] + rest).encode()
            try:
                expected = json.loads(raw)
            except json.JSONDecodeError as error:
                with pytest.raises(ValueError, match=rf": line {error.lineno} \(char {error.pos}"):
                    read(raw)
            else:
                assert read(raw) == expected


@pytest.mark.parametrize(
    ("head", "message"), [(b"[1,\n2,\nx", r"line 3 \(char 7\)"), (b'["', "exceeds the limit")]
)
def test_error_is_reported_without_reading_the_rest(
    head: bytes, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_json, "_READ_BYTES", 1)
    monkeypatch.setattr(large_json, "_ENTRY_CHARS_MAX", 100)
    stream = io.BytesIO(head + 1_000 * b" ")
    with pytest.raises(ValueError, match=message):
        read_large_json(stream, list)
    assert stream.tell() < 300


@pytest.mark.parametrize("read_bytes", [1, 1_000])
@pytest.mark.parametrize("text", ["[\n1   ,%s]", '{\n"":1,%s}', "[[\n1  ,%s]]"])
def test_error_for_a_trailing_comma_names_the_place_of_the_comma(
    text: str, read_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_json, "_READ_BYTES", read_bytes)
    with pytest.raises(ValueError, match=r"railing comma.*: line 2 \(char 6\)"):
        read((text % (50 * "\n")).encode())


@pytest.mark.parametrize(
    "entry", [r'"\ud800"', r'"\ud800\u0041"', r'"a\u0000b"', "9" * 30, "[1.0, 1e400]"]
)
def test_unusual_entry_is_read_unchanged(entry: str) -> None:
    assert repr(read(f"[{entry}]".encode())) == repr([json.loads(entry)])
