"""An import sends an export by its ids, and first says what it would lose."""

from typing import Any

import pytest
from msgspec import structs

from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.edges import EdgeRow, edge_put, removed_sessions_key
from kvp2p.core.data.operations import CreateNamespace, Delete, IdempotencyKey, Put, RenameNamespace
from kvp2p.core.data.outbox import UNKNOWN_CODE, OutboxEntry, write_id
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges.outbox.importing import KNOWN_BY_TITLE
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    AccountId,
    EpochId,
    NamespaceId,
    first_stamp_at,
    make_version,
)
from kvp2p.core.limits import OUTBOX_BATCH_BYTES_MAX, OUTBOX_REMOVED_S, OUTBOX_SESSIONS_MAX
from tests.core.edges.outbox.exports import Export, Office, entry, export
from tests.core.edges.outbox.leader_of_till import KEY, SALE, doomed, session_id
from tests.core.edges.world import MENU, SECRETS

LOST = make_version(1, first_stamp_at(1), EpochId(b"lost"))
NO_ORIGIN: dict[str, Any] = {"public_key": b"", "contact_ms": 0}


@pytest.fixture
def office() -> Office:
    office = Office()
    office.write(cluster_version_put(3, None))
    return office


@pytest.mark.parametrize("is_removed", [False, True])
def test_repeated_import_applies_each_write_once(office: Office, is_removed: bool) -> None:
    office.send(1, SALE)
    if is_removed:
        office.remove_till()
    large = entry(Put(MENU, b"large", bytes(OUTBOX_BATCH_BYTES_MAX), is_atomic=True))
    entries = export(entry(), entry(doomed()), large, entry()) | export(entry(), session=2)
    assert office.run_import(entries) == ["already_applied", "rejected", *["applied"] * 3]
    assert office.run_import(entries) == ["already_applied", "rejected", *["already_applied"] * 3]
    assert office.sold() == 3


def test_copies_with_one_idempotency_key_count_once(office: Office) -> None:
    keyed = entry(idempotency_key=IdempotencyKey(b"receipt"))
    office.run_import(export(keyed, entry(), keyed))
    assert office.sold() == 2


def test_only_the_applied_writes_that_the_epoch_lacks_are_sent(office: Office) -> None:
    office.send(1, SALE)
    with office.store.read() as txn:
        entries = export(entry(applied=txn.position), entry(applied=LOST))
    assert office.run_import(entries) == ["already_applied", "applied"]
    with pytest.raises(RequestError, match="cannot judge"):
        office.run_import(entries, name="forgotten", site="shop")
    assert office.sold() == 2


def test_failed_writes_are_not_sent_and_are_not_missing(office: Office) -> None:
    entries = export(entry(), entry(code="forbidden"), entry(code=UNKNOWN_CODE), entry())
    assert office.check(office.begin(entries)) == (0, [])
    assert office.run_import(entries) == ["applied", "rejected", "unknown", "applied"]
    assert office.run_import(entries)[::3] == ["already_applied"] * 2
    assert office.run_import(export(entry(), first=2)) == ["unknown"]
    assert office.sold() == 2


def test_write_that_the_leader_has_rejected_counts_as_applied_after_its_retry(
    office: Office,
) -> None:
    key = IdempotencyKey(b"receipt")
    waiting = export(entry(idempotency_key=key))
    office.set_site("shop", Rights())
    assert office.run_import(waiting) == ["rejected"]
    office.set_site("shop", Rights(queue=("menu",), read=("menu",)))
    retry = entry(idempotency_key=structs.replace(key, is_retry=True))
    assert office.run_import(export(retry, first=2)) == ["applied"]
    assert (office.run_import(waiting), office.sold()) == (["already_applied"], 1)


