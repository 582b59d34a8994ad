"""The leader applies a write with an idempotency key once, whichever way its copies take."""

from collections import Counter

import pytest
from msgspec import structs

from kvp2p.core import limits
from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.edges import (
    EdgeRow,
    edge_change,
    edge_key,
    edge_put,
    removed_sessions_key,
    sessions_removal,
)
from kvp2p.core.data.idempotency import (
    IDEMPOTENCY_SETTINGS_KEY,
    IdempotencyRecord,
    IdempotencySettings,
    decode_record,
    record_key,
)
from kvp2p.core.data.operations import (
    NO_IDEMPOTENCY_KEY,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    IdempotencyKey,
    ImportedEdge,
    Operation,
    OutboxHeadV3,
    Outcome,
    Put,
    UndeleteNamespace,
    check_write,
    encode_amount,
    refused,
)
from kvp2p.core.data.outbox import UNKNOWN_CODE, key_from_id, write_id
from kvp2p.core.data.row import encode_plain_row, row_expires_at, row_version
from kvp2p.core.data.sites import Rights, site_key
from kvp2p.core.data.system_rows import StoredNamespace, encode_namespace, encode_value
from kvp2p.core.edges.outbox.publisher import receipt_for
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    FIRST_EPOCH,
    IDEMPOTENCY_NAMESPACE,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    EpochId,
    NamespaceId,
    NodeId,
)
from kvp2p.core.state.batches import JournalBatch
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.serving.snapshots import rows_of_snapshot
from kvp2p.core.state.store_port import LostRange
from tests.core.edges.outbox.leader_of_till import (
    FAILED,
    KEY,
    SALE,
    LeaderOfTill,
    doomed,
    session_id,
)
from tests.core.edges.world import ACCOUNT, MENU, SECRETS
from tests.simulator.world.virtual_time import SECOND

RECEIPT = IdempotencyKey(b"receipt")
DAY_S = 86_400
WAITS = "waits"


