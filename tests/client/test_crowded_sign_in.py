"""A caller without a token waits for members that are overloaded, but not for ever."""

from types import SimpleNamespace

import pytest

from kvp2p.client.errors import RequestFailed
from kvp2p.client.tokens import sign_in

LOGIN = sign_in.login_by_jwt(["http://127.0.0.1"], "pods", "jwt")
SIGNED_IN = (
    b'{"access_token":"kv_a","issued_token_type":"","token_type":"Bearer","expires_in":60,'
    b'"id":"1","subject":"job","version":""}'
)


def exchange(monkeypatch, codes, **options):
    """Refuse with each of these codes in turn. Return the seconds until the token or the error."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(
        sign_in, "time", SimpleNamespace(time=lambda: clock.now, monotonic=lambda: clock.now)
    )
    refusals = iter(codes)

    def ask_without_token(*_):
        yield from ()
        if code := next(refusals, None):
            raise RequestFailed(code, code)
        return SimpleNamespace(body=SIGNED_IN)

    nodes = SimpleNamespace(ask_without_token=ask_without_token)
    try:
        for pause in sign_in.exchange(nodes, LOGIN, {}, **options):
            clock.now += pause.seconds
    except RequestFailed as failure:
        return failure.code, clock.now
    return "ok", clock.now


@pytest.mark.parametrize(
    ("codes", "options", "outcome", "seconds"),
    [
        (["overloaded"] * 10, {}, "ok", (5, 40)),
        (["overloaded"] * 100, {}, "overloaded", (45, 49)),
        (["overloaded"], {"waits": False}, "overloaded", (0, 0)),
        (["sign_in_refused"], {}, "sign_in_refused", (0, 0)),
    ],
)
def test_only_overload_is_repeated(monkeypatch, codes, options, outcome, seconds):
    code, waited_s = exchange(monkeypatch, codes, **options)
    assert code == outcome
    assert seconds[0] <= waited_s <= seconds[1]
