"""The manifest of a backup: all fields are required and checked, and errors name the field."""

import json
from typing import Any

import pytest

from kvp2p.core.errors import StoreFormatError
from kvp2p.server.offline.backup import MANIFEST_BYTES, Manifest, StoredFile, decode_manifest

VALID = Manifest(
    cluster_version=1,
    values_kept_until_ms=0,
    made_by="0.1.0",
    made_at="2026-01-31T23:59:59Z",
    cluster_id="0123456789abcdef" * 2,
    node_id="fedcba9876543210" * 2,
    name="n1.rack-2",
    state_hash="00ff" * 8,
    other_members=2,
    files={
        "kvp2p.toml": StoredFile(bytes=0, blake2b="1a" * 32),
        "store.mdb": StoredFile(bytes=1 << 40, blake2b="3c" * 32),
    },
)
FIELDS = tuple(VALID.document())


def refusal(raw: bytes) -> str:
    with pytest.raises(StoreFormatError) as caught:
        decode_manifest(raw, "FILE")
    return str(caught.value)


def changed(**fields: Any) -> bytes:
    return json.dumps({**VALID.document(), **fields}).encode()


def test_manifest_is_decoded_as_it_was_encoded() -> None:
    raw = VALID.encode()
    assert len(raw) == MANIFEST_BYTES
    assert decode_manifest(raw, "FILE") == VALID
    assert json.loads(raw) == VALID.document()


@pytest.mark.parametrize("name", FIELDS)
def test_error_names_a_missing_field(name: str) -> None:
    document = VALID.document()
    del document[name]
    message = refusal(json.dumps(document).encode())
    assert f"missing required field `{name}`" in message
    assert message.startswith("FILE is not a kvp2p backup, or it is damaged")
    assert message.endswith("Use another backup")


@pytest.mark.long
@pytest.mark.parametrize(
    "value", [None, True, -1, 1.0, 1e400, 10**30, "", "x\n", "é" * 32, [], [1], {}, {"a": {}}]
)
@pytest.mark.parametrize("name", FIELDS)
def test_error_names_an_invalid_field(name: str, value: object) -> None:
    message = refusal(changed(**{name: value}))
    assert f"at `$.{name}" in message or (name == "files" and "(the files " in message)
    assert message.isprintable()
    assert len(message) < 500


FILES = VALID.document()["files"]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({**FILES, "kvp2p.toml": None}, "Expected `object`, got `null` - at `$.files[...]`"),
        ({**FILES, "kvp2p.toml": {"bytes": 1}}, "missing required field `blake2b`"),
        ({**FILES, "kvp2p.toml": {"blake2b": "1a" * 32}}, "missing required field `bytes`"),
        (
            {**FILES, "store.mdb": {"bytes": "1", "blake2b": "1a" * 32}},
            "Expected `int`, got `str` - at `$.files[...].bytes`",
        ),
        ({**FILES, "store.mdb": {"bytes": 1, "blake2b": "1A" * 32}}, "at `$.files[...].blake2b`"),
        (
            {**FILES, "store.mdb": {"bytes": 1, "blake2b": "1a" * 31}},
            "matching regex '^[0-9a-f]{64}",
        ),
        ({**FILES, "../outside": FILES["kvp2p.toml"]}, "'../outside'; a backup has kvp2p.toml"),
        (
            {"kvp2p.toml": FILES["kvp2p.toml"]},
            "the files are 'kvp2p.toml'; a backup has kvp2p.toml",
        ),
    ],
)
def test_invalid_file_list_is_refused(files: object, message: str) -> None:
    assert message in refusal(changed(files=files))


@pytest.mark.parametrize(
    "raw", [b"", b"null", b"[]", b"{}", b"[" * 8_000, b"\xff\xfe", bytes(8_192), b"9" * 8_000]
)
def test_invalid_manifest_is_refused_with_one_line(raw: bytes) -> None:
    message = refusal(raw.ljust(MANIFEST_BYTES))
    assert message.startswith(
        "FILE is not a kvp2p backup, or it is damaged or incomplete: its manifest is invalid ("
    )
    assert message.endswith(". Use another backup")
    assert message.isprintable()


@pytest.mark.long
def test_flipped_bit_is_refused_or_leaves_a_valid_manifest() -> None:
    """Flip each bit of the text. An accepted manifest must survive encoding and decoding."""
    text = VALID.encode().rstrip()
    passed = refused = 0
    for at in range(8 * len(text)):
        damaged = bytearray(text)
        damaged[at // 8] ^= 1 << at % 8
        try:
            manifest = decode_manifest(bytes(damaged), "FILE")
        except StoreFormatError:
            refused += 1
        else:
            assert manifest == decode_manifest(manifest.encode(), "FILE")
            passed += 1
    assert min(passed, refused) > 100