class Leader(LeaderOfTill):
    """It has the edges `till` and `twin` of one shop, and `thief` of another."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.write(cluster_version_put(3, None))
        self.set_site("other", Rights(queue=("secrets",)))
        self.write(edge_put("twin", EdgeRow(KEY, "shop"), None))
        self.write(edge_put("thief", EdgeRow(KEY, "other"), None))
        self.settled = Counter[str]()

    def queue(
        self, edge: str, write: Put | Delete = SALE, key: IdempotencyKey = RECEIPT, **head: object
    ) -> str:
        """Send the next write of an edge. Return its code, "" if it was applied, or WAITS."""
        first = self.settled[edge] + 1
        plain = OutboxHeadV3(edge, KEY, session_id(1), first, (1,), FIRST_EPOCH, (key,))
        sent = structs.replace(plain, **head)
        check_write((sent, write))
        self.last = self.judge(sent, write)
        with self.store.read() as txn:
            receipt = receipt_for(txn, sent, self.last)
        if receipt is None:
            return WAITS
        self.settled[edge] = max(self.settled[edge], sent.first)
        return (receipt.failure_of(sent.first) or ("",))[0]

    def configure(self, settings: IdempotencySettings) -> None:
        self.write(Put(SYSTEM_NAMESPACE, IDEMPOTENCY_SETTINGS_KEY, encode_value(settings)))

    def skip(self, seconds: int) -> None:
        self.schedule.run_until(self.schedule.now_ns + seconds * SECOND)

    def lifetime_s(self, text: bytes = RECEIPT.text) -> int:
        with self.store.read() as txn:
            row = txn.row(IDEMPOTENCY_NAMESPACE, record_key([SALE], text)) or b""
        return row_expires_at(row) - self.now().wall_ms // 1_000

    def since_now(self) -> IdempotencyKey:
        return structs.replace(RECEIPT, since_ms=self.now().wall_ms)

    def remove_till(self) -> None:
        version = row_version(self.system_row(edge_key("till")) or b"")
        self.write(*edge_change("till", None, version), sessions_removal("till"))


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_repetition_changes_nothing_and_gets_the_first_answer(leader: Leader) -> None:
    first = leader.judge(SALE, RECEIPT)
    leader.write(SALE)
    again = leader.judge(structs.replace(SALE, by_title="menu"), RECEIPT)
    assert (again.version, again.sums) == (first.version, (1,))
    assert (first.is_repetition, again.is_repetition, leader.sold()) == (False, True, 2)


@pytest.mark.parametrize("write", [SALE, Put(MENU, SALE.key, b"simple", is_atomic=True)])
def test_direct_write_gets_a_long_record_only_if_an_edge_could_queue_a_copy(
    leader: Leader, write: Put
) -> None:
    leader.write(write, IdempotencyKey(b"member"))
    leader.write(write, IdempotencyKey(b"edge", site="shop", may_be_queued=True))
    leader.write(Delete(SYSTEM_NAMESPACE, site_key("shop")))
    leader.write(write, RECEIPT)
    assert min(map(leader.lifetime_s, (b"member", b"edge"))) > limits.IDEMPOTENCY_QUEUED_S
    assert leader.lifetime_s() == limits.IDEMPOTENCY_DIRECT_S


def test_write_and_its_record_share_a_version_and_a_copy_in_the_group_sees_it(
    leader: Leader,
) -> None:
    (first, again), (entry,) = leader.judge_group((SALE, RECEIPT), (SALE, RECEIPT))
    record, sale, _share = entry.rows
    assert (record[0], sale[0], again.is_repetition) == (IDEMPOTENCY_NAMESPACE, MENU, True)
    assert row_version(record[2]) == row_version(sale[2]) == first.version


def test_retries_of_one_write_without_a_key_count_once(leader: Leader) -> None:
    for number in (1, 1, 2):
        key = key_from_id(write_id(session_id(1), number))
        assert leader.queue("till", key=structs.replace(key, is_retry=True)) == ""
    assert leader.sold() == 2


def test_other_values_are_refused_but_other_keys_are_another_write(leader: Leader) -> None:
    leader.write(SALE, RECEIPT)
    more = structs.replace(SALE, value=encode_amount(2))
    assert leader.judge(more, RECEIPT).code == "idempotency_key_reused"
    assert leader.queue("till", more) == "idempotency_key_reused"
    for other in (structs.replace(SALE, key=b"other"), structs.replace(SALE, namespace=SECRETS)):
        outcome = leader.judge(other, RECEIPT)
        assert (outcome.code, outcome.is_repetition) == ("", False)
    assert leader.sold() == 1


def test_refusal_of_a_direct_write_is_not_remembered(leader: Leader) -> None:
    assert leader.judge(doomed(), RECEIPT).code == FAILED
    leader.put(doomed().key)
    assert leader.judge(doomed(), RECEIPT).code == ""


def test_copy_of_a_rejected_write_cannot_pass_until_a_retry(leader: Leader) -> None:
    retry = structs.replace(RECEIPT, is_retry=True)
    assert leader.queue("till", doomed()) == leader.queue("till", doomed(), retry) == FAILED
    leader.put(doomed().key)
    assert leader.queue("twin", doomed()) == leader.judge(doomed(), RECEIPT).code == FAILED
    assert leader.queue("till", doomed(), retry) == ""
    leader.put(doomed().key)
    assert leader.queue("twin", doomed(), retry) == ""
    assert leader.judge(doomed()).code == "", "the second retry has deleted nothing"


def test_site_without_the_right_blocks_only_its_own_copies(leader: Leader) -> None:
    assert leader.queue("thief") == "forbidden"
    leader.set_site("other", Rights(queue=("menu",)))
    assert leader.queue("thief") == "forbidden"
    assert (leader.queue("till"), leader.sold()) == ("", 1)


def test_site_without_the_right_neither_reads_nor_replaces_a_record(leader: Leader) -> None:
    assert leader.queue("till") == ""
    guesses = [structs.replace(SALE, value=encode_amount(amount)) for amount in (1, 2)]
    assert [leader.queue("thief", guess) for guess in guesses] == ["forbidden"] * 2
    leader.set_site("shop", Rights(read=("menu",)))
    assert leader.queue("till", doomed()) == leader.queue("thief", doomed()) == "forbidden"
    leader.set_site("shop", Rights(queue=("menu",)))
    leader.put(doomed().key)
    assert leader.queue("twin", doomed()) == "forbidden"


def test_record_outlasts_the_latest_repetition_that_waits_longest(leader: Leader) -> None:
    assert leader.queue("till", key=leader.since_now()) == ""
    leader.skip(limits.IDEMPOTENCY_QUEUED_S)
    repetition = leader.since_now()
    leader.skip(limits.IDEMPOTENCY_QUEUED_S)
    assert leader.queue("twin", key=structs.replace(repetition, text=b"other")) == ""
    assert leader.lifetime_s() > 0


def test_copy_of_an_applied_write_is_applied_although_the_right_has_ended(leader: Leader) -> None:
    assert leader.queue("till") == ""
    leader.set_site("shop", Rights(read=("menu",)))
    assert (leader.queue("twin"), leader.sold()) == ("", 1)


def test_queued_copy_of_a_direct_write_makes_its_record_last(leader: Leader) -> None:
    first = leader.judge(SALE, RECEIPT)
    assert leader.queue("till") == ""
    assert leader.lifetime_s() > limits.IDEMPOTENCY_QUEUED_S
    assert (leader.judge(SALE, RECEIPT).version, leader.sold()) == (first.version, 1)


def test_direct_write_that_may_be_queued_next_gets_a_long_record_while_its_share_lasts(
    leader: Leader,
) -> None:
    leader.configure(IdempotencySettings(queued_max=1))
    direct = structs.replace(RECEIPT, site="shop", may_be_queued=True)
    assert leader.judge(doomed(), direct).code == FAILED
    leader.write(SALE, direct)
    assert leader.lifetime_s() > limits.IDEMPOTENCY_QUEUED_S
    leader.write(SALE, structs.replace(direct, text=b"beyond the share"))
    assert leader.lifetime_s(b"beyond the share") == limits.IDEMPOTENCY_DIRECT_S
    leader.put(doomed().key)
    assert [leader.queue("till", write) for write in (SALE, doomed())] == ["", ""]
    assert leader.sold() == 2


def test_write_of_an_edge_that_was_away_too_long_is_unknown_without_its_record(
    leader: Leader,
) -> None:
    old = leader.since_now()
    assert leader.queue("till", key=old) == ""
    leader.skip(limits.IDEMPOTENCY_QUEUED_S + 1)
    assert leader.queue("twin", key=old) == ""
    assert leader.queue("twin", key=structs.replace(old, text=b"other")) == UNKNOWN_CODE
    assert leader.queue("twin", key=structs.replace(leader.since_now(), text=b"other")) == ""
    assert leader.sold() == 2


@pytest.mark.parametrize(("is_settled", "code"), [(False, ""), (True, UNKNOWN_CODE)])
def test_jump_of_the_clock_makes_a_waiting_write_unknown_only_when_it_has_settled(
    leader: Leader, is_settled: bool, code: str
) -> None:
    jump_ms = 2_000 * limits.IDEMPOTENCY_QUEUED_S
    write, clock_ms = (SALE, leader.since_now()), leader.now().wall_ms + jump_ms
    with leader.store.read() as txn:
        group = WriteGroup(1, txn.tail, (write,), clock_ms, unsettled_ms=jump_ms * (not is_settled))
        assert judge(txn, group).outcomes[0].code == code


def test_longer_setting_does_not_trust_the_records_from_before_it() -> None:
    short = IdempotencySettings().changed(DAY_S, clock_ms=1_000)
    assert short.changed(DAY_S, clock_ms=2_000) == short
    longer = short.changed(10 * DAY_S, clock_ms=5_000)
    assert [longer.kept_s(since_ms) for since_ms in (4_999, 5_000)] == [DAY_S, 10 * DAY_S]
    assert longer.changed(20 * DAY_S, clock_ms=6_000).kept_s(4_999) == DAY_S
    assert longer.changed(20 * DAY_S, clock_ms=11_000 * DAY_S).kept_s(6_000) == 10 * DAY_S


def test_full_share_refuses_only_new_writes_of_its_owner_until_it_has_refilled(
    leader: Leader,
) -> None:
    leader.configure(IdempotencySettings(direct_max=2))
    leader.set_site("shop", Rights(write=("menu",)))
    codes = [leader.judge(SALE, IdempotencyKey(b"%d" % number)).code for number in (1, 2, 3, 1)]
    assert codes == ["", "", "too_many_idempotency_keys", ""]
    assert leader.judge(SALE, IdempotencyKey(b"3", site="shop")).code == ""
    leader.skip(limits.IDEMPOTENCY_DIRECT_S // 2)
    codes = [leader.judge(SALE, IdempotencyKey(b"%d" % number)).code for number in (4, 5)]
    assert codes == ["", "too_many_idempotency_keys"]


def test_queue_waits_for_the_share_of_its_site(leader: Leader) -> None:
    leader.configure(IdempotencySettings(queued_max=1))
    leader.write(SALE, structs.replace(RECEIPT, site="other"))  # its record is short
    assert leader.queue("till", key=IdempotencyKey(b"first")) == ""
    assert leader.queue("twin", key=IdempotencyKey(b"next")) == leader.queue("twin") == WAITS
    assert leader.queue("thief", structs.replace(SALE, namespace=SECRETS)) == ""
    leader.configure(IdempotencySettings(queued_max=2))
    assert leader.queue("twin", key=IdempotencyKey(b"next")) == ""


def test_write_whose_record_is_lost_waits_or_is_unknown_at_an_only_member(leader: Leader) -> None:
    leader.write(SALE, RECEIPT)
    name = record_key([SALE], RECEIPT.text)
    with leader.store.write() as txn:
        (only,) = txn.members
        txn.set_members((only, structs.replace(only, node=NodeId(bytes(16)))))
        txn.delete_row(IDEMPOTENCY_NAMESPACE, name)
        txn.set_lost_ranges((LostRange(IDEMPOTENCY_NAMESPACE, name, name + b"\0", 1),))
    assert (leader.queue("till"), leader.last.code, leader.sold()) == (WAITS, "unavailable", 1)

    with leader.store.write() as txn:
        txn.set_members((only,))
        txn.set_lost_ranges((*txn.lost_ranges, LostRange(MENU, b"a", b"b")))
    with leader.store.read() as reader:
        (entry,) = judge(reader, WriteGroup(1, reader.tail, (), leader.now().wall_ms)).entries
        tail = reader.tail.appended(entry)
        assert not judge(reader, WriteGroup(1, tail, (), leader.now().wall_ms)).entries
    leader.put(b"other")
    assert (leader.queue("till"), leader.sold()) == ("outcome_unknown", 1)
    retry = structs.replace(RECEIPT, is_retry=True)
    assert (leader.queue("till", key=retry), leader.sold()) == ("", 2)


def test_full_disk_takes_a_direct_delete_but_no_long_record(leader: Leader) -> None:
    full, delete = refused("disk_full", "no room"), Delete(MENU, b"sold", is_atomic=True)
    leader.write(SALE)
    queued = structs.replace(RECEIPT, is_queued=True)
    writes = (SALE, RECEIPT), (delete, queued), (delete, RECEIPT)
    outcomes = leader.judge_group(*writes, no_room=full).outcomes
    assert [outcome.code for outcome in outcomes] == ["disk_full", "disk_full", ""]


def test_no_write_and_no_journal_reaches_the_records(leader: Leader) -> None:
    leader.write(SALE, RECEIPT)
    assert leader.judge(Put(IDEMPOTENCY_NAMESPACE, b"k", b"v")).code == "namespace_not_found"
    assert leader.judge(CreateNamespace(IDEMPOTENCY_NAMESPACE, ACCOUNT, "x")).code == "bad_request"
    for _ in range(2):  # the first batch only trims the log
        leader.apply(JournalBatch(VERSION_ZERO))
    with leader.store.read() as txn:
        assert {namespace for namespace, _, _ in txn.journal_rows()} == {SYSTEM_NAMESPACE, MENU}


@pytest.mark.parametrize("has_later_namespaces", [True, False])
def test_snapshot_has_the_records_in_the_order_of_all_keys(
    leader: Leader, has_later_namespaces: bool
) -> None:
    early = NamespaceId(bytes(15) + b"\1")
    leader.write(CreateNamespace(early, ACCOUNT, "early"))
    leader.write(structs.replace(SALE, namespace=early), RECEIPT)
    leader.put(b"k")
    with leader.store.write() as txn:
        for namespace in () if has_later_namespaces else (MENU, SECRETS):
            txn.delete_row(SYSTEM_NAMESPACE, b"namespace/" + namespace.hex().encode())
            txn.delete_row(namespace, b"k")
        stored = list(txn.all_rows())
        for at, after in enumerate([None, *(row[:2] for row in stored)]):
            assert [row for _, row in rows_of_snapshot(txn, after)] == stored[at:]


def test_invalid_record_counts_as_missing() -> None:
    assert decode_record(encode_plain_row(b"\xc1", VERSION_ZERO), IdempotencyRecord) is None


def test_largest_write_with_its_record_fits_into_an_entry(leader: Leader) -> None:
    count = limits.ATOMIC_OPERATIONS_MAX
    amount = encode_amount(-limits.COUNTER_MAX)
    metadata = bytes(limits.ATOMIC_BYTES_MAX // count - len(amount) - 3)
    write = [
        structs.replace(SALE, key=b"%03d" % number, value=amount, metadata=metadata)
        for number in range(count)
    ]
    key = IdempotencyKey(b"k" * limits.IDEMPOTENCY_KEY_BYTES_MAX)
    head = OutboxHeadV3("till", KEY, session_id(1), 1, (count,), FIRST_EPOCH, (key,))
    title = "\U0001f600" * limits.NAMESPACE_TITLE_CHARS_MAX
    check_write((head, structs.replace(write[0], by_title=title), *write[1:]))
    (entry,) = leader.judge_group((head, *write)).entries
    assert len(entry.rows) == limits.ATOMIC_ROWS_MAX + 2  # with the sessions and the share


@pytest.mark.parametrize(
    "operations",
    [
        (RECEIPT,),
        (RECEIPT, SALE),
        (SALE, NO_IDEMPOTENCY_KEY),
        (SALE, RECEIPT, RECEIPT),
        (Put(MENU, b"k", b"not atomic"), RECEIPT),
        (SALE, structs.replace(SALE, namespace=SECRETS), RECEIPT),
        (OutboxHeadV3("till", KEY, session_id(1), 1, (1,), FIRST_EPOCH, (RECEIPT,) * 2), SALE),
    ],
)
def test_idempotency_key_in_a_wrong_place_is_invalid(operations: tuple[Operation, ...]) -> None:
    assert RECEIPT.namespace == IDEMPOTENCY_NAMESPACE
    with pytest.raises(RemoteProtocolError, match="idempotency key"):
        check_write(operations)


# --- waiting


def test_queue_waits_for_a_full_quota_but_not_for_one_that_is_too_small(leader: Leader) -> None:
    limited = StoredNamespace(MENU, ACCOUNT, "menu", 0, quota_bytes=200)
    leader.write(Put(SYSTEM_NAMESPACE, *encode_namespace(limited)))
    leader.put(b"filler", bytes(100))
    huge = Put(MENU, b"huge", bytes(200), is_atomic=True)
    assert [leader.queue(edge, huge) for edge in ("till", "twin")] == ["quota_exceeded"] * 2
    assert leader.queue("till") == WAITS
    leader.write(Delete(MENU, b"filler"))
    assert leader.queue("till") == ""


@pytest.mark.parametrize(
    ("decision", "code"),
    [(UndeleteNamespace(MENU, "menu"), ""), (DeleteNamespace(MENU), "forbidden")],
)
def test_queue_waits_while_its_namespace_can_be_undeleted(
    leader: Leader, decision: Operation, code: str
) -> None:
    leader.write(DeleteNamespace(MENU, is_undoable=True))
    assert (leader.queue("till"), leader.queue("thief")) == (WAITS, "forbidden")
    leader.write(decision)
    assert leader.queue("till") == code


def test_batch_for_another_epoch_is_not_judged(leader: Leader) -> None:
    assert (leader.queue("till", epoch=EpochId(b"past")), leader.sold()) == (WAITS, 0)


# --- the import of an outbox


@pytest.mark.parametrize("is_replaced", [True, False])
def test_import_continues_the_sessions_of_a_former_edge_with_the_rights_of_its_site(
    leader: Leader, is_replaced: bool
) -> None:
    def imported(first: int, write: Put = SALE) -> str:
        claim = ImportedEdge("other")
        return leader.queue("till", write, NO_IDEMPOTENCY_KEY, first=first, imported=claim)

    leader.queue("till", key=NO_IDEMPOTENCY_KEY)
    if is_replaced:
        leader.change_edge("till", public_key=b"n" * 32)
    else:
        leader.remove_till()
    assert leader.queue("till") == WAITS
    assert [imported(1), imported(2), imported(2)] == ["", "", ""]
    assert imported(3, structs.replace(SALE, namespace=SECRETS)) == "forbidden"
    assert leader.sold() == 2


def test_edge_that_never_queued_leaves_no_row(leader: Leader) -> None:
    leader.change_edge("till", url="wss://moved:1")
    leader.set_site("shop", Rights(read=("menu",)))
    leader.remove_till()
    assert leader.system_row(removed_sessions_key("till", KEY)) is None


def test_import_of_an_unknown_edge_needs_its_site_and_a_recent_contact(leader: Leader) -> None:
    def outcome_of(claim: ImportedEdge) -> Outcome:
        leader.queue("late", key=NO_IDEMPOTENCY_KEY, first=1, imported=claim)
        return leader.last

    now_ms = leader.now().wall_ms
    too_old = ImportedEdge("shop", now_ms - 1_000 * limits.OUTBOX_REMOVED_S)
    assert outcome_of(ImportedEdge("", now_ms)).code == outcome_of(too_old).code == "edge_not_found"
    assert [outcome_of(ImportedEdge("shop", now_ms)).sums for _ in range(2)] == [(0, 1), (1, 1)]
