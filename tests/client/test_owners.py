"""A connection is used only by the process and the event loop that opened it."""

import asyncio

import anyio
import pytest

from kvp2p import AsyncClient, Client
from kvp2p.client import Unavailable
from tests.client.programs import printed_by
from tests.client.rig import NOWHERE

pytestmark = pytest.mark.slow

# The programs run in a new interpreter, because the process of the tests has threads.
CALLS = """
import os, sys, kvp2p
from kvp2p.client import ConditionFailed

space = sys.argv[1]
client = kvp2p.Client(retry_s=60, timeout_s=60)
for child in range(4):
    client.put(space, f"key{child}", f"value{child}")
for child in range(4):
    if not os.fork():
        for _ in range(100):
            assert client.get(space, f"key{child}") == b"value%d" % child
            try:
                client.put(space, f"key{child}", "new", if_exists=False)
            except ConditionFailed:
                continue
            raise AssertionError("a refused write was reported as stored")
        client.close()
        sys.exit()
print([os.wait()[1] for _ in range(4)], client.get(space, "key0"))
"""

WATCH = """
import os, sys, kvp2p

space = sys.argv[1]
client = kvp2p.Client(retry_s=60)
events = client.watch(space)
assert next(events).event == "ready"
is_parent = os.fork()
if is_parent:
    for number in range(20):
        client.put(space, f"{number:02}", "")
    client.put(space, "last", "")
keys = []
while "last" not in keys:
    keys += filter(None, [next(events).key])
assert keys == [*(f"{number:02}" for number in range(20)), "last"], keys
events.close()
client.close()
if is_parent:
    print(os.wait()[1])
"""


@pytest.mark.long
def test_children_of_fork_get_only_their_own_responses(space: str) -> None:
    assert printed_by(CALLS, space) == "[0, 0, 0, 0] b'value0'\n"


def test_parent_and_child_both_get_every_event_of_a_watch(space: str) -> None:
    assert printed_by(WATCH, space) == "0\n"


def test_async_client_works_in_several_event_loops(admin: Client, space: str) -> None:
    client = AsyncClient(retry_s=0)
    with asyncio.Runner() as first, asyncio.Runner() as second:
        first.run(client.put(space, "key", "first"))
        second.run(client.put(space, "key", "second"))
        assert first.run(client.get(space, "key")) == b"second"
        for runner in (first, second):
            runner.run(client.aclose())


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_async_client_keeps_no_connections_of_ended_event_loops(backend: str) -> None:
    client = AsyncClient(NOWHERE, retry_s=0)
    for _ in range(3):
        with pytest.raises(Unavailable):
            anyio.run(client.get, "space", "key", backend=backend)
    assert len(client._async_transports) == 1
