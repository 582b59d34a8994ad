"""The check of each value that a client of `scripts/chaos --preset bucket` reads."""

import pytest

from tests.chaos.clients.bucket_clients import KeyHistory, value_of

THIRD = value_of("a", 3)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (None, "is absent"),
        (THIRD[:-1], "no client has written"),
        (THIRD[:50] + value_of("a", 4)[50:], "no client has written"),
        (value_of("b", 3), "no client has written"),
        (value_of("a", 5), "no client has written"),
        (value_of("a", 4), "whose write was refused"),
        (value_of("a", 2), "value 2 after value 3"),
    ],
    ids=["absent", "short", "mixed", "of another key", "not sent", "refused", "older"],
)
def test_wrong_value_is_found(value: bytes | None, problem: str) -> None:
    history = KeyHistory("a")
    place = ("n1", 0)
    history.sent = 4
    history.refused = {4}
    assert history.judge(THIRD, 0, place) == ""
    assert problem in history.judge(value, history.shown[place], place)
