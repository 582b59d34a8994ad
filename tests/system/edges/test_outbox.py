"""Queued writes over HTTP, at a real edge whose member stops and returns."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.data.edges import sessions_key
from kvp2p.core.data.row import is_value
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import ATOMIC_BYTES_MAX
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from tests.system.cluster.rig import exchange, kvp2p_at
from tests.system.disks.nodes import new_key
from tests.system.edges.queuing_shop import ASYNC, RIGHTS, QueuingShop, logged
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
LIMIT = 500_000


@pytest.fixture(scope="module")
def shop() -> Iterator[QueuingShop]:
    audit = {"audit.keys": "writes"}
    with edge_cluster(audit) as cluster:
        cluster.admin.create_namespace("sales")
        cluster.admin.admin("PUT", "/sites/till", RIGHTS)
        settings = {"store.outbox_bytes_max": LIMIT, **audit}
        yield QueuingShop(cluster, cluster.join_edge("till", settings))


def code_of(node: Node, method: str, path: str, body: bytes | None = None, **more: Any) -> str:
    return node.ask(method, path, body, **ASYNC, **more).code


def test_offline_writes_survive_a_kill_and_count_once_after_a_copy_is_put_back(
    shop: QueuingShop, tmp_path: Path
) -> None:
    till, member = shop.till, shop.cluster.member
    assert member.stop() == 0
    first = shop.increment("sold")
    os.kill(till.pids()["node"], signal.SIGKILL)
    assert till.stop() == 0
    shutil.copytree(till.directory / "store", tmp_path / "store")
    till.start()
    second = shop.increment("sold")
    assert till.ask("GET", first).document["state"] == "waiting"
    assert till.ask("GET", "/v1/menu/sold").status == 404
    assert till.status()["outbox"]["waiting"] == 2
    assert code_of(till, "DELETE", first) == "write_not_failed"
    assert till.token.encode() not in (till.directory / "store/data.mdb").read_bytes()

    member.start()
    shown = {"KV-Min-Version": shop.settled(second)["min_version"]}
    assert till.ask("GET", "/v1/menu/sold", **shown).body == b"2"
    assert till.stop() == 0
    shutil.copytree(tmp_path / "store", till.directory / "store", dirs_exist_ok=True)
    till.start()
    assert (
        shop.settled(shop.increment("sold"))["state"] == shop.settled(first)["state"] == "applied"
    )
    assert shop.value("menu/sold") == b"3"
    wait_until(lambda: len(logged(member, "sold")) == 4)
    assert [line["outcome"] for line in logged(member, "sold")].count("done") == 3


@pytest.mark.long
def test_rejected_write_keeps_its_operations_and_can_be_retried_once(shop: QueuingShop) -> None:
    operations = [
        {"op": "put", "key": "a", "value": "/w==", "base64": True, "metadata": 0, "expires_in": 99},
        {"op": "put", "key": "b", "value": "é", "headers": {"content-type": "text/plain"}},
        {"op": "increment", "key": "c", "by": -2, "if_exists": False},
        {"op": "delete", "key": "gate", "if_exists": True},
    ]
    address = shop.queue("POST", "/v1/menu", operations)
    assert shop.settled(shop.queue("PUT", "/v1/menu/gate", b"open"))["state"] == "applied"
    write = shop.settled(address)
    assert (write["state"], write["code"]) == ("rejected", "precondition_failed")
    assert (write["namespace"], write["operations"]) == ("menu", operations)
    assert write in shop.till.ask("GET", "/outbox?state=rejected").document["writes"]

    again = shop.queue("POST", f"{address}/retry")
    assert code_of(shop.till, "POST", f"{address}/retry") == "write_not_found"
    assert shop.settled(again)["state"] == "applied"
    assert code_of(shop.till, "POST", f"{again}/retry") == "write_not_failed"
    assert (shop.value("menu/a"), shop.value("menu/c")) == (b"\xff", b"-2")


@pytest.mark.long
def test_failed_writes_fill_the_outbox_until_they_are_dropped(shop: QueuingShop) -> None:
    largest = bytes(ATOMIC_BYTES_MAX - len("big"))
    addresses = [shop.queue("PUT", "/v1/menu/big", largest, **{"If-Match": "*"}) for _ in "ab"]
    addresses.append(shop.queue("DELETE", "/v1/menu/big", **{"If-Match": "*"}))
    shop.settled(addresses[-1])
    full = shop.till.ask("PUT", "/v1/menu/big", largest, **ASYNC)
    assert (full.status, full.document["error"]["code"]) == (507, "outbox_full")
    cursor = shop.till.ask("GET", "/outbox").document["cursor"]
    (last,) = shop.till.ask("GET", f"/outbox?cursor={cursor}").document["writes"]
    assert addresses[-1].endswith(last["id"])
    wait_until(
        lambda: shop.cluster.admin.admin("GET", "/edges")["edges"][0]["outbox"]["failed"] == 3
    )

    assert [shop.till.ask("DELETE", address).status for address in addresses] == [204] * 3
    shop.settled(shop.queue("PUT", "/v1/menu/big", largest))
    assert shop.value("menu/big") == largest


@pytest.mark.long
def test_edge_refuses_at_once_what_can_never_be_applied(shop: QueuingShop) -> None:
    till = shop.till
    for size in (ATOMIC_BYTES_MAX, 3_000_000):
        assert code_of(till, "PUT", "/v1/menu/k", bytes(size)) == "value_too_large"
    assert code_of(till, "PUT", "/v1/secrets/k", b"v") == "member_required"
    assert code_of(till, "PUT", "/v1/sales/k", b"v", **{"If-Match": "*"}) == "member_required"
    assert code_of(till, "PUT", "/v1/menu/k", b"v", **{"KV-Acknowledge": "all"}) == "bad_request"
    assert code_of(shop.with_token("read").till, "PUT", "/v1/menu/k", b"v") == "forbidden"
    assert code_of(till, "GET", "/outbox/12") == "bad_request"
    assert code_of(till, "GET", "/outbox?state=waiting,sent") == "bad_query"
    assert code_of(till, "GET", "/outbox?cursor=x") == "bad_cursor"


@pytest.mark.long
@pytest.mark.parametrize(
    ("prefer", "status"),
    [("wait=5, Respond-Async; x", 202), ('a="b, respond-async, c"', 200), ("return=minimal", 200)],
)
def test_only_the_preference_respond_async_queues(
    shop: QueuingShop, prefer: str, status: int
) -> None:
    assert shop.till.ask("PUT", "/v1/sales/k", b"v", Prefer=prefer).status == status


@pytest.mark.long
def test_location_of_the_202_tells_the_state(shop: QueuingShop) -> None:
    answer = exchange(
        shop.till, "PUT", "/v1/menu/k", content=b"v", headers=ASYNC
    ).raise_for_status()
    assert answer.headers["Preference-Applied"] == "respond-async"
    assert shop.settled(answer.headers["Location"])["state"] == "applied"


@pytest.mark.long
def test_member_just_does_the_write(shop: QueuingShop) -> None:
    member = shop.cluster.member
    assert member.ask("PUT", "/v1/menu/direct", bytes(300_000), **ASYNC).status == 200
    assert code_of(member, "GET", "/outbox") == "edge_required"


@pytest.mark.long
def test_token_sees_only_its_own_writes_and_those_that_it_may_read(shop: QueuingShop) -> None:
    author = shop.with_token("write")
    address = author.queue("PUT", "/v1/menu/own/1", b"private", **{"If-Match": "*"})
    assert author.settled(address)["state"] == "rejected"
    for other in (shop.with_token("write"), shop.with_token("read", "write", prefixes=["x"])):
        assert other.till.ask("GET", "/outbox").document["writes"] == []
        for method, path in (("GET", address), ("DELETE", address), ("POST", f"{address}/retry")):
            assert code_of(other.till, method, path) == "write_not_found"
    assert shop.till.ask("DELETE", address).status == 204


@pytest.mark.long
def test_refusal_names_a_version_only_to_a_token_that_may_read(shop: QueuingShop) -> None:
    member = shop.cluster.member
    version = member.ask("PUT", "/v1/menu/taken", b"1").document["version"]
    operations = json.dumps([{"op": "put", "key": "taken", "value": "", "if_exists": False}])
    absent: dict[str, Any] = {"If-None-Match": "*"}
    for rights in (["write"], ["read", "write"]):
        caller = shop.with_token(*rights)
        told = [caller.settled(caller.queue("PUT", "/v1/menu/taken", b"", **absent))["message"]]
        told.append(caller.till.ask("GET", "/outbox?state=rejected").body.decode())
        for node in (member.with_token(caller.till.token), caller.till):
            for method, path, body in (
                ("PUT", "/taken", b""),
                ("PUT", "/taken", bytes(2 * ATOMIC_BYTES_MAX)),
                ("POST", "", operations.encode()),
                ("POST", "?batch", operations.encode()),
            ):
                answer = node.ask(
                    method, f"/v1/menu{path}", body, **(absent if path[:1] == "/" else {})
                )
                assert b"precondition_failed" in answer.body, answer
                told.append(repr(answer))
        assert [version in text for text in told] == ["read" in rights] * len(told), told


@pytest.mark.long
def test_revoked_token_loses_no_write_and_the_audit_log_has_it_as_a_claim(
    shop: QueuingShop,
) -> None:
    member, seller = shop.cluster.member, shop.with_token("write")
    assert member.stop() == 0
    sales = [seller.queue("PUT", f"/v1/sales/audited-{number}", b"1") for number in range(2)]
    token_id = shop.till.ask("GET", sales[0]).document["token_id"]
    assert shop.till.stop() == 0
    member.start()
    wait_until(lambda: member.ask("DELETE", f"/admin/v1/tokens/{token_id}").status == 204)
    shop.till.start()
    assert shop.settled(sales[1])["state"] == "applied"

    wait_until(lambda: len(logged(member)) == 2)
    for line in logged(member):
        assert line["subject"] == f"edge till, queued; it claims the token {token_id}"
        assert "token_id" not in line
        stored = shop.cluster.admin.find("sales", line["key"])
        assert stored is not None
        assert line["version"] == stored.version
    assert [line["outcome"] for line in logged(shop.till)] == ["queued"] * 2


@pytest.mark.long
def test_history_names_who_had_signed_in_at_an_edge_and_marks_a_queued_write(
    shop: QueuingShop,
) -> None:
    admin, signer = shop.cluster.admin, JwtSigner()
    rule = {"name": "ci", "issuer": signer.issuer, "audience": "kvp2p", "claims": {"sub": "job"}}
    admin.admin("POST", "/trust", rule | {"keys": signer.key_set, "permissions": ["write"]})
    form = jwt_form(signer.sign("kvp2p"))
    token = exchange(shop.cluster.member, "POST", "/sign-in/ci", data=form).json()["access_token"]
    job = QueuingShop(shop.cluster, shop.till.with_token(token))
    wait_until(lambda: job.till.ask("PUT", "/v1/menu/signed", b"direct").status == 200)
    assert job.settled(job.queue("PUT", "/v1/menu/signed", b"queued"))["state"] == "applied"

    def authors() -> list[tuple[str, bool]]:
        versions = admin.history("menu", "signed", authors=True)
        return [(past.by.subject, past.by.is_unverified) for past in versions if past.by]

    wait_until(lambda: authors()[:2] == [("job", True), ("job", False)])


@pytest.mark.long
def test_retry_after_a_swap_goes_to_the_namespace_that_has_the_title_now(shop: QueuingShop) -> None:
    admin, member = shop.cluster.admin, shop.cluster.member
    old = admin.create_namespace("menu-day").id
    wait_until(lambda: shop.till.ask("GET", "/v1/menu-day").status == 200)
    assert member.stop() == 0
    address = shop.queue("PUT", "/v1/menu-day/soup", b"4")
    assert shop.till.stop() == 0
    member.start()
    wait_until(lambda: member.ask("GET", "/readyz?for=writes").status == 200)
    path = f"/client/v4/accounts/{shop.cluster.state.account_id}/storage/kv/namespaces/{old}"
    renamed = member.ask("PUT", path, b'{"title":"menu-old"}', Content_Type="application/json")
    assert renamed.status == 200
    admin.create_namespace("menu-day")
    admin.put("menu-day", "new", b"1")
    shop.till.start()
    assert shop.settled(address)["code"] == "title_changed"
    wait_until(lambda: shop.till.ask("GET", "/v1/menu-day/new").status == 200)
    shop.settled(shop.queue("POST", f"{address}/retry"))
    assert shop.value("menu-day/soup") == b"4"


@pytest.mark.long
def test_undone_write_is_not_applied_again_from_a_copy_that_is_put_back(
    shop: QueuingShop, tmp_path: Path
) -> None:
    till, member = shop.till, shop.cluster.member
    before = str(shop.cluster.admin.put("menu", "undone", b"10"))
    assert member.stop() == 0
    undone = shop.increment("undone")
    assert till.stop() == 0
    shutil.copytree(till.directory / "store", tmp_path / "store")
    member.start()
    till.start()
    shop.settled(undone)
    assert shop.value("menu/undone") == b"11"
    assert till.stop() == 0

    kvp2p_at(member, "undo", "menu", "--prefix", "undone", "--to", before, "--yes")
    shutil.copytree(tmp_path / "store", till.directory / "store", dirs_exist_ok=True)
    till.start()
    shop.settled(shop.queue("POST", "/v1/menu", [{"op": "increment", "key": "undone", "by": 5}]))
    assert shop.settled(undone)["state"] == "applied"
    assert shop.value("menu/undone") == b"15"


@pytest.mark.long
def test_cluster_drops_the_sessions_of_a_removed_edge(shop: QueuingShop) -> None:
    def has_sessions() -> bool:
        with Replica(shop.cluster.member.directory) as replica, replica.store.read() as txn:
            row = txn.row(SYSTEM_NAMESPACE, sessions_key("kiosk"))
            return row is not None and is_value(row)

    kiosk = shop.cluster.join_edge("kiosk", site="till")
    assert kiosk.ask("PUT", "/v1/menu/kiosk", b"open", **ASYNC).status == 202
    wait_until(has_sessions)
    assert kiosk.stop() == 0
    shop.cluster.admin.admin("DELETE", "/edges/kiosk")
    assert not has_sessions()


@pytest.mark.long
def test_request_of_an_older_client_keeps_the_right_to_queue(shop: QueuingShop) -> None:
    older = {"read": ["secrets"], "write_only": ["sales"]}
    assert shop.cluster.admin.admin("PUT", "/sites/till", older)["queue"] == RIGHTS["queue"]


@pytest.mark.long
@pytest.mark.parametrize("right", ["read", "write", "write_only"])
def test_older_client_cannot_withdraw_what_the_right_to_queue_would_still_grant(
    shop: QueuingShop, right: str
) -> None:
    shop.cluster.admin.admin("PUT", "/sites/closed", {right: ["sales"], "queue": ["sal*"]})
    refusal = shop.cluster.member.ask("PUT", "/admin/v1/sites/closed", b'{"read": ["menu"]}')
    assert (refusal.status, b"Send `queue` too" in refusal.body) == (400, True)


@pytest.mark.long
def test_encryption_covers_earlier_and_later_queued_writes(
    shop: QueuingShop, tmp_path: Path
) -> None:
    till, earlier, later = shop.till, b"the card of a customer", b"the card of the next one"
    file, key = till.data_file, new_key(tmp_path / "key")
    assert shop.cluster.member.stop() == 0
    shop.queue("PUT", "/v1/sales/earlier", earlier)
    assert earlier in file.read_bytes()
    command = "encrypt", "--dir", str(till.directory), "--master-key", f"file:{key}"
    done = till.command(*command)
    assert (done.returncode, "Restart the node" in done.stderr) == (9, True), done.stderr
    address = shop.queue("PUT", "/v1/sales/later", later)
    assert later not in file.read_bytes()
    assert till.stop() == 0  # its memory has the earlier value, and LMDB may write that to the file
    assert till.command(*command).returncode == 0
    till.start()
    assert earlier not in file.read_bytes()
    shop.cluster.member.start()
    shop.settled(address)
    assert (shop.value("sales/earlier"), shop.value("sales/later")) == (earlier, later)
