"""Saved bytes of each kind of message, so that no format changes by accident.

A line of `saved_messages.txt` has a protocol, the bytes in hex, and the message that they mean.
After renaming a field, change only the last column. The bytes of a release never change.
"""

import re

import pytest

from tests.core.wire.saved_formats import FORMATS, saved


@pytest.mark.parametrize("protocol", FORMATS)
def test_saved_bytes_keep_their_meaning(protocol: str) -> None:
    for data, meaning in saved(protocol).items():
        message = FORMATS[protocol].decode(data)
        assert repr(message) == meaning
        assert FORMATS[protocol].encode(message) == data


@pytest.mark.parametrize("protocol", FORMATS)
def test_each_kind_of_message_has_saved_bytes(protocol: str) -> None:
    names = set(re.findall(r"(\w+)\(", " ".join(saved(protocol).values())))
    assert {kind.__name__ for kind in FORMATS[protocol].kinds} <= names
