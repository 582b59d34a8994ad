"""Sessions record the end of every write."""

import io
import random

import trio

from scripts.programs.outcome_client import open_client
from tests.chaos.clients.client_sessions import CLIENT, Probes, Session
from tests.chaos.journal import Journal
from tests.simulator.checkers.write_outcomes import check_outcomes_are_honest
from tests.simulator.history import Ended


async def test_write_of_a_cancelled_probe_is_recorded_as_unanswered() -> None:
    journal = Journal(io.StringIO(), are_clocks_right=True)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}"
    async with listener, open_client(url, config=CLIENT) as client, trio.open_nursery() as nursery:
        probes = Probes({"n1": Session(1, "a" * 32, {"n1": client}, journal, random.Random(1))})
        nursery.start_soon(probes.write_through, "n1")
        async with await listener.accept() as connection:
            assert await connection.receive_some()
            nursery.cancel_scope.cancel()
    assert list(check_outcomes_are_honest(journal.records)) == []
    assert [record.ending for record in journal.records if isinstance(record, Ended)] == ["lost"]
