"""Client reads in a simulated cluster: local and linearizable, of single keys and of lists.

Decides: what the gateways of a node answer. They read from the node's disk, even if the node
process does not run. A node that is not bootstrapped answers no read.
Keeps true: whether a value has expired depends on the node's estimate of the leader's clock. Lists
are read with the code of real gateways (`kvp2p/store/reads/listing.py`). Three mistakes raise an
alarm during the run: a gateway hides a value before it has expired [I7], a node says that a version
is visible although it is not [I3], or a reader's wait times out although the version is visible.
In and out: reads of clients in; records and alarms out.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import DeleteNamespace, Ending, Operation, Outcome
from kvp2p.core.data.row import (
    decode_row,
    is_tombstone,
    row_expires_at,
    row_version,
)
from kvp2p.core.errors import RequestError, StoreCorrupt
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version, version_epoch
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Await, Write
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from tests.simulator.exemptions import Exemption
from tests.simulator.history import (
    ABSENT_CONTENT,
    NAMESPACES,
    FoundKey,
    LinearizableRead,
    Listing,
    Read,
)
from tests.simulator.observers.recorder import Recorder
from tests.simulator.observers.store_inspection import (
    content_of_row,
    has_all_chunks,
    is_namespace_shown,
    served_content,
    shows,
)
from tests.simulator.verdicts import Verdict
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, Schedule

# When a version becomes visible at a node, the node must answer the readers that wait for it within
# this time.
WAKE_UP_MS_MAX = 500
RETRY_MS = 20  # before a linearizable read asks the leader again


class Clocks(Protocol):
    """The methods of `Cluster` that tell the time."""

    def estimated_clock_ms(self, host: Host) -> int: ...

    def latest_leader_clock_ms(self) -> int: ...

    def least_leader_clock_ms(self, host: Host) -> int: ...


@dataclass(frozen=True, slots=True)
class AckedOperation:
    """An operation that was acknowledged to a client."""

    version: Version
    namespace: NamespaceId
    key: bytes


class Readers:
    """Performs the reads of all clients of a run, and checks the results."""

    def __init__(self, schedule: Schedule, recorder: Recorder, clocks: Clocks) -> None:
        self.hidden = 0  # number of reads that found an expired value, and hid it
        self._schedule = schedule
        self._recorder = recorder
        self._clocks = clocks
        self._acked: list[AckedOperation] = []
        self._deleted_namespaces: set[NamespaceId] = set()  # clients have tried to delete these

    def on_invoked(self, operations: tuple[Operation, ...]) -> None:
        """Remember which namespaces a client wants to delete."""
        self._deleted_namespaces |= {
            operation.namespace
            for operation in operations
            if isinstance(operation, DeleteNamespace)
        }

    def on_acked(self, txn: ReadTransaction, acked: list[AckedOperation], last: Version) -> bool:
        """Remember acknowledged operations. Return whether readers of the store see all of them.

        `last` is the version of the write.
        """
        self._acked += acked
        # The create of an existing namespace has the version of that namespace's row.
        has_row = self._has(txn, last) or last in self._recorder.ledger.kept_at_fork
        return has_row and all(self._shows(txn, write) for write in acked)

    def _has(self, txn: ReadTransaction, version: Version) -> bool:
        return self._recorder.ledger.is_on_branch(version, txn.position)

    # --- single keys

    def read(
        self,
        host: Host,
        namespace: NamespaceId,
        key: bytes,
        session: int = 0,
        at_least: str = "",
        began_ns: int = 0,
    ) -> Read:
        """Read a key as a gateway of the node `host` would, and record the result."""
        try:
            with host.disk.store.read_as_node() as txn:
                is_answered = txn.bootstrapped
                row = host.read_row(txn, namespace, key) if is_answered else None
                content = (
                    ABSENT_CONTENT if row is None else served_content(txn, namespace, key, row)
                )
        except StoreCorrupt:
            is_answered, row, content = False, None, ABSENT_CONTENT
        version = None if row is None else row_version(row).hex()
        if row is not None and self._is_hidden(host, row):
            content = ABSENT_CONTENT
        read = Read(
            at_ns=self._schedule.now_ns,
            node=host.name,
            disk=host.disk.generation,
            namespace=namespace.hex(),
            key=key.hex(),
            version=version,
            content=content,
            session=session,
            at_least=at_least,
            began_ns=began_ns,
            clock_ms=self._clocks.least_leader_clock_ms(host),
        )
        if is_answered:
            self._recorder.history.append(read)
        return read

    def _is_hidden(self, host: Host, row: bytes) -> bool:
        """Return whether a gateway hides a row because it has expired.

        Raise an alarm if the row is hidden although no leader's clock has reached its expiry yet
        [I7]. Nodes that have no estimate of the leader's clock may hide rows too early.
        """
        expires_ms = row_expires_at(row) * 1_000
        if not expires_ms or is_tombstone(row):
            return False
        clock_ms = self._clocks.estimated_clock_ms(host)
        leader_ms = self._clocks.latest_leader_clock_ms()
        is_known = host.machine is not None and host.machine.shared.clock.is_known
        if clock_ms < expires_ms:
            return False
        if 0 < leader_ms < expires_ms and not Exemption.OWN_CLOCK_AFTER_A_START.applies(
            not is_known
        ):
            early = f"{expires_ms - leader_ms} ms before it expires by the leader's clock"
            self._recorder.alarm(host, "I7", f"hides {row_version(row).hex()} {early}")
        self.hidden += 1
        return True

    # --- waiting for a version

    def wait(
        self,
        host: Host,
        version: Version,
        timeout_ms: int,
        then: Callable[[], object] = lambda: None,
    ) -> None:
        """Wait until a version is visible at a node, then call `then`. The node's process must run.

        Raise an alarm if the node says that the version is visible although it lacks the version
        [I3]. Also raise an alarm if the wait times out although the version is visible.
        """
        is_there = False

        def look() -> None:
            nonlocal is_there
            with host.disk.store.read() as txn:
                is_there = not host.is_paused and self._has(txn, version) and has_all_chunks(txn)

        def ended(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.ending is Ending.ACKED:
                self._check_visible(host, version)
                then()
            elif outcome is not None and is_there and outcome.code == "not_caught_up":
                self._recorder.alarm(
                    host,
                    "I3",
                    f"a reader waited in vain for {version.hex()}, which was there",
                    Verdict.STUCK,
                )

        if timeout_ms > WAKE_UP_MS_MAX:
            self._schedule.after((timeout_ms - WAKE_UP_MS_MAX) * MS, look)
        deadline_ns = host.now().mono_ns + timeout_ms * MS
        host.request(lambda request: Await(request, version, deadline_ns), ended)

    def _check_visible(self, host: Host, version: Version) -> None:
        """Check a node that has reported `version` as visible.

        Raise an alarm if the node lacks the version. Also raise an alarm for each acknowledged
        write up to this version that readers of the node do not see.
        """
        with host.disk.store.read() as txn:
            has_two_logs = self._recorder.ledger.may_branch(version_epoch(version))
            if not self._has(txn, version) and not Exemption.EPOCH_WITH_TWO_LOGS.applies(
                has_two_logs
            ):
                self._recorder.alarm(
                    host, "I3", f"told a reader that {version.hex()} is visible, and lacks it"
                )
            # That fault damages only system rows.
            is_spoilt = Exemption.DAMAGE_WITHOUT_A_CHECKSUM.applies(host is self._recorder.damaged)
            spoilt = SYSTEM_NAMESPACE if is_spoilt else None
            for write in self._acked:
                if (
                    write.version <= version
                    and write.namespace != spoilt
                    and not self._shows(txn, write)
                    and self._has(txn, write.version)
                ):
                    text = (
                        f"told a reader that {version.hex()} is visible, but {write.key!r} shows "
                        f"something older than {write.version.hex()}"
                    )
                    self._recorder.alarm(host, "I3", text)

    def _shows(self, txn: ReadTransaction, acked: AckedOperation) -> bool:
        """Return whether a reader sees an acknowledged write or a newer write of its key.

        The result is also True if the namespace was deleted, because then a reader rightly sees
        nothing [I7].
        """
        row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(acked.namespace))
        # A namespace that a client has tried to delete is really deleted if its row is a tombstone,
        # or if the row is missing because the tombstone was purged.
        is_deleted = acked.namespace in self._deleted_namespaces and (
            row is None or is_tombstone(row)
        )
        return is_deleted or shows(txn, acked.namespace, acked.key, acked.version)

    # --- lists

    def list_keys(
        self,
        host: Host,
        namespace: NamespaceId,
        prefix: bytes,
        limit: int,
        session: int,
        pause_ms: Callable[[], float],
    ) -> None:
        """List keys page by page, with a pause after each page. Record all pages together.

        If the namespace is deleted meanwhile, the listing ends early. If the disk of the node is
        replaced meanwhile, nothing is recorded.
        """
        began_ns, disk = self._schedule.now_ns, host.disk.generation
        keys: list[str] = []

        def end(*, is_whole: bool) -> None:
            self._recorder.history.append(
                Listing(
                    at_ns=self._schedule.now_ns,
                    began_ns=began_ns,
                    session=session,
                    node=host.name,
                    disk=disk,
                    namespace=namespace.hex(),
                    prefix=prefix.hex(),
                    keys=tuple(keys),
                    is_whole=is_whole,
                )
            )

        def read_page(cursor: str | None) -> None:
            with host.disk.store.read() as txn:
                if host.disk.generation != disk or not txn.bootstrapped:
                    return
            now_s = self._clocks.estimated_clock_ms(host) / 1_000
            try:
                with host.disk.store.read_as_node() as txn:
                    page = host.list_page(txn, namespace, prefix, limit, cursor, lambda: now_s)
            except RequestError, StoreCorrupt:  # the namespace is deleted, or a row is damaged
                end(is_whole=False)
                return
            keys.extend(listed.key.hex() for listed in page.keys)
            if page.cursor is None:
                end(is_whole=True)
            else:
                self._schedule.after(pause_ms() * MS, lambda: read_page(page.cursor))

        read_page(None)

    # --- linearizable reads

    def get_linearizably(self, host: Host, namespace: NamespaceId, key: bytes) -> None:
        """Read a key with `KV-Consistency: linearizable`. The node's process must run."""

        def answer(txn: ReadTransaction, read: LinearizableRead) -> LinearizableRead | None:
            if any(
                (pending.namespace, pending.key) == (namespace, key)
                for pending in txn.pending_rows()
            ):
                return None
            row = host.read_row(txn, namespace, key)
            if row is None or is_tombstone(row) or self._is_hidden(host, row):
                return read
            content = served_content(txn, namespace, key, row)
            return replace(read, found=(FoundKey(key.hex(), row_version(row).hex(), content),))

        asked = LinearizableRead(0, 0, host.name, namespace.hex(), (), "", key.hex(), key.hex())
        self._after_read_index(host, asked, answer)

    def list_linearizably(
        self, host: Host, namespace: NamespaceId, prefix: bytes, limit: int
    ) -> None:
        """Read the first page of a linearizable list. The node's process must run."""

        def answer(txn: ReadTransaction, read: LinearizableRead) -> LinearizableRead | None:
            if any(pending.namespace == namespace for pending in txn.pending_rows()):
                return None
            now_s = self._clocks.estimated_clock_ms(host) / 1_000
            page = host.list_page(txn, namespace, prefix, limit, None, lambda: now_s)
            found = tuple(FoundKey(listed.key.hex(), listed.version.hex()) for listed in page.keys)
            last = (
                None if page.cursor is None else max((listed.key for listed in found), default="")
            )
            return replace(read, found=found, last=last)

        asked = LinearizableRead(0, 0, host.name, namespace.hex(), (), prefix.hex())
        self._after_read_index(host, asked, answer)

    def _after_read_index(
        self,
        host: Host,
        asked: LinearizableRead,
        answer: Callable[[ReadTransaction, LinearizableRead], LinearizableRead | None],
    ) -> None:
        """Wait until the node has the leader's position. Then record the `answer` of its store.

        Ask again if the store is not the state of one position, or if `answer` returns None.
        """
        began_ns, life = self._schedule.now_ns, host.life
        deadline_ns = host.now().mono_ns + WRITE_DEADLINE_MS * MS

        def ask() -> None:
            if host.is_alive and host.life == life and host.now().mono_ns < deadline_ns:
                host.request(lambda request: Write(request, (), deadline_ns), ended)

        def ended(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.ending is Ending.ACKED:
                # The gateway is another process, so the store may change before it reads.
                self._schedule.after(MS, partial(look, host.disk.generation))

        def look(disk: int) -> None:
            read: LinearizableRead | None
            read = replace(asked, at_ns=self._schedule.now_ns, began_ns=began_ns)
            try:
                with host.disk.store.read_as_node() as txn:
                    if txn.uncovered != VERSION_ZERO or host.disk.generation != disk:
                        read = None
                    elif not is_namespace_shown(txn, NamespaceId(bytes.fromhex(asked.namespace))):
                        read = replace(read, has_namespace=False)
                    else:
                        read = answer(txn, read)
            except StoreCorrupt:
                return
            if read is None:
                self._schedule.after(RETRY_MS * MS, ask)
            else:
                self._recorder.history.append(read)

        ask()

    # --- the final reads

    def read_everything(self, host: Host) -> None:
        """List all namespaces, tokens and keys at a node, with their values.

        All nodes must be equal and at rest, because the reads are recorded as linearizable.
        """
        now_ns = self._schedule.now_ns
        clock_ms = self._clocks.estimated_clock_ms(host)
        found: dict[str, list[FoundKey]] = {NAMESPACES: [], SYSTEM_NAMESPACE.hex(): []}
        with host.disk.store.read() as txn:
            for key, row in system_rows_under(txn, system_rows.NAMESPACE_PREFIX):
                if system_rows.shows_namespace(row):
                    entry = decode_row(SYSTEM_NAMESPACE, key, row)
                    stored = system_rows.decode_namespace(key, entry.value)
                    listed = FoundKey(stored.namespace.hex(), entry.version.hex(), stored.title)
                    found[NAMESPACES].append(listed)
                    found[listed.key] = []
            for namespace, key, _ in txn.all_rows():
                shown = host.read_row(txn, namespace, key) if namespace.hex() in found else None
                if shown is None or is_tombstone(shown):
                    continue
                if not 0 < row_expires_at(shown) * 1_000 <= clock_ms:
                    content = content_of_row(txn, namespace, key, shown)
                    listed = FoundKey(key.hex(), row_version(shown).hex(), content)
                    found[namespace.hex()].append(listed)
        self._recorder.history.extend(
            LinearizableRead(now_ns, now_ns, host.name, place, tuple(keys))
            for place, keys in found.items()
        )
