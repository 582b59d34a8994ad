"""A faulty member must not fill the vector with invented issuers, or raise the GC horizon above the
log of a leader.
"""

from __future__ import annotations

import pytest

from kvp2p.core.data import vector
from kvp2p.core.data.messages import Frame, PullEnd, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine import anti_entropy, log_pulls
from kvp2p.core.transaction import system_state, uncovered_rows
from kvp2p.core.transaction.batches import FrameBatch, SnapshotBatch
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.core.transaction.system_state import issuers_of
from kvp2p.ids import VERSION_ZERO, Issuer, Stamp, Version, make_version, version_term
from kvp2p.limits import STAMP_MAX, TERM_MAX
from tests.core.harness import (
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    all_rows,
    designated,
    digest_of,
    frame_of,
    issuer_of,
    new_store,
    node_id,
    put,
    value_row,
)
from tests.core.harness import apply as apply_to
from tests.core.harness import vector as vector_of
from tests.core.purges import issuer_row, purge_frame, purge_of

ISSUERS_MAX = 8
NAMES = "abcdefghijklmnop"
MANY = vector_of(**dict.fromkeys(NAMES[:ISSUERS_MAX], 1))


@pytest.fixture(autouse=True)
def _short_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (anti_entropy, log_pulls, uncovered_rows, vector):
        monkeypatch.setattr(module, "VECTOR_ISSUERS_MAX", ISSUERS_MAX)


def rows_of_many() -> tuple[tuple[bytes, bytes], ...]:
    return tuple(
        (b"key %d" % number, value_row(5, issuer=name)) for number, name in enumerate(NAMES)
    )


# --- the store


def test_frame_with_rows_of_too_many_issuers_is_not_applied() -> None:
    store = new_store()
    rows = tuple((SPACE, key, row) for key, row in rows_of_many())
    made_up = Frame(1, Issuer(b"x" * 8), Stamp(0), Stamp(1), ((Stamp(1), 0),), rows)
    result = apply_to(store, FrameBatch(made_up))
    assert (result.obstacle, result.vector, all_rows(store)) == (
        Obstacle.TOO_MANY_ISSUERS,
        EMPTY_VECTOR,
        [],
    )


def test_full_vector_still_rises_for_the_issuers_that_it_has() -> None:
    store = new_store()
    obstacles = [
        apply_to(store, FrameBatch(frame_of(0, 1, issuer=name))).obstacle
        for name in NAMES[:ISSUERS_MAX]
    ]
    assert obstacles == [Obstacle.NONE] * (ISSUERS_MAX - 1) + [Obstacle.TOO_MANY_ISSUERS], (
        "one place is reserved for the node's own issuer"
    )
    assert apply_to(store, FrameBatch(frame_of(1, 2, issuer="a"))).obstacle is Obstacle.NONE


@pytest.mark.parametrize("is_end", [False, True])
def test_snapshot_part_that_would_make_the_vector_too_long_is_not_stored(is_end: bool) -> None:
    store = new_store(bootstrapped=False)
    part = SnapshotPart(1, None, None, (), EMPTY_VECTOR if is_end else MANY)
    result = apply_to(store, SnapshotBatch(part, MANY if is_end else None))
    assert (result.obstacle, result.vector, result.uncovered, result.bootstrapped) == (
        Obstacle.TOO_MANY_ISSUERS, EMPTY_VECTOR, EMPTY_VECTOR, False,
    )  # fmt: skip


def test_store_reports_a_limited_number_of_issuer_rows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(system_state, "ISSUER_ROWS_MAX", 3)
    store = new_store()
    rows = tuple(issuer_row(stamp, name, None) for stamp, name in enumerate(NAMES[:5], 1))
    positions = tuple((Stamp(stamp), stamp - 1) for stamp in range(1, 6))
    apply_to(store, FrameBatch(Frame(1, Issuer(b"x" * 8), Stamp(0), Stamp(5), positions, rows)))
    with store.read() as txn:
        assert len(issuers_of(txn)) == 3


# --- the machine


def test_frames_of_too_many_issuers_are_dropped_and_logged_once() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of())
    a.hold_disk()
    for name in NAMES:
        a.receive("z", frame_of(0, 1, issuer=name))
    assert len(a.machine.shared.accepted) == ISSUERS_MAX - 1
    a.release_disk()
    assert len(a.machine.shared.vector) == ISSUERS_MAX - 1
    assert a.notices.count("issuers_made_up") == 1
    a.receive("z", frame_of(1, 2, issuer="a"))
    assert a.machine.shared.vector.covers(make_version(1, Stamp(2), Issuer(b"a" * 8)))


def test_frame_that_the_store_refuses_changes_nothing_and_causes_no_snapshot() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of())
    rows = tuple((SPACE, key, row) for key, row in rows_of_many())
    a.receive("z", Frame(1, Issuer(b"x" * 8), Stamp(0), Stamp(1), ((Stamp(1), 0),), rows))
    assert a.machine.shared.accepted == a.machine.shared.vector == EMPTY_VECTOR
    assert "issuers_made_up" in a.notices
    assert "snapshot_started" not in a.notices


def test_snapshot_with_too_many_issuers_is_abandoned_and_repeated_later() -> None:
    a = Cluster().add("a", bootstrapped=False)
    a.connect_peer("z", digest_of())
    (request,) = a.sent_to("z", SnapshotRequest)
    to = (SPACE, b"key")
    a.receive("z", SnapshotPart(request.snapshot, None, to, (), MANY))
    assert "snapshot_abandoned" in a.notices
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    (*_, request) = a.sent_to("z", SnapshotRequest)
    a.receive("z", SnapshotPart(request.snapshot, None, None, (), MANY))
    assert not a.machine.shared.bootstrapped
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.sent_to("z", SnapshotRequest)[-1].snapshot > request.snapshot


