"""Counters as a feature of a run: clients increment keys in the namespaces of the sessions.

Keeps true: it raises an alarm unless each sum that a client gets or reads is the total of the
increments up to its version [C9]. Each increment has its own metadata. So the checkers can tell
that it is applied once, in the order of real time, and never after a refusal.
"""

from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Ending, Outcome, Put, encode_amount
from kvp2p.core.data.row import decode_row
from kvp2p.core.ids import Version
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.history import INCREMENT_MARK, Issued, content_of
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

_KEYS: Final = (b"counter 1", b"counter 2")
_BURST: Final = 3  # increments at the same time, so that they meet in the tail of the leader


class Counters(Feature):
    """The clients that count."""

    NAME = "counters"
    CHANCE = 0.3

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self._random = seeds.random("clients")
        self._increments: dict[str, Put] = {}  # by their content in the history
        self._seen: dict[tuple[RowKey, Version], set[bytes]] = {}  # the sums
        self._waiting = 0
        self._is_stopped = False

    def start(self) -> None:
        if self._is_stopped:
            return
        cluster, random = self.cluster, self._random
        cluster.schedule.after(random.uniform(0, 2) * SECOND, self.start)
        if not (cluster.alive() and self.stage.namespaces):
            return
        namespace = self.stage.namespaces[0]  # the oldest, so that a counter lives long
        for host in random.choices(cluster.alive(), k=_BURST):
            keys = random.sample(_KEYS, random.randint(1, len(_KEYS)))
            self._send(host, [self._new_increment((namespace, key)) for key in keys])

    def _new_increment(self, counter: RowKey) -> Put:
        amount = encode_amount(self._random.choice((1, 10, -1_000)))
        metadata = b"%s%d}" % (INCREMENT_MARK, len(self._increments))
        put = Put(*counter, amount, metadata, is_atomic=True, is_increment=True)
        self._increments[content_of(amount, metadata)] = put
        return put

    def _send(self, host: Host, puts: list[Put]) -> None:
        def ended(outcome: Outcome | None) -> None:
            self._waiting -= 1
            if outcome is not None and outcome.ending is Ending.ACKED and outcome.version:
                self.counts["increments"] += len(puts)
                for put, total in zip(puts, outcome.sums, strict=True):
                    self._seen.setdefault((put.row_key, outcome.version), set()).add(b"%d" % total)

        self._waiting += 1
        self.cluster.write(host, *puts, on_outcome=ended)

    def stop(self) -> None:
        self._is_stopped = True

    def is_idle(self) -> bool:
        return not self._waiting

    def recover(self) -> None:
        host = self.cluster.hosts[0]
        recorder = self.cluster.recorder
        if recorder.ledger.is_state_unknown():
            return
        self._read_all(host)
        amounts = {
            (put.row_key, bytes.fromhex(record.version)): int(put.value)
            for record in recorder.history
            if isinstance(record, Issued)
            and (put := self._increments.get(record.operation.content))
        }
        for (counter, version), sums in self._seen.items():
            total = sum(amounts.get((counter, at), 0) for at in recorder.ledger.branch(version))
            if sums != {b"%d" % total}:
                text = (
                    f"{counter[1]!r} was {sorted(sums)} at {version.hex()}, but the sum is {total}"
                )
                recorder.alarm(host, "C9", text)

    def _read_all(self, host: Host) -> None:
        with host.disk.store.read() as txn:
            for counter in dict.fromkeys(put.row_key for put in self._increments.values()):
                if (row := host.read_row(txn, *counter)) is not None:
                    entry = decode_row(*counter, row)
                    self._seen.setdefault((counter, entry.version), set()).add(entry.value)