def test_refused_copy_of_an_applied_write_keeps_its_reason_for_the_audit_log(
    office: Office,
) -> None:
    copy = export(entry(idempotency_key=IdempotencyKey(b"receipt")))
    office.run_import(copy)
    office.write(edge_put("stranger", EdgeRow(KEY, "other"), None))
    work = office.begin(copy, name="stranger")
    assert (office.finish(work), office.sold()) == (["already_applied"], 1)
    assert [end.code for end in work.results.values()] == ["forbidden"]


def test_idempotency_key_proves_a_write_whose_session_was_dropped(office: Office) -> None:
    entries: Export = {}
    for session in range(1, OUTBOX_SESSIONS_MAX + 3):
        key = IdempotencyKey(b"receipt") if session == 1 else None
        entries |= export(entry(idempotency_key=key), session=session)
    office.run_import(entries)
    assert office.run_import(entries)[:3] == ["already_applied", "unknown", "already_applied"]
    assert office.sold() == len(entries)


def test_check_counts_the_writes_that_neither_the_file_nor_the_cluster_has(office: Office) -> None:
    office.send(1, SALE)
    entries = export(entry(), first=4) | export(entry(), first=2, session=2)
    assert office.check(office.begin(entries)).missing == 3
    assert office.check(office.begin(entries), after=write_id(session_id(1), 3)).missing == 1


def test_check_names_missing_rights_and_namespaces(office: Office) -> None:
    gone = structs.replace(SALE, namespace=NamespaceId(b"g" * 16), by_title="menu")
    renamed = structs.replace(SALE, by_title="old")
    secret = structs.replace(SALE, namespace=SECRETS)
    work = office.begin(export(*map(entry, (gone, renamed, secret, secret))))
    missing, old, right = office.check(work).problems
    assert ("'menu' is missing" in missing, "'old' is missing" in old) == (True, True)
    assert right.startswith("the site shop lacks a right")
    with office.store.read() as txn:
        work.follow_titles(txn)
    assert office.finish(work) == ["applied", "rejected", "rejected", "rejected"]


def test_unknown_edge_needs_a_site_and_a_recent_contact(office: Office) -> None:
    office.set_site("other", Rights(queue=("menu",)))
    late: dict[str, Any] = {"name": "late", "site": "shop"}
    too_old_ms = office.now().wall_ms - 1_000 * OUTBOX_REMOVED_S
    for change, message in (
        ({"site": ""}, "name its site .* cannot judge"),
        ({"contact_ms": too_old_ms}, "cannot judge"),
        ({"name": "till", "site": "other"}, "belongs to the site shop"),
    ):
        with pytest.raises(RequestError, match=message):
            office.run_import(export(entry()), **late | change)
    assert office.run_import(export(entry()), **late) == ["applied"]
    assert office.run_import(export(entry()), name="late") == ["already_applied"]


def test_unknown_edge_is_imported_with_a_caveat(office: Office) -> None:
    work = office.begin(export(entry()), name="late", site="shop")
    assert office.finish(work) == ["applied"]
    assert "cannot judge whether it has applied" in work.caveats[0]


@pytest.mark.parametrize("fate", ["stays", "removed", "replaced"])
def test_export_without_a_key_is_recognized_by_a_session(office: Office, fate: str) -> None:
    office.send(1, SALE)
    if fate != "stays":
        office.remove_till()
    if fate == "replaced":
        office.write(edge_put("till", EdgeRow(b"n" * 32, "other"), None))
    work = office.begin(export(entry(), entry()) | export(entry(), session=2), **NO_ORIGIN)
    assert office.finish(work) == ["already_applied", "applied", "applied"]
    assert (work.caveats, work.edge.public_key, office.sold()) == ([], KEY, 3)


@pytest.mark.parametrize("name", ["till", "forgotten"])
def test_export_without_a_key_or_a_known_session_needs_a_site(office: Office, name: str) -> None:
    entries = export(entry())
    with pytest.raises(RequestError, match=r"cannot judge .* --site"):
        office.run_import(entries, name=name, **NO_ORIGIN)
    work = office.begin(entries, name=name, site="shop", **NO_ORIGIN)
    assert office.finish(work) == ["applied"]
    assert "cannot judge whether it has applied" in work.caveats[0]
    assert office.run_import(entries, name=name, **NO_ORIGIN) == ["already_applied"]
    assert office.sold() == 1


