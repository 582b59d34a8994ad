"""The scenario in which rows are damaged, and the check that they are repaired [I7].

These rows match their checksums, as after a bug or a write that the disk has lost. Only totals and
state hashes show them. So they are system rows that no client reads. `flipped_bits.py` has the
damage that checksums show.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from kvp2p.core.data.operations import Delete, Outcome, Put
from kvp2p.core.data.row import STATE_HASH_MASK, Kind, encode_row, row_state_hash, row_version
from kvp2p.core.ids import SYSTEM_NAMESPACE, moved_version
from kvp2p.core.member.events import RepairStore
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.store_port import NamespaceTotals
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.tables.layout import ROWS
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.scenarios.scenario import Control, Steps, either, row_of
from tests.simulator.world.host import Host

REPAIR_S_MAX: Final = 25.0  # enough for a crash, a request without an answer, and a second source
_SCRUB_EVERY_S: Final = 8.0  # a crash may come before the node has stored a scrub's report
_LAST_DIGESTS_S: Final = 3.0  # until the last digests with the wrong hash have arrived
_FAR: Final = 1 << 40  # stamps: no write of the run wins against a row that is this far ahead
FRAGILE_KEYS: Final = tuple(b"fragile %d" % number for number in range(8))
_EXTRA: Final = b"fragile, and never written"

# What becomes of a row. None is no row.
_CHANGES: Final[tuple[Callable[[bytes], bytes | None], ...]] = (
    lambda _: None,
    lambda row: encode_row(Kind.VALUE, b"the same version", None, 0, row_version(row)),
    lambda row: row[:12] + moved_version(row_version(row), _FAR) + row[32:],
    lambda row: row[:12] + moved_version(row_version(row), -_FAR) + row[32:],
)


def rows_are_damaged(nemesis: Nemesis, random: Random) -> Steps:
    """The rows of a follower are damaged, and then those of the leader.

    Half of the time the totals change too, so that the state hash shows the damage. Otherwise an
    operator runs a scrub. During the repair, keys are written, and the node crashes or is cut off.
    """
    cluster = nemesis.cluster
    with Control(nemesis) as control:
        for is_leader in (False, True):
            leader = cluster.leader() or cluster.hosts[0]
            host = leader if is_leader else random.choice(_others(nemesis, leader))
            cluster.recorder.damaged = host
            try:
                yield from _damage_and_wait(nemesis, control, host, random)
            finally:
                _scrub_until_repaired(nemesis, host)  # the run may end the scenario early
            if not _is_repaired(nemesis, host):
                text = f"{host.name} is still damaged after {REPAIR_S_MAX:.0f} s"
                cluster.recorder.slow("I7", "damaged rows are repaired", text)
                return  # if it stays so, the stores differ at the end
            yield lambda: cluster.recorder.damaged is None


def _scrub_until_repaired(nemesis: Nemesis, host: Host) -> None:
    """Go on without the scenario. After the repair, all checks judge the node again."""
    recorder = nemesis.cluster.recorder

    def clear() -> None:
        if recorder.damaged is host:
            recorder.damaged = None

    if _is_repaired(nemesis, host):
        nemesis.after(_LAST_DIGESTS_S, clear)
    else:
        scrub(host)
        nemesis.after(_SCRUB_EVERY_S, lambda: _scrub_until_repaired(nemesis, host))


def _damage_and_wait(nemesis: Nemesis, control: Control, host: Host, random: Random) -> Steps:
    ended: list[Outcome | None] = []
    for key in FRAGILE_KEYS:
        nemesis.cluster.write(host, Put(SYSTEM_NAMESPACE, key, b"value"), on_outcome=ended.append)
    yield lambda: len(ended) == len(FRAGILE_KEYS)
    yield control.wait(0.5)
    damage_rows(host, random, changes_totals=random.random() < 0.5)
    deadline = control.wait(REPAIR_S_MAX)
    yield from _disturb(nemesis, control, host, random)
    while not (_is_repaired(nemesis, host) or deadline()):
        scrub(host)
        yield either(control.wait(_SCRUB_EVERY_S), _polled(nemesis, control, host))


def damage_rows(host: Host, random: Random, *, changes_totals: bool) -> None:
    """Damage one row in each way, and add a row."""
    with host.disk.store.write() as txn:
        seed = state_hash_seed(txn)
        totals = txn.totals(SYSTEM_NAMESPACE)
        assert totals is not None, "the store has system rows"
        state_hash = totals.state_hash
        stored = {key: row for key in FRAGILE_KEYS if (row := txn.row(SYSTEM_NAMESPACE, key))}
        keys = random.sample(sorted(stored), len(stored))
        rows = {key: change(stored[key]) for key, change in zip(keys, _CHANGES, strict=False)}
        rows[_EXTRA] = encode_row(Kind.VALUE, b"extra", None, 0, txn.position)
        for key, row in rows.items():
            if key in stored:
                state_hash -= row_state_hash(SYSTEM_NAMESPACE, key, stored[key], seed)
            if row is None:
                txn.tables.delete(ROWS, SYSTEM_NAMESPACE + key)
            else:
                txn.tables.put(ROWS, SYSTEM_NAMESPACE + key, row)
                state_hash += row_state_hash(SYSTEM_NAMESPACE, key, row, seed)
        if changes_totals:
            txn.set_totals(
                SYSTEM_NAMESPACE,
                NamespaceTotals(
                    state_hash=state_hash & STATE_HASH_MASK,
                    rows=totals.rows,
                    live=totals.live,
                    live_bytes=totals.live_bytes,
                    deleted_bytes=totals.deleted_bytes,
                ),
            )
    host.note(f"damage: {len(rows)} rows{' and the totals' if changes_totals else ''}")


def scrub(host: Host) -> None:
    """Do what `kvp2p scrub` does: check the store, and ask for a repair if it is damaged."""
    if host.is_alive and _has_damage(host):
        host.request(RepairStore, lambda _: None)


def _disturb(nemesis: Nemesis, control: Control, host: Host, random: Random) -> Steps:
    cluster = nemesis.cluster
    others = _others(nemesis, host)
    if random.random() < 0.5:
        scrub(host)
    for key in random.sample(FRAGILE_KEYS, 2):
        yield control.wait(random.random())
        operation = random.choice(
            (Put(SYSTEM_NAMESPACE, key, b"new"), Delete(SYSTEM_NAMESPACE, key))
        )
        cluster.write(random.choice(others), operation)
    dice = random.random()
    if dice < 0.3:
        cluster.crash(host)
        host.start()
    elif dice < 0.6:
        control.connect_only([*others[1:], host], others)
        yield control.wait(2 * random.random())
        control.connect_only(cluster.hosts)


def _others(nemesis: Nemesis, host: Host) -> list[Host]:
    return [other for other in nemesis.cluster.hosts if other is not host]


def _has_damage(host: Host) -> bool:
    with host.disk.store.read() as txn:
        return bool(StoreCheck().go_on(txn).damage)


def _is_repaired(nemesis: Nemesis, host: Host) -> bool:
    """Return whether a node has the same rows as all others, and a scrub finds nothing."""
    return all(
        row_of(host, SYSTEM_NAMESPACE, key) == row_of(other, SYSTEM_NAMESPACE, key)
        for key in (*FRAGILE_KEYS, _EXTRA)
        for other in _others(nemesis, host)
    ) and not _has_damage(host)


def _polled(nemesis: Nemesis, control: Control, host: Host) -> Callable[[], bool]:
    """Return `_is_repaired` as a condition that looks only twice a second, because it is slow."""
    is_due = control.wait(0.5)

    def condition() -> bool:
        nonlocal is_due
        if not is_due():
            return False
        is_due = control.wait(0.5)
        return _is_repaired(nemesis, host)

    return condition
