"""Errors can cross from one process to another."""

import pickle

import pytest

from kvp2p.client import OutcomeUnknown, Unavailable
from kvp2p.core.errors import (
    HandshakeRefused,
    KvError,
    RequestError,
    StoreBeyondRepair,
    StoreFull,
    ValueArriving,
    ValueUnavailable,
)
from kvp2p.core.ids import NamespaceId


@pytest.mark.parametrize(
    "error",
    [
        RequestError("bad_key", "too long", 512, 513),
        HandshakeRefused("self", "dialled itself", by_peer=True),
        StoreFull("full"),
        StoreBeyondRepair("its key ring"),
        Unavailable("no_leader", "no leader", 503, 1),
        OutcomeUnknown("timed out", 12.0),
    ],
    ids=lambda error: type(error).__name__,
)
def test_pickled_error_keeps_its_class_text_and_fields(error: KvError) -> None:
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301  the test has made these bytes
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_pickled_unavailable_value_keeps_its_reason() -> None:
    copy = pickle.loads(pickle.dumps(ValueUnavailable("no member answers")))  # noqa: S301  as above
    assert (copy.code, copy.reason) == ("value_unavailable", "no member answers")
    assert copy.message.endswith("its value: no member answers")


def test_arriving_value_is_unavailable_and_names_its_key() -> None:
    at = (NamespaceId(bytes(16)), b"k")
    error = ValueArriving(at)
    assert (error.code, error.at) == ("value_unavailable", at)
