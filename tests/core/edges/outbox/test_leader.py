"""The leader judges each queued write once, and its row says what became of the write."""

import pytest
from msgspec import structs

from kvp2p.core import limits
from kvp2p.core.data.edges import sessions_key
from kvp2p.core.data.operations import (
    OPERATION_OVERHEAD_BYTES,
    Delete,
    DeleteNamespace,
    Operation,
    OutboxHead,
    Outcome,
    Put,
    check_write,
    refused,
)
from kvp2p.core.data.outbox import UNKNOWN_CODE
from kvp2p.core.data.outbox_sessions import OpenSession, SessionProgress, SessionsRow, sessions_in
from kvp2p.core.data.row import row_expires_at
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import StoredNamespace, encode_namespace, encode_value
from kvp2p.core.edges.outbox.publisher import receipt_for
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.limits import OUTBOX_REFUSALS_MAX, OUTBOX_SESSIONS_MAX
from kvp2p.core.state.batches import JournalBatch
from tests.core.edges.outbox.leader_of_till import (
    FAILED,
    KEY,
    SALE,
    LeaderOfTill,
    batch,
    doomed,
    session_id,
)
from tests.core.edges.world import ACCOUNT, MENU, SECRETS


@pytest.fixture
def leader() -> LeaderOfTill:
    return LeaderOfTill()


def test_earlier_row_is_no_receipt_for_a_batch_that_has_gone_further(leader: LeaderOfTill) -> None:
    leader.send(1, SALE)
    behind = leader.store.copy()
    head, *writes = batch(1, SALE, doomed())
    assert isinstance(head, OutboxHead)
    outcome = leader.judge(head, *writes)
    with behind.read() as earlier, leader.store.read() as current:
        assert receipt_for(earlier, head, outcome) is None, "the audit log would miss the refusal"
        assert receipt_for(current, head, outcome) is not None


def test_repeated_and_late_batches_apply_each_write_once(leader: LeaderOfTill) -> None:
    assert leader.send(1, SALE, doomed()) == ["", FAILED]
    leader.put(doomed().key)  # the condition would hold now
    assert leader.send(1, SALE, doomed(), SALE) == ["", FAILED, ""]
    assert leader.send(1, SALE) == [""]
    assert leader.sold() == 2


def test_copy_of_a_batch_in_the_same_group_sees_the_progress(leader: LeaderOfTill) -> None:
    outcomes = leader.judge_group(batch(1, SALE), batch(1, SALE)).outcomes
    assert [outcome.sums for outcome in outcomes] == [(0, 1), (1, 1)]


def test_writes_and_their_progress_share_one_entry(leader: LeaderOfTill) -> None:
    large = Put(MENU, b"large", bytes(100_000), is_atomic=True)
    _, entry = leader.judge_group((large,), batch(1, large, large)).entries
    assert [key for _, key, _ in entry.rows] == [b"large", b"large", b"outbox/till"]


def test_lost_answer_loses_no_refusal_and_a_copy_gets_unknown(leader: LeaderOfTill) -> None:
    writes: list[Put | Delete] = [*map(doomed, range(OUTBOX_REFUSALS_MAX + 1)), SALE]
    for _ in range(2):
        assert leader.send(1, *writes) == [FAILED] * OUTBOX_REFUSALS_MAX
    assert leader.send(OUTBOX_REFUSALS_MAX + 1, *writes[-2:]) == [FAILED, ""]
    assert leader.send(1, *writes) == [UNKNOWN_CODE, *[FAILED] * OUTBOX_REFUSALS_MAX, ""]
    assert leader.sold() == 1


def test_withdrawn_right_rejects_a_long_queue_in_one_batch(leader: LeaderOfTill) -> None:
    leader.set_site("shop", Rights(write=("menu",)))
    assert leader.send(1, *[SALE] * 100) == ["forbidden"] * 100


def test_write_of_a_dropped_session_is_unknown_and_not_applied_again(leader: LeaderOfTill) -> None:
    for session in range(1, OUTBOX_SESSIONS_MAX + 2):
        assert leader.send(1, SALE, doomed(), session=session) == ["", FAILED]
    assert leader.send(1, SALE, session=1) == [UNKNOWN_CODE]
    assert leader.send(1, SALE, session=2) == [""]
    assert leader.sold() == OUTBOX_SESSIONS_MAX + 1


def test_write_in_a_gap_is_never_called_applied(leader: LeaderOfTill) -> None:
    assert leader.send(1, SALE) == leader.send(3, SALE) == [""]
    assert leader.send(2, SALE, SALE) == [UNKNOWN_CODE, ""]
    assert leader.sold() == 2


def test_site_can_queue_nowhere_else_and_learns_no_write_only_value(leader: LeaderOfTill) -> None:
    put = Put(MENU, b"k", b"v", is_atomic=True)
    assert leader.send(1, structs.replace(put, namespace=SECRETS)) == ["forbidden"]
    leader.set_site("shop", Rights(write_only=("menu",), queue=("*", SYSTEM_NAMESPACE.hex())))
    system = structs.replace(put, namespace=SYSTEM_NAMESPACE)
    assert leader.send(2, system, SALE, doomed(), put) == [*["forbidden"] * 3, ""]


