"""Sales as a feature of a run: tills repeat their writes, and head office books the receipts.

Decides: the shares and the lifetime of the records, and where and how often a sale is sent. A till
repeats it after each outcome but an acknowledgement, and often after that, as if it were lost. A
queued sale goes to edges and to members.
Keeps true: a sale enters the history as one write with its true outcome. So the checkers of the
members judge its condition and its values. `books.py` judges the totals.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Final

from msgspec import structs

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, encode_cluster_version
from kvp2p.core.data.idempotency import IDEMPOTENCY_SETTINGS_KEY, IdempotencySettings
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    Ending,
    IdempotencyKey,
    Operation,
    Outcome,
    Put,
    encode_amount,
)
from kvp2p.core.data.row import decode_row
from kvp2p.core.data.system_rows import Permission, Token, encode_token, encode_value, hash_token
from kvp2p.core.edges.events import CallerWrite
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import IDEMPOTENCY_DIRECT_S, WRITE_DEADLINE_MS
from kvp2p.core.member.events import Write
from kvp2p.version import CLUSTER_VERSIONS
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.feature import KEPT, Edges
from tests.simulator.features.edges.hosts import EdgeHost, OnOutcome
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.features.sales.books import DIGITS, Answer, Books, Sale
from tests.simulator.history import INCREMENT_MARK, NO_DEADLINE_MS, Ended, Invoked, Record
from tests.simulator.observers.recorder import to_requested
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND

_THINK_MS: Final = 500
_ATTEMPTS_MAX: Final = 8
_WRITES_FROM: Final = 4_000_000  # above the numbers of all other clients
_TOKEN: Final = "token of the tills"
_TABLES: Final = (b"key 0", b"key 1")  # a sale may need one to be free, or taken


class Sales(Feature):
    """The tills, and head office."""

    NAME = "sales"
    CHANCE = 0.5
    KINDS = ("small_shares", "short_records")

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self._random = seeds.random("tills")
        self._sales: list[Sale] = []
        self._invoked: dict[Sale, Invoked] = {}
        self._settings = IdempotencySettings()
        self._direct_s = IDEMPOTENCY_DIRECT_S
        if "short_records" in self.kinds:
            self._direct_s = self._random.choice((3, 10))
            self._settings = self._settings.changed(self._random.choice((3, 20)), 0)
        self._waiting = 0
        self._is_stopped = False

    @property
    def _edges(self) -> Edges | None:
        edges = self.stage.features.get(Edges.NAME)
        return edges if isinstance(edges, Edges) else None

    def boot(self) -> None:
        cluster = self.cluster
        cluster.for_each_host(lambda host: setattr(host, "direct_record_s", self._direct_s))
        cluster.commit(CreateNamespace(KEPT, cluster.account, "kept"))
        token_hash = hash_token(_TOKEN)
        token = Token(
            token_hash=token_hash,
            token_id=token_hash.hex()[:16],
            name=_TOKEN,
            account=cluster.account,
            permissions=frozenset({Permission.READ, Permission.WRITE}),
            namespaces=None,
            expires_at=0,
            created_ms=0,
        )
        cluster.commit(Put(SYSTEM_NAMESPACE, *encode_token(token)))
        if self._edges is None:  # otherwise their administrator finalizes
            version = encode_cluster_version(CLUSTER_VERSIONS.newest)
            cluster.commit(Put(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, version))
        else:
            self._edges.callers.promises.record_keep_s = self._settings.keep_s
        small = {"direct_max": 10, "queued_max": 10} if "small_shares" in self.kinds else {}
        self._set(structs.replace(self._settings, **small))

    def _set(self, settings: IdempotencySettings) -> None:
        if self.kinds:
            value = encode_value(settings)
            self.cluster.commit(Put(SYSTEM_NAMESPACE, IDEMPOTENCY_SETTINGS_KEY, value))

    def start(self) -> None:
        if self._is_stopped:
            return
        cluster, random = self.cluster, self._random
        cluster.schedule.after(random.expovariate(1 / _THINK_MS) * MS, self.start)
        chance = random.random()
        if chance < 0.2 and self._sales and cluster.alive():
            booked = random.choice(self._sales[-3:]).operations[:-1]
            key = booked[0].key if booked else random.choice(_TABLES)
            cluster.write(random.choice(cluster.alive()), Delete(KEPT, key))
            return
        last = self._sales[-1] if self._sales else None
        may_reuse = last and not last.twin and len(self._sales) % DIGITS
        self._attempt(self._new_sale(last if may_reuse and chance > 0.9 else None), _ATTEMPTS_MAX)

    def _new_sale(self, twin: Sale | None) -> Sale:
        random, index = self._random, len(self._sales)
        number = _WRITES_FROM + index
        amount, mark = encode_amount(8 ** (index % DIGITS)), b"%s%d}" % (INCREMENT_MARK, number)
        counter = b"sales %d" % (index // DIGITS)
        increment = Put(KEPT, counter, amount, mark, is_atomic=True, is_increment=True)
        receipt = Put(KEPT, b"sale %d" % index, b"receipt %d" % index, is_atomic=True)
        condition = random.choice((Condition.ABSENT, Condition.ABSENT, Condition.PRESENT))
        shapes: list[tuple[Put, ...]] = [
            (),
            (receipt,),
            (structs.replace(receipt, condition=Condition.ABSENT),),
            (structs.replace(receipt, key=random.choice(_TABLES), condition=condition),),
        ]
        is_queued = random.random() < (0.7 if self._edges else 0.3)
        key = IdempotencyKey(b"sale-%d" % index, is_queued=is_queued)
        sale = Sale(number, (*random.choice(shapes), increment), key, twin)
        if twin is not None:
            puts = (structs.replace(put, value=receipt.value) for put in twin.operations[:-1])
            sale.operations, sale.key, twin.twin = (*puts, increment), twin.key, sale
        self._sales.append(sale)
        if self._edges:
            sale.copies = self._edges.callers.promises.copies_of(sale.operations)
        requested = tuple(map(to_requested, sale.operations))
        now_ns = self.cluster.schedule.now_ns
        self._invoked[sale] = Invoked(now_ns, number, 0, "a till", requested, NO_DEADLINE_MS)
        self.cluster.history.append(self._invoked[sale])
        return sale

    def _attempt(self, sale: Sale, attempts: int) -> None:
        random, edges = self._random, self._edges
        if self._is_stopped or not attempts:
            return

        def ended(outcome: Outcome | None) -> None:
            is_acked = outcome is not None and outcome.ending is Ending.ACKED
            is_unknown = outcome is None or outcome.ending is Ending.UNKNOWN
            if is_unknown or random.random() < (0.4 if is_acked else 0.7):
                pause_s = random.choice((0.01, 0.5, 3.0, 12.0)) * random.random()
                again = partial(self._attempt, sale, attempts - 1)
                self.cluster.schedule.after(pause_s * SECOND, again)

        at_edge = edges is not None and random.random() < (0.85 if sale.key.is_queued else 0.5)
        nodes: list[Host | EdgeHost] = [*(edges.mesh.edges if edges and at_edge else ())]
        node = random.choice(nodes or [*self.cluster.hosts])
        if not node.is_alive:
            ended(None)
        elif edges and isinstance(node, EdgeHost) and (sale.key.is_queued or random.random() < 0.1):
            key = structs.replace(sale.key, is_queued=True)  # a till may give up on a direct write
            self.counts["copies"] += 1
            edges.callers.send(node, sale.operations, key, on_outcome=ended)
        else:
            self._write(node, sale, ended)
        if attempts == _ATTEMPTS_MAX and random.random() < 0.3:  # to two nodes at once
            self._attempt(sale, 2)

    def _write(self, node: Host | EdgeHost, sale: Sale, on_outcome: OnOutcome) -> None:
        answer = Answer(self.cluster.schedule.now_ns)
        operations: tuple[Operation, ...] = (*sale.operations, sale.key)
        deadline_ms = self._random.choice((300, WRITE_DEADLINE_MS))
        deadline_ns = node.now().mono_ns + deadline_ms * MS

        def ended(outcome: Outcome | None) -> None:
            self._waiting -= 1
            if outcome is not None:
                is_repeated = outcome.ending is Ending.ACKED and sale.acks
                self.counts[outcome.code or ("repeated" if is_repeated else "acked")] += 1
                ledger = self.cluster.recorder.ledger
                answer.seen = None if ledger.may_fork else ledger.last_committed()
            answer.outcome = outcome
            on_outcome(outcome)

        self._waiting += 1
        sale.answers.append(answer)
        if isinstance(node, EdgeHost):
            token = _TOKEN.encode()
            node.request(lambda at: CallerWrite(at, operations, deadline_ns, token=token), ended)
        else:
            node.request(lambda at: Write(at, operations, deadline_ns), ended)

    def stop(self) -> None:
        self._is_stopped = True

    def is_idle(self) -> bool:
        return not self._waiting

    def recover(self) -> None:
        self._set(self._settings)  # a full share makes a queue wait

    def finish(self) -> None:
        cluster, edges, ledger = self.cluster, self._edges, self.cluster.recorder.ledger
        host = cluster.leader() or cluster.hosts[0]
        counters = dict.fromkeys(sale.operations[-1].row_key for sale in self._sales)
        with host.disk.store.read() as txn:
            rows = {counter: host.read_row(txn, *counter) for counter in counters}
        books = self._books()
        applied = edges.applied_writes() if edges else set()
        for sale in self._sales:
            row = rows[sale.operations[-1].row_key]
            total = 0 if row is None else int(decode_row(KEPT, b"", row).value)
            self.counts["counted"] += sale.count_in(total)
            for claim, text in books.check(sale, total, [*applied.intersection(sale.copies)]):
                if not Exemption.FORCED_DURING_A_SNAPSHOT.applies(ledger.has_forked_in_a_snapshot):
                    cluster.recorder.alarm(host, claim, text)

    def _books(self) -> Books:
        with (self.cluster.leader() or self.cluster.hosts[0]).disk.store.read() as txn:
            return Books(self.cluster, txn.position, self._direct_s, self._settings.keep_s)

    def last_records(self) -> Iterator[Record]:
        """Each commit after the first one of a sale enters the history as a further write."""
        books, recorder = self._books(), self.cluster.recorder
        numbers = count(_WRITES_FROM + len(self._sales))

        def end(sale: Sale, number: int, version: Version) -> Ended:
            versions = (version.hex(),) * len(sale.operations)
            at_ns = recorder.committed_ns[version]
            return Ended(at_ns, number, "acked", "", versions, visible=False, covered=False)

        for sale, invoked in self._invoked.items():
            commits = books.final_commits_of(sale) or books.commits_of(sale)[-1:]
            if not commits:
                now_ns = self.cluster.schedule.now_ns
                yield Ended(now_ns, sale.number, "refused", "", (), visible=False, covered=False)
            for version in commits:
                number = sale.number if version == commits[0] else next(numbers)
                yield from () if version == commits[0] else (replace(invoked, write=number),)
                yield end(sale, number, version)

    def effects(self) -> dict[str, int]:
        return dict.fromkeys((self.NAME, *self.kinds), self.counts["acked"] + self.counts["copies"])