def test_edge_that_returns_does_not_repeat_its_export_without_a_key(office: Office) -> None:
    with pytest.raises(RequestError, match="belongs to the site shop"):
        office.run_import(export(entry()), site="other", **NO_ORIGIN)
    office.run_import(export(entry()), site="shop", **NO_ORIGIN)
    office.send(1, SALE)
    assert office.sold() == 1


@pytest.mark.parametrize("is_replaced", [True, False])
def test_export_with_a_key_does_not_repeat_one_without(office: Office, is_replaced: bool) -> None:
    """The disk of a lost edge turns up, after its export from kvp2p 0.2 was imported."""
    office.remove_till()
    if is_replaced:
        office.write(edge_put("till", EdgeRow(b"n" * 32, "shop"), None))
    else:
        office.write(Delete(SYSTEM_NAMESPACE, removed_sessions_key("till", KEY)))
    assert office.run_import(export(entry()), site="shop", **NO_ORIGIN) == ["applied"]
    assert office.run_import(export(entry(), entry())) == ["already_applied", "applied"]
    assert office.sold() == 2


def test_export_without_a_key_is_not_sent_if_its_session_may_be_dropped(office: Office) -> None:
    for session in range(1, OUTBOX_SESSIONS_MAX + 2):
        office.run_import(export(entry(), session=session))
    office.remove_till()
    office.write(edge_put("till", EdgeRow(b"n" * 32, "shop"), None))
    assert office.run_import(export(entry()), site="shop", **NO_ORIGIN) == ["unknown"]


def titled(title: str) -> OutboxEntry:
    return entry(structs.replace(SALE, namespace=KNOWN_BY_TITLE, by_title=title))


def test_write_with_only_a_title_gets_only_the_rights_of_its_site(office: Office) -> None:
    work = office.begin(export(titled("menu"), titled("secrets"), titled("gone")))
    right, gone = office.check(work).problems
    assert ("lacks a right" in right, "'gone' is missing" in gone) == (True, True)
    assert "only by their titles" in work.caveats[0]
    assert office.finish(work) == ["applied", "rejected", "rejected"]


def test_title_that_the_site_may_use_in_two_accounts_is_refused(office: Office) -> None:
    second = NamespaceId(b"2" * 16)
    office.write(CreateNamespace(second, AccountId(b"o" * 16), "menu"))
    assert office.run_import(export(titled("menu"))) == ["applied"]
    office.set_site("shop", Rights(queue=("menu", second.hex())))
    with pytest.raises(RequestError, match="2 namespaces with the title 'menu'"):
        office.run_import(export(titled("menu"), first=2))
    assert office.sold() == 1


def test_write_whose_copy_was_applied_does_not_follow_its_title(office: Office) -> None:
    key, sale = IdempotencyKey(b"receipt"), structs.replace(SALE, by_title="menu")
    office.write(edge_put("twin", EdgeRow(KEY, "shop"), None))
    office.run_import(export(entry(sale, idempotency_key=key)), name="twin")
    office.write(RenameNamespace(MENU, "old menu"))
    office.write(RenameNamespace(SECRETS, "menu"))
    copies = entry(sale, idempotency_key=key), entry(sale, idempotency_key=key, code="forbidden")
    work = office.begin(export(*copies))
    with office.store.read() as txn:
        work.follow_titles(txn)
    assert office.check(work).problems == []
    assert office.finish(work) == ["applied", "already_applied"]
    with office.store.read() as txn:
        assert (office.sold(), txn.row(SECRETS, SALE.key)) == (1, None)
    other = entry(doomed(), idempotency_key=key, code="forbidden")
    assert office.run_import(export(other, first=3)) == ["rejected"]