def test_state_from_many_digests_stays_within_the_limit_of_a_vector() -> None:
    a = Cluster().add("a", leads=True, knows="z")
    for number in range(4):
        shown = VersionVector(
            make_version(1, Stamp(1), Issuer(bytes([number, one] * 4))) for one in range(6)
        )
        a.connect_peer(NAMES[number + 1], digest_of(shown))
    target, readiness = a.machine.leadership.candidature._target, a.machine.readiness
    assert len(target.vector) == len(target._shown_by) == len(readiness._target) == 6
    assert len(a.machine.anti_entropy.pulls._in_grace) <= ISSUERS_MAX


def test_number_of_remembered_trimmed_logs_is_limited() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of(vector_of(p=5)))
    trimmed_at = a.machine.shared.peers[node_id("z")].trimmed_at
    trimmed_at.update((issuer_of(name), Stamp(5)) for name in NAMES[:ISSUERS_MAX])
    a.receive("z", PullEnd(issuer_of("p"), Stamp(0), trimmed=True))
    assert trimmed_at == {issuer_of("p"): Stamp(0)}


# --- GC horizons above a leader's log


def written_by(a: Node) -> Version | None:
    return a.replies[a.write(put(b"key"))].version


def test_leader_ignores_a_gc_horizon_above_its_own_log() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("z", digest_of())
    before = a.machine.shared.vector
    a.receive(
        "z", purge_frame(0, 1, purge_of(make_version(9, Stamp(1), Issuer(bytes(8))), EMPTY_VECTOR))
    )
    assert a.machine.shared.vector == before
    assert written_by(a) is not None


@pytest.mark.parametrize("term", [1, 5])
def test_node_starts_a_new_term_when_a_gc_horizon_has_passed_its_own(term: int) -> None:
    store = new_store(designation=designated("a"))
    gc_horizon = make_version(term, Stamp(STAMP_MAX), Issuer(bytes(8)))
    with store.write() as txn:
        txn.set_vector(EMPTY_VECTOR.with_gc_horizon(gc_horizon))
    a = Cluster().add("a", store=store)
    written = written_by(a)
    assert written is not None
    assert version_term(written) == term + 1


def test_node_does_not_lead_when_a_gc_horizon_has_passed_the_last_term() -> None:
    store = new_store(designation=designated("a"))
    with store.write() as txn:
        txn.set_vector(
            EMPTY_VECTOR.with_gc_horizon(make_version(TERM_MAX, Stamp(1), Issuer(bytes(8))))
        )
    a = Cluster().add("a", store=store)
    request = a.write(put(b"key"))
    a.cluster.pass_ms(5_000)
    assert a.replies[request].ending is Ending.REFUSED
    assert a.notices.count("cannot_lead") == 1
    assert a.replies[a.force_leader()].ending is Ending.REFUSED


LAST_GC_HORIZON = make_version(TERM_MAX, Stamp(1), Issuer(bytes(8)))


def test_invented_gc_horizon_that_the_store_refuses_does_not_keep_a_node_from_leading() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of(vector_of(x=1)))
    a.receive("z", frame_of(0, 1))
    made_up = purge_of(LAST_GC_HORIZON, EMPTY_VECTOR)
    a.receive("z", purge_frame(1, 2, made_up))
    a.receive("z", purge_frame(5, 6, made_up))
    assert a.machine.shared.vector == vector_of(x=1), (
        "the store refuses one Purge, and the other follows a gap"
    )
    assert a.replies[a.force_leader()].ending is Ending.ACKED
    assert written_by(a) is not None


def test_new_leader_starts_above_a_gc_horizon_that_is_being_stored() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of())
    a.hold_disk()
    a.receive(
        "z", purge_frame(0, 1, purge_of(make_version(5, Stamp(1), Issuer(bytes(8))), EMPTY_VECTOR))
    )
    a.force_leader()
    a.release_disk()
    written = written_by(a)
    assert written is not None
    assert version_term(written) == 6


def test_node_takes_a_later_term_when_a_gc_horizon_rises_before_it_leads() -> None:
    a = Cluster().add("a", leads=True, knows="z")
    a.connect_peer("z", digest_of(vector_of(x=1)))
    assert a.role == "catching_up"
    gc_horizon = make_version(5, Stamp(1), Issuer(bytes(8)))
    a.receive("z", purge_frame(0, 1, purge_of(gc_horizon, EMPTY_VECTOR)))
    written = written_by(a)
    assert written is not None
    assert version_term(written) == 6


@pytest.mark.parametrize("is_durable", [True, False])
@pytest.mark.parametrize(
    "gc_horizon", [LAST_GC_HORIZON, VERSION_ZERO], ids=["still there", "gone back"]
)
def test_gc_horizon_of_a_snapshot_does_not_pass_the_log_of_a_node_that_was_forced_to_lead_during_it(
    gc_horizon: Version, is_durable: bool
) -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of(vector_of(x=5), log_start=vector_of(x=5)))
    (request,) = a.sent_to("z", SnapshotRequest)
    upto = (SPACE, b"key")
    a.receive(
        "z",
        SnapshotPart(
            request.snapshot, None, upto, (), EMPTY_VECTOR.with_gc_horizon(LAST_GC_HORIZON)
        ),
    )
    a.force_leader()
    if not is_durable:
        a.hold_disk()
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert a.role == ("leading" if is_durable else "taking_over")
    a.receive(
        "z",
        SnapshotPart(request.snapshot, upto, None, (), EMPTY_VECTOR.with_gc_horizon(gc_horizon)),
    )
    a.release_disk()
    assert a.machine.shared.vector.gc_horizon == VERSION_ZERO
    assert written_by(a) is not None
