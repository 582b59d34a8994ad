"""The clients of `kvp2p wait`, and the lists of edges. They use the judge of the api process.

Decides: who waits at which member for which write, and which answers of members are lost.
Keeps true: it raises an alarm unless this holds.
* E11. Each honest edge that must hold the namespace, and that a verdict does not name as missing,
  shows all writes up to the version. So does each such member. This is checked in each round, not
  only when the wait says yes. An edge that counts as current shows all its namespaces.
An edge may lose a write after its report, in ways that the member cannot know: by damage, or by a
change or an epoch that this member lacks. Such edges, and copied ones, are not checked.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Final

from kvp2p.core.data.row import is_value, row_expires_at, row_version
from kvp2p.core.data.sites import NO_RIGHTS
from kvp2p.core.edges.arrival import ArrivalJudge, Reason, Verdict, require_committed
from kvp2p.core.edges.contacts import ContactBook, ContactQuery, MemberContacts, page_of
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.shown import shown_by_member
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.committed_log import grant_of
from tests.simulator.features.edges.hosts import EdgeHost, PublisherHost
from tests.simulator.features.edges.inspector import Inspector, visible_namespaces
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.trace import show_version
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS

_ROUND_MS: Final = 300
_PAGE_CONTACTS: Final = 3


@dataclass(slots=True)
class _Api:
    """What the api process of a member keeps in memory."""

    life: int
    judge: ArrivalJudge = field(default_factory=ArrivalJudge)
    book: ContactBook = field(default_factory=ContactBook)


class Waiters:
    """Runs one wait after the other until `is_stopped`. `completed` counts those that said yes."""

    def __init__(self, inspector: Inspector, random: Random) -> None:
        self.is_stopped = False
        self.completed = 0
        self._inspector = inspector
        self._mesh = inspector.mesh
        self._cluster = inspector.mesh.cluster
        self._log = inspector.log
        self._random = random
        self._apis: dict[Host, _Api] = {}

    def start(self) -> None:
        """Wait at some member for one of the last writes."""
        random = self._random
        if self.is_stopped:
            return
        recent = [
            Awaited(state.written[0], position)
            for position, state in list(self._log.states.items())[-30:]
            if state.written is not None and state.written[0] in state.titles
        ]
        awaited = random.choice(recent[-random.choice((1, 30)) :]) if recent else None
        self._go_on(random.choice(self._cluster.hosts), awaited, random.choice((1, 5, 20)))

    def _go_on(self, host: Host, awaited: Awaited | None, rounds: int) -> None:
        verdict = None if awaited is None else self.ask(host, awaited, loss=0.05)
        self.completed += verdict is not None and verdict.is_complete
        if verdict is None or verdict.is_complete or not rounds or self.is_stopped:
            self._cluster.schedule.after(4 * self._random.random() * _ROUND_MS * MS, self.start)
        else:
            self._cluster.schedule.after(
                _ROUND_MS * MS, lambda: self._go_on(host, awaited, rounds - 1)
            )

    def unconfirmed(self, host: Host, awaited: Awaited, edges: list[EdgeHost]) -> Iterator[str]:
        """Run one round, and yield what keeps a wait for these edges from saying yes."""
        verdict = self.ask(host, awaited, loss=0.0)
        if verdict is None:
            yield f"{host.name} cannot judge"
            return
        for name, reason in verdict.missing_edges:
            if reason is not Reason.COPIED and any(edge.name == name for edge in edges):
                yield f"{name}: {reason}"

    def ask(self, host: Host, awaited: Awaited, loss: float) -> Verdict | None:
        """Run one round of a wait, and check its verdict. None is a refusal."""
        if not self._is_usable(host):
            return None
        api = self._apis.get(host)
        if api is None or api.life != host.life:
            api = self._apis[host] = _Api(host.life)
        clock_ms = self._mesh.publishers[host].clock().clock_ahead_ms + host.now().mono_ns // MS
        with host.disk.store.read() as txn:
            if not txn.bootstrapped or any(txn.uncovered) or txn.position not in self._log.states:
                return None
            api.judge.update(txn)
            try:
                require_committed(txn, awaited.version)
                needed = api.judge.verdict(txn, awaited, [], clock_ms, has_all_writes=True).needed
            except RequestError:
                return None
            answers = self._collect(api.book, txn, Awaited(awaited.namespace, needed), loss)
            verdict = api.judge.verdict(txn, awaited, answers, clock_ms, has_all_writes=True)
            current = [
                name
                for name, report in api.judge.reports_in(answers).items()
                if api.judge.is_current(txn, report, txn.position, clock_ms)
            ]
            if not self._cluster.recorder.ledger.is_state_unknown():
                self._inspector.alarm(host.name, self._check(txn, awaited, verdict, current))
        return verdict

    @staticmethod
    def _is_usable(host: Host) -> bool:
        """A damaged store raises errors in the api process, which this model does not have."""
        return host.is_alive and not host.is_paused and host.disk.store.file is None

    def _collect(
        self, book: ContactBook, txn: ReadTransaction, call: Awaited, loss: float
    ) -> list[MemberContacts]:
        now_ms = self._cluster.schedule.now_ns // MS
        for host, publisher in self._mesh.publishers.items():
            has_more = self._is_usable(host) and publisher.is_alive
            while has_more and self._random.random() >= loss:
                query = ContactQuery.parse(book.query(host.node, [call]).name())
                has_more = self._answer(publisher, query, book, now_ms)
        return book.answers(txn.members, now_ms, now_ms)

    def _answer(
        self, publisher: PublisherHost, query: ContactQuery, book: ContactBook, now_ms: int
    ) -> bool:
        member = publisher.member
        for awaited in query.awaited:
            publisher.later(0, lambda awaited=awaited: publisher.deliver(awaited))
        with member.disk.store.read() as txn:
            page = page_of(
                publisher.machine.contacts,
                query,
                _PAGE_CONTACTS,
                started_ns=publisher.life,
                now_ns=member.now().mono_ns,
                key=None,
                shown=shown_by_member(txn),
            )
        book.add(member.node, page, now_ms)
        return page.has_more

    # --- the check

    def _check(
        self, txn: ReadTransaction, awaited: Awaited, verdict: Verdict, current: list[str]
    ) -> Iterator[Problem]:
        namespace, version = awaited.namespace, awaited.version
        missing = {name for name, _ in verdict.missing_edges}
        for edge in self._mesh.edges:
            for held in self._must_hold(txn, edge):
                if held == namespace and edge.name not in missing:
                    yield from self._lacks(edge, held, version, "a wait counts")
                if edge.name in current:
                    yield from self._lacks(edge, held, txn.position, "a list calls current")
        unconfirmed = {member.node for member, _ in verdict.missing_members}
        counted = {member.node for member in txn.members} - unconfirmed
        may_fork = self._cluster.recorder.ledger.may_fork
        for host in self._cluster.hosts:
            if host.node in counted and not Exemption.AFTER_A_FORK.applies(may_fork):
                yield from self._lacks(host, namespace, version, "a wait counts")

    def _must_hold(self, txn: ReadTransaction, edge: EdgeHost) -> set[NamespaceId]:
        """Return what an honest edge holds by this store, and by all later states."""
        is_unreliable = edge.name in self._inspector.liars | self._inspector.unreliable
        if Exemption.REPORT_OF_AN_UNRELIABLE_EDGE.applies(is_unreliable):
            return set()
        with edge.store.read() as own:
            is_elsewhere = own.epoch.id != txn.epoch.id or not own.bootstrapped
        epochs = {self._cluster.epoch_of(host) for host in self._cluster.hosts}
        if is_elsewhere and epochs != {txn.epoch.id}:
            return set()
        states = [state for at, state in self._log.states.items() if at >= txn.position]
        return set.intersection(
            *(
                state.held(grant_of(state.rights_of(edge.name, edge.public_key) or NO_RIGHTS))
                for state in states
            )
        )

    def _lacks(
        self, node: EdgeHost | Host, namespace: NamespaceId, version: Version, claim: str
    ) -> Iterator[Problem]:
        store = node.store if isinstance(node, EdgeHost) else node.disk.store
        text = f"{claim} {node.name} at {show_version(version)}, but it"
        with store.read() as txn:
            if isinstance(node, EdgeHost) and namespace not in visible_namespaces(txn):
                yield Problem("E11", f"{text} does not show the namespace")
                return
            head = max(txn.position, txn.uncovered, version)
            if head not in self._log.states or namespace not in self._log.states[head].titles:
                return
            # An old copy of the only voter gives one epoch two logs, and an edge may follow either.
            ledger = self._cluster.recorder.ledger
            if Exemption.AFTER_A_FORK.applies(
                ledger.may_fork and version not in ledger.branch(head)
            ):
                return
            # During a snapshot, each key may be as it was at any position up to the head.
            later = (state for _, state in self._log.between(version, head))
            states = [self._log.states[version], *later]
            for (own, key), row in states[0].rows.items():
                if own != namespace:
                    continue
                if shown := shown_row(txn, own, key):
                    is_right = row_version(shown) >= row_version(row)
                else:
                    purged_s = states[-1].purged_s
                    written = (state.rows.get((own, key), row) for state in states)
                    is_right = any(_is_gone(candidate, purged_s) for candidate in written)
                if not is_right:
                    yield Problem("E11", f"{text} lacks the write of {key[:32]!r}")


def _is_gone(row: bytes, purged_s: int) -> bool:
    return not is_value(row) or 0 < row_expires_at(row) <= purged_s
