"""Admin commands about the leader, members and settings of the cluster, with a real store."""

from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Acknowledge, Condition, Put
from kvp2p.core.data.system_rows import LEADER_KEY, ClusterSettings, encode_leader, removed_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import NodeStateBatch
from kvp2p.http.api.admin.bodies import parse_request
from kvp2p.http.api.admin.cluster import changed_settings
from kvp2p.runtime.ipc.messages import LocalForceLeader, LocalMoveLeader, LocalRejoin
from kvp2p.schema.admin_requests import SettingsRequest
from tests.http.api.served_api import Served, serving_api

N2, N3, STRANGER = (NodeId(name * 16) for name in (b"2", b"3", b"s"))


def add_members(served: Served, leader: NodeId) -> None:
    members = tuple(
        Member(node, 1, name, f"ws://{name}", "")
        for node, name in ((served.identity.node, "n1"), (N2, "n2"), (N3, "n3"))
    )
    served.node.apply((Put(SYSTEM_NAMESPACE, LEADER_KEY, encode_leader(leader, 1)),))
    with served.node.store.write() as txn:
        apply_batch(txn, NodeStateBatch(members=members))


async def test_admin_commands_about_the_leader_go_to_the_node_process(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        move = await served.client.post("/admin/v1/leader/move", json={"node_id": N2.hex()})
        force_leader = await served.client.post("/admin/v1/leader/force")
        assert (move.status_code, force_leader.status_code) == (204, 204)
        admin_commands = served.node.admin_commands
        assert [type(command) for command in admin_commands] == [LocalMoveLeader, LocalForceLeader]
        assert isinstance(admin_commands[0], LocalMoveLeader)
        assert admin_commands[0].successor == N2
        for body in ({}, {"node_id": "n2"}, {"node_id": "A" * 32}, {"node_id": 7}):
            answer = await served.client.post("/admin/v1/leader/move", json=body)
            assert (answer.status_code, answer.json()["error"]["code"]) == (400, "bad_request")
        assert len(admin_commands) == 2
        rejoin = await served.client.post("/admin/v1/leader/rejoin", json={"node_id": N3.hex()})
        assert (rejoin.status_code, admin_commands[2]) == (
            204,
            LocalRejoin(admin_commands[2].request, N3),
        )


async def test_only_an_admin_changes_the_epoch_or_the_journal(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        writer = await served.new_token(permissions=["read", "write"])
        assert await served.status_for("/admin/v1/leader/journal", writer) == 403
        assert await served.status_for("/admin/v1/leader/journal/export", writer) == 403
        for route in ("force", "rejoin", "journal/discard"):
            for header, status in (("", 401), (f"Bearer {writer}", 403)):
                answer = await served.client.post(
                    f"/admin/v1/leader/{route}", json={}, headers={"Authorization": header}
                )
                assert answer.status_code == status


async def test_member_is_removed_unless_it_leads_or_answers_the_request(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        add_members(served, leader=N2)
        errors = {}
        for node in (N2, served.identity.node, STRANGER):
            answer = await served.client.delete(f"/admin/v1/members/{node.hex()}")
            error = answer.json()["error"]
            errors[node] = (answer.status_code, error["code"], error["message"])
        assert errors[N2][:2] == (400, "bad_request")
        assert "n2 is the leader. Move the leadership first: kvp2p leader move" in errors[N2][2]
        assert "cannot remove itself" in errors[served.identity.node][2]
        assert errors[STRANGER][:2] == (404, "member_not_found")
        assert served.node.writes == []
        assert (await served.client.delete(f"/admin/v1/members/{N3.hex()}")).status_code == 204
        ((removal,),) = [write.operations for write in served.node.writes]
        assert isinstance(removal, Put)
        assert (removal.key, b'"name":"n3"' in removal.value) == (removed_key(N3), True)


async def test_settings_can_be_changed_one_by_one(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        add_members(served, leader=N2)
        path = "/admin/v1/settings"
        settings = {"voters": 3, "acknowledge": "majority", "replace_after_s": 3_600}
        settings |= {"keep_deleted_s": 604_800, "idempotency_keep_s": 2_592_000}
        settings |= {"idempotency_direct_max": 250_000, "idempotency_queued_max": 2_000_000}
        assert (await served.client.get(path)).json() == settings
        assert (await served.client.head(path)).status_code == 200
        changes: tuple[dict[str, Any], ...] = (
            {"voters": 5},
            {"acknowledge": "all"},
            {"replace_after_s": 60, "voters": [N3.hex()]},
        )
        for change in changes:
            settings |= change
            assert (await served.client.put(path, json=change)).json() == settings
            assert (await served.client.get(path)).json() == settings
        writes = [(write.acknowledge, *write.operations) for write in served.node.writes]
        assert {acknowledge for acknowledge, _ in writes} == {Acknowledge.MAJORITY}
        conditions = [put.condition for _, put in writes if isinstance(put, Put)]
        assert conditions == [Condition.ABSENT, Condition.VERSION_IS, Condition.VERSION_IS]
        refused = await served.client.put(path, json={"voters": 2})
        assert (refused.status_code, refused.json()["error"]["applied"]) == (400, "no")


async def test_member_that_the_settings_name_as_a_voter_is_not_removed(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        add_members(served, leader=N2)
        named = [served.identity.node.hex(), N2.hex(), N3.hex()]
        await served.client.put("/admin/v1/settings", json={"voters": named})
        answer = await served.client.delete(f"/admin/v1/members/{N3.hex()}")
        told = answer.json()["error"]["message"]
        assert (answer.status_code, "kvp2p leader voters 3" in told) == (400, True)
        await served.client.put("/admin/v1/settings", json={"voters": 3})
        assert (await served.client.delete(f"/admin/v1/members/{N3.hex()}")).status_code == 204


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({}, "the body has no field"),
        ({"voter": 3}, "unknown field 'voter'"),
        ({"voters": 4}, "must be odd, from 1 to 9"),
        ({"voters": 11}, "must be a whole number from 1 to 9"),
        ({"voters": True}, "must be a whole number"),
        ({"voters": []}, "a list of 1 to 9 items"),
        ({"voters": [N2.hex(), N3.hex()]}, "must be odd"),
        ({"voters": ["n2"]}, "each 32 lower-case hex digits"),
        ({"voters": [STRANGER.hex()]}, "no member has the id 7373"),
        ({"voters": [N2.hex(), N3.hex(), N2.hex()]}, "listed twice"),
        ({"acknowledge": "leader"}, "must be one of all, majority"),
        ({"acknowledge": ["all"]}, "must be one of all, majority"),
        ({"replace_after_s": 0}, "must be a whole number from 1"),
        ({"keep_deleted_s": -1}, "must be a whole number from 0"),
        ({"idempotency_direct_max": 0}, "must be a whole number from 1"),
        ({"replace_after_s": 1.5}, "must be a whole number from 1"),
        ({"replace_after_s": 365 * 86_400 + 1}, "must be a whole number from 1"),
    ],
)
def test_wrong_setting_is_rejected_with_the_allowed_values(
    fields: dict[str, object], told: str
) -> None:
    with pytest.raises(RequestError) as raised:
        changed_settings(ClusterSettings(), parse_request(fields, SettingsRequest), {N2, N3})
    assert told in raised.value.message


def test_setting_that_is_not_named_keeps_its_value() -> None:
    before = ClusterSettings(5, Acknowledge.ALL, 77)
    changed = changed_settings(before, SettingsRequest(voters=1), set())
    assert changed == ClusterSettings(1, Acknowledge.ALL, 77)