def test_replaced_machine_can_send_no_more(leader: LeaderOfTill) -> None:
    leader.change_edge("till", public_key=b"n" * 32)
    assert leader.judge(*batch(1, SALE)).code == "edge_not_found"


def test_lifetime_counts_from_the_commit(leader: LeaderOfTill) -> None:
    leader.run(1_000)
    leader.send(1, Put(MENU, b"k", b"v", expires_in=60, is_atomic=True))
    with leader.store.read() as txn:
        assert row_expires_at(txn.row(MENU, b"k") or b"") == leader.now().wall_ms // 1_000 + 60


def test_temporary_refusal_rejects_nothing_and_lets_no_write_pass(leader: LeaderOfTill) -> None:
    full = refused("disk_full", "no room")
    assert leader.judge_group(batch(1, SALE), no_room=full) == ((full,), ())
    batches = batch(1, SALE, SALE, doomed()), batch(2, SALE, doomed())
    first, second = leader.judge_group(*batches, key_interval_ms=1_000).outcomes
    assert (first.sums, second.code) == ((0, 1), "too_many_writes")


def test_write_with_more_flags_than_any_group_may_check_is_rejected(leader: LeaderOfTill) -> None:
    flags = StoredNamespace(MENU, ACCOUNT, "menu", 0, has_flags=True)
    leader.write(Put(SYSTEM_NAMESPACE, *encode_namespace(flags)))
    half, whole = (Put(MENU, b"f", b"[" * size, is_atomic=True) for size in (20_000, 40_000))
    assert leader.send(1, whole, half, half) == ["overloaded", "bad_flag"]


def test_journal_has_the_queued_writes_but_not_their_sessions(leader: LeaderOfTill) -> None:
    leader.send(1, SALE)
    for _ in range(2):  # the first batch only trims the log
        leader.apply(JournalBatch(VERSION_ZERO))
    with leader.store.read() as txn:
        assert {key for _, key, _ in txn.journal_rows()} & {b"sold", b"outbox/till"} == {b"sold"}


def test_largest_row_fits_into_an_entry_beside_the_largest_write() -> None:
    row, first = SessionsRow(KEY), limits.COUNTER_MAX - 1_000
    refusal: Outcome = refused("c" * limits.CODE_CHARS_MAX, "")
    for number in range(OUTBOX_SESSIONS_MAX + 1):
        session = OpenSession(row, SessionProgress(session_id(number)), first)
        while session.add_refusal(structs.replace(refusal, message=f"{session.upto}" * 60)):
            pass
        row = session.row()
    name = "n" * limits.EDGE_NAME_CHARS_MAX
    size = OPERATION_OVERHEAD_BYTES + len(sessions_key(name) + encode_value(row))
    assert size <= limits.OUTBOX_ROW_BYTES_MAX

    count = limits.ATOMIC_OPERATIONS_MAX
    put = Put(MENU, b"k", bytes(limits.ATOMIC_BYTES_MAX // count - 1), is_atomic=True)
    named = structs.replace(put, by_title="\U0001f600" * limits.NAMESPACE_TITLE_CHARS_MAX)
    head = OutboxHead(name, KEY, session_id(1), 1, (count,))
    check_write((head, named, *[put] * (count - 1)))
    assert head.namespace == SYSTEM_NAMESPACE


@pytest.mark.parametrize(
    "operations",
    [
        batch(1, SALE)[::-1],
        (*batch(1, SALE), SALE),
        batch(1, Put(MENU, b"k", b"not atomic")),
        (batch(1, SALE)[0], DeleteNamespace(MENU)),
        (batch(1, SALE)[0],) * 2,
        (
            OutboxHead("till", KEY, session_id(1), 1, (2,)),
            SALE,
            Delete(SECRETS, b"k", is_atomic=True),
        ),
    ],
)
def test_batch_with_a_wrong_shape_is_invalid(operations: tuple[Operation, ...]) -> None:
    with pytest.raises(RemoteProtocolError, match="queued write"):
        check_write(operations)


def test_site_with_a_restriction_of_a_later_release_has_to_wait(leader: LeaderOfTill) -> None:
    leader.set_site("shop", Rights(queue=("menu",), unknown=(("only_by_day", "true"),)))
    assert leader.judge(*batch(1, SALE)).code == "upgrade_required"


def test_row_keeps_the_text_of_a_refusal_until_the_edge_has_stored_it(leader: LeaderOfTill) -> None:
    def text() -> bytes:
        return sessions_in(leader.system_row(sessions_key("till")), KEY).refusals[0].message

    leader.send(1, SALE)
    leader.send(1, doomed(), session=2)
    leader.send(1, SALE)  # a late copy
    assert b"missing" in text()
    leader.send(2, SALE, session=2)
    assert text() == b""
