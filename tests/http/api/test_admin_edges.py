"""The routes of edges, and forgetting. The store is real, and the contacts are made up."""

import math
import time
from contextlib import closing
from pathlib import Path

import pytest
from msgspec import structs

from kvp2p.core.data.edges import (
    REVOKED_PREFIX,
    REWIND_KEY,
    SIGNING_KEY,
    EdgeRow,
    SigningRow,
    decode_row_value,
    edge_key,
    edge_put,
)
from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.core.data.system_rows import encode_value, hash_token
from kvp2p.core.edges.contacts import ROUND_MS, ContactQuery, page_of
from kvp2p.core.edges.messages import BEYOND_FORK, OutboxReason
from kvp2p.core.edges.shown import Fetching, Shown
from kvp2p.core.edges.signatures import next_signing_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, ClusterId, EpochId, Stamp, make_version
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from tests.core.edges.steps import Deception
from tests.http.api.cloudflare_rest.rig import TITLE
from tests.http.api.token_calls import logged
from tests.http.api.two_members import EDGES, HOUR_MS, N2, Mesh, two_members
from tests.runtime.audit.logs import lines_of

ELSEWHERE = make_version(9, Stamp(1), EpochId(b"else"))


@pytest.fixture(autouse=True)
def _share_no_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.http.api.admin.edges._SHARED_S", 0)
    monkeypatch.setattr("kvp2p.http.api.admin.edges._CONFIRMING_S", 0)
    monkeypatch.setattr("kvp2p.http.api.contacts._ROUND_S_MIN", 0)
    monkeypatch.setattr("kvp2p.http.api.contacts._ROUND_S_PER_MEMBER", 0)


async def test_edge_that_follows_another_epoch_is_not_current(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add("till")
        mesh.report(N2, "till", position=ELSEWHERE)
        (edge,) = (await mesh.listed())["edges"]
        assert (edge["state"], edge["beyond_fork"]) == ("behind", True)
        assert "another epoch" in edge["problems"][0]


@pytest.mark.long
@pytest.mark.parametrize(("key", "advice"), [("unknown", "edge remove"), ("old", "block")])
async def test_edge_that_a_removed_member_feeds_is_not_current(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, advice: str
) -> None:
    world = Deception(with_false_key=key == "unknown").world
    contacts, now_ns = world.member.machine.contacts, world.now().mono_ns
    page = page_of(
        contacts, ContactQuery(), 10, started_ns=0, now_ns=now_ns, key=None, shown=Shown()
    )
    async with two_members(short_tmp_path) as mesh:
        monkeypatch.setattr(mesh.rest.replica, "now", lambda: world.now().wall_ms / 1_000)
        mesh.sign_with(world.signing)
        mesh.add("mule")
        mesh.add("till")
        mesh.lead(mesh.n1)
        for sent in page.reports:
            mesh.report(N2, sent.name, sent.age_ms, key=sent.key, problem=sent.problem)
        till, mule = (await mesh.listed("limit=2"))["edges"]
        assert (till["state"], mule["state"]) == ("behind", "current")
        assert (till["name"], till["signing_key"], mule["signing_key"]) == ("till", key, "present")
        assert (till["lag_ms"], till["upstream"]) == (None, None)
        (warning,) = await mesh.warnings()
        assert ("till" in warning, advice in warning, advice in till["problems"][0]) == (True,) * 3
        samples = await mesh.rest.api.edges.samples()
        assert samples['kvp2p_cluster_edges{state="current"}'] == 1
        assert samples["kvp2p_cluster_edges_with_wrong_key"] == 1


async def test_key_that_only_other_members_have_yet_is_the_present_one(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.key = (1, b"k" * 32)
        for name in ("closed", "miscounted", "quick"):
            mesh.add(name)
        mesh.report(N2, "closed", HOUR_MS)
        mesh.report(N2, "miscounted", HOUR_MS, key=(2, b"k" * 32))
        mesh.report(N2, "quick", key=mesh.key)
        found = await mesh.listed()
        assert [edge["signing_key"] for edge in found["edges"]] == ["old", "unknown", "present"]
        assert (found["summary"]["old_key"], found["summary"]["unknown_key"]) == (0, 1)


async def test_claim_of_a_fork_counts_only_if_the_cluster_has_one(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add("liar")
        mesh.add("loading")
        new_epoch = EpochId(b"next")
        mesh.report(N2, "loading", problem=f"{BEYOND_FORK} 7")
        assert await mesh.warnings() == []
        with mesh.rest.writer.store.write() as txn:
            txn.set_epoch(txn.epoch.forked(new_epoch, txn.position))
        mesh.report(N2, "liar", problem=BEYOND_FORK, position=make_version(9, Stamp(1), new_epoch))
        (warning,) = await mesh.warnings()
        assert warning.startswith(
            "Edges that claim to have writes which the cluster lacks: loading."
        )


async def test_texts_and_times_of_a_report_are_checked_or_quoted(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        for name, site in (("ahead", "oslo"), ("liar", "berlin")):
            mesh.add(name, site)
        mesh.report(N2, "ahead", 80_000, clock_ms=int(mesh.rest.replica.now() * 1_000) - 20_000)
        mesh.report(N2, "liar", upstream="ahead", problem='x\'; \u202erun "this"')
        ahead, liar = (await mesh.listed())["edges"]
        assert (ahead["state"], liar["upstream"]) == ("silent", None)
        assert liar["problems"] == [r"""it reports 'x\'; \u202erun "this"'"""]


async def test_list_shows_the_newest_report_over_all_members(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        assert (await mesh.names(), mesh.questions) == ([], [])
        for name in ("away", "copy", "fork", "full", "late", "moved", "new"):
            mesh.add(name, "alone" if name == "new" else "berlin")
        mesh.report(mesh.n1, "away", HOUR_MS // 2)
        mesh.report(mesh.n1, "copy", copied_ms=time.time_ns() // 1_000_000)
        mesh.report(
            mesh.n1,
            "fork",
            lag_ms=9_000,
            upstream="",
            position=ELSEWHERE,
            problem=f"{BEYOND_FORK} 7",
        )
        mesh.report(mesh.n1, "full", problem="the disk is too full")
        mesh.report(mesh.n1, "moved", HOUR_MS // 2, lag_ms=5_000)
        mesh.report(N2, "late", lag_ms=4_000, upstream="moved")
        mesh.report(N2, "moved", upstream="n2")
        mesh.report(N2, "removed")
        found = await mesh.listed()
        assert [
            (edge["name"], edge["state"], edge["upstream"], edge["lag_ms"], *edge["problems"])
            for edge in found["edges"]
        ] == [
            ("away", "silent", None, None),
            (
                "copy",
                "unconfirmed",
                "n1",
                None,
                "two processes report under this name: its directory was copied",
            ),
            ("fork", "behind", None, 9_000, f"it reports '{BEYOND_FORK} 7'"),
            ("full", "behind", "n1", None, "it reports 'the disk is too full'"),
            ("late", "behind", "moved", 4_000),
            ("moved", "current", "n2", 0),
            ("new", "silent", None, None, "never seen, or not since a member started 60 min ago"),
        ]
        summary = found["summary"]
        assert summary["states"] == {
            "current": 1,
            "unconfirmed": 1,
            "behind": 3,
            "silent": 2,
            "unknown": 0,
        }
        assert (summary["copied_names"], summary["beyond_fork_names"]) == (["copy"], ["fork"])
        assert [(site["name"], site["lag_ms"], site["upstreams"]) for site in found["sites"]] == [
            ("alone", None, []),
            ("berlin", 9_000, ["n1", "n2"]),
        ]
        assert await mesh.names("site=alone") == ["new"]
        assert await mesh.names("site=berlin&search=F") == ["fork", "full"]
        assert await mesh.names("limit=3") == ["fork", "copy", "late"]
        assert (await mesh.rest.client.get(f"{EDGES}?limit=-1")).status_code == 400


@pytest.mark.long
async def test_edge_is_current_only_with_a_report_that_has_its_last_write(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_members(short_tmp_path) as mesh:
        for name in ("cut-off", "open"):
            mesh.add_shop(name, name)
        for name in ("cut-off", "open"):
            mesh.report(N2, name, 5_000)

        async def states() -> list[tuple[str, int | None]]:
            return [(edge["state"], edge["lag_ms"]) for edge in (await mesh.listed())["edges"]]

        assert await states() == [("current", 0)] * 2
        mesh.rest.put(b"price", b"2")
        assert await states() == [("unconfirmed", None)] * 2
        monkeypatch.setattr("kvp2p.http.api.admin.edges._CONFIRMING_S", 1)
        mesh.on_call = lambda: mesh.report(N2, "open")
        mesh.lead(mesh.n1)
        assert (await mesh.rest.api.edges.samples())['kvp2p_cluster_edges{state="current"}'] == 0
        assert await states() == [("unconfirmed", None), ("current", 0)]
        assert await mesh.warnings() == []


async def test_member_that_reaches_no_leader_lists_no_edge_as_current(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add_shop("till", "shop")
        mesh.lead(mesh.n1)
        mesh.report(mesh.n1, "till")
        assert (await mesh.listed())["summary"]["states"]["current"] == 1
        mesh.rest.node.answer = lambda _: Outcome(Ending.REFUSED, code="no_leader")
        listed = await mesh.listed()
        (edge,), (site,) = listed["edges"], listed["sites"]
        assert (edge["state"], edge["lag_ms"]) == ("unconfirmed", None)
        assert (site["states"]["unconfirmed"], site["lag_ms"]) == (1, None)
        _, for_status = await mesh.rest.api.edges.survey()
        assert for_status.states["current"] == 0
        assert (await mesh.rest.api.edges.samples())['kvp2p_cluster_edges{state="current"}'] == 0


async def test_only_an_edge_that_answers_and_stays_behind_needs_attention(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        for name in ("closed", "new", "opening", "slow"):
            mesh.add_shop(name, name)
        for key in (b"a", b"b", b"c"):
            mesh.rest.put(key, b"v")
        mesh.lead(mesh.n1)
        mesh.report(N2, "closed", HOUR_MS, lag_ms=HOUR_MS, behind_ms=HOUR_MS)
        mesh.report(N2, "new", lag_ms=900, shown=Shown(), fetching=Fetching(rows=1))
        mesh.report(N2, "opening", lag_ms=9 * HOUR_MS, upstream="")
        mesh.report(
            N2, "slow", lag_ms=180_000, behind_ms=60_000, fetching=Fetching(3, 2, 4096, 1024)
        )
        sites = (await mesh.listed())["sites"]
        assert [(site["why_behind"], site["stays_behind"]) for site in sites] == [
            ("", False),
            ("new: it copies its data: 1 of 3 rows", False),
            ("opening: it reaches a member, but gets no new writes", False),
            ("slow: it fetches 2 large values: 1 KiB of 4 KiB", True),
        ]
        (warning,) = await mesh.warnings()
        assert warning.startswith("Edges that answer, but stay behind: slow.")
        assert (await mesh.rest.api.edges.samples())["kvp2p_cluster_edges_staying_behind"] == 1


async def test_edge_is_not_called_silent_while_its_report_may_be_missing(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add("till")
        mesh.listened_ms = 5_000
        assert (await mesh.listed())["edges"][0]["state"] == "unknown"
        mesh.listened_ms = HOUR_MS
        del mesh.reports[N2]
        found = await mesh.listed()
        assert (found["edges"][0]["state"], found["summary"]["unanswered"]) == ("unknown", ["n2"])


async def test_only_a_change_of_its_site_revokes_the_certificates_of_an_edge(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        client, revoked = mesh.rest.client, REVOKED_PREFIX + b"till"
        mesh.add("till", "berlin")
        assert (await client.put(f"{EDGES}/till", json={"forget_after_s": 60})).status_code == 200
        revocations = [mesh.row(revoked)]
        for change in ({"site": "paris"}, {"site": "rome"}):
            mesh.rest.writer.write(site_creation(change["site"], SiteRow(Rights(("a",)))))
            assert (await client.put(f"{EDGES}/till", json=change)).status_code == 200
            revocations.append(mesh.row(revoked))
        provenance = Provenance(changed_by=(hash_token(mesh.rest.token).hex()[:16],))
        expected = EdgeRow(bytes(32), "rome", "", 60, provenance=provenance)
        assert decode_row_value(mesh.row(edge_key("till")), EdgeRow) == expected
        assert (await client.delete(f"{EDGES}/till")).status_code == 204
        assert (revocations[0], len({*revocations, mesh.row(revoked)})) == (None, 4)
        assert (await client.delete(f"{EDGES}/till")).json()["error"]["code"] == "edge_not_found"
        assert [(line["operation"], line["subject"]) for line in await logged(mesh.rest, 5)][
            2:4
        ] == [
            ("edge.set", 'till {"site": "rome"}'),
            ("edge.remove", "till"),
        ]


async def test_invalid_change_of_an_edge_is_refused(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add("till")
        before = mesh.row(edge_key("till"))
        for body in (
            *(b"{}", b'{"site":""}', b'{"site":null}', b'{"writable":true}', b'{"\\ud800":1}'),
            *(b'{"forget_after_s":%d}' % seconds for seconds in (-1, 59, 2**70)),
        ):
            answer = await mesh.rest.client.put(f"{EDGES}/till", content=body)
            assert answer.status_code == 400, body
        assert (await mesh.rest.client.put(f"{EDGES}/till", json={"site": "x"})).status_code == 404
        assert mesh.row(edge_key("till")) == before


async def test_rewind_is_stored_only_for_the_epoch_that_the_operator_has_seen(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        client, epoch = mesh.rest.client, (await mesh.listed())["epoch"]
        other = await client.post("/admin/v1/rewind-edges", json={"epoch": "ff" * 4})
        assert (other.status_code, mesh.row(REWIND_KEY)) == (400, None)
        assert (await client.post("/admin/v1/rewind-edges", json={"epoch": epoch})).is_success
        assert (mesh.row(REWIND_KEY) or b"").endswith(epoch.encode())
        assert (await logged(mesh.rest, 2))[1]["operation"] == "edge.rewind"


async def test_edges_of_the_original_are_listed_as_waiting_and_kept_until_their_adoption(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        client, epoch = mesh.rest.client, (await mesh.listed())["epoch"]
        not_restored = await client.post("/admin/v1/adopt-edges", json={"epoch": epoch})
        assert (not_restored.status_code, mesh.row(REWIND_KEY)) == (400, None)
        assert "was not restored" in not_restored.text
        cluster, key = ClusterId(bytes(16)), bytes(32)
        first = next_signing_row(cluster, key, key, None)
        signing = next_signing_row(cluster, b"new", key, first, old_cluster_key=key)
        mesh.add("old", forget_after_s=60)
        mesh.rest.writer.write(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(signing)))
        mesh.rest.writer.write(edge_put("new", EdgeRow(key, "shop", generation=1), None))
        mesh.lead(mesh.n1)
        with closing(AuditLog(AuditSettings(), short_tmp_path, "n1")) as audit:
            for now_ms in range(0, 5 * ROUND_MS, ROUND_MS):
                await mesh.rest.api.edges.forget_silent(audit, now_ms)
        found = await mesh.listed()
        assert [edge["awaits_adoption"] for edge in found["edges"]] == [False, True]
        assert found["edges"][1]["problems"] == ["it waits for `kvp2p edge adopt`"]
        assert found["summary"]["awaiting_adoption"] == 1

        statuses = [
            (await client.post("/admin/v1/adopt-edges", json={"epoch": adopted})).status_code
            for adopted in ("ff" * 4, epoch, epoch)
        ]
        assert statuses == [400, 204, 400]
        assert decode_row_value(mesh.row(SIGNING_KEY), SigningRow) == structs.replace(
            signing, withheld=0
        )
        assert (await mesh.listed())["summary"]["awaiting_adoption"] == 0
        assert (await logged(mesh.rest, 4))[2]["operation"] == "edge.adopt"


@pytest.mark.long
async def test_only_the_leader_forgets_and_only_when_all_members_answer(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        gone = [f"gone-{number:03}" for number in range(130)]  # more than one write can remove
        for name in (*gone, "alive"):
            mesh.add(name, forget_after_s=60)
        mesh.report(N2, "alive")
        times = iter(range(0, HOUR_MS, ROUND_MS))
        with closing(AuditLog(AuditSettings(), short_tmp_path, "n1")) as audit:

            async def left_after_five_rounds() -> int:
                for _ in range(5):
                    await mesh.rest.api.edges.forget_silent(audit, next(times))
                return len(mesh.rest.api.edges.rows())

            mesh.lead(N2)
            assert (await left_after_five_rounds(), mesh.questions) == (131, [])
            mesh.lead(mesh.n1)
            reports = mesh.reports.pop(N2)
            assert await left_after_five_rounds() == 131
            mesh.reports[N2] = reports
            assert await left_after_five_rounds() == 1
        assert await mesh.names() == ["alive"]
        assert mesh.row(REVOKED_PREFIX + b"gone-129")
        lines = lines_of(short_tmp_path / "audit.log")
        assert (
            sorted(line["subject"] for line in lines if line["operation"] == "edge.forget") == gone
        )


async def test_silent_edges_with_queued_writes_are_counted_and_not_forgotten(
    short_tmp_path: Path,
) -> None:
    outboxes = {"empty": (), "failed": (0, 2), "old": (4, 0, 9_000), "young": (1, 1, 500)}
    async with two_members(short_tmp_path) as mesh:
        for name, numbers in outboxes.items():
            mesh.add(name, forget_after_s=60)
            mesh.report(N2, name, HOUR_MS, outbox=OutboxReport(*numbers))
        mesh.lead(mesh.n1)
        with closing(AuditLog(AuditSettings(), short_tmp_path, "n1")) as audit:
            for number in range(5):
                await mesh.rest.api.edges.forget_silent(audit, number * ROUND_MS)
        assert await mesh.names() == ["failed", "old", "young"]
        samples = await mesh.rest.api.edges.samples()
        names = ("waiting_writes", "failed_writes", "age_seconds")
        assert [samples[f"kvp2p_cluster_outbox_{name}"] for name in names] == [5, 3, 9]


def add_tills(mesh: Mesh, *names: str) -> None:
    mesh.rest.writer.write(site_creation("shop", SiteRow(Rights(queue=(TITLE,)))))
    for name in names:
        mesh.add(name, "shop", forget_after_s=60)
    mesh.lead(mesh.n1)


async def test_outbox_of_a_silent_till_is_unknown_and_the_till_is_never_forgotten(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        add_tills(mesh, "dead", "healthy")
        mesh.add("reader")
        mesh.report(N2, "dead", HOUR_MS)
        mesh.report(N2, "healthy")
        with closing(AuditLog(AuditSettings(), short_tmp_path, "n1")) as audit:
            for number in range(5):
                await mesh.rest.api.edges.forget_silent(audit, number * ROUND_MS)
        found = await mesh.listed()
        dead, healthy, reader = found["edges"]
        assert [edge["is_outbox_unknown"] for edge in found["edges"]] == [True, False, False]
        assert (dead["outbox"], found["summary"]["outbox"]) == (None, None)
        assert (healthy["outbox"]["waiting"], reader["arrived_until_ms"]) == (0, None)
        dead_ms, healthy_ms = (report.clock_ms for report in mesh.reports[N2])
        assert dead["arrived_until_ms"] == dead_ms
        samples = await mesh.rest.api.edges.samples()
        assert samples["kvp2p_cluster_unknown_outboxes"] == 1
        assert math.isnan(samples["kvp2p_cluster_outbox_waiting_writes"])
        assert math.isnan(samples['kvp2p_site_contact_timestamp_seconds{site="alone"}'])
        assert samples['kvp2p_site_contact_timestamp_seconds{site="shop"}'] >= healthy_ms / 1_000
        assert samples['kvp2p_site_arrived_timestamp_seconds{site="shop"}'] == dead_ms / 1_000

        mesh.add("unseen", "shop")
        samples = await mesh.rest.api.edges.samples()
        assert math.isnan(samples['kvp2p_site_arrived_timestamp_seconds{site="shop"}'])


async def test_writes_have_arrived_until_the_first_waiting_one_and_only_within_the_epoch(
    short_tmp_path: Path,
) -> None:
    async with two_members(short_tmp_path) as mesh:
        add_tills(mesh, "busy", "earlier")
        mesh.report(N2, "busy", outbox=OutboxReport(2, 0, 9_000))
        mesh.report(N2, "earlier", shown=Shown(EpochId(b"else")))
        arrivals = [edge["arrived_until_ms"] for edge in (await mesh.listed())["edges"]]
        assert arrivals == [mesh.reports[N2][0].clock_ms - 9_000, None]


async def test_reasons_are_quoted_and_only_recent_known_ones_are_counted(
    short_tmp_path: Path,
) -> None:
    quota, false = OutboxReason("quota_exceeded", "full"), OutboxReason("made_up", "\u202erun")
    stuck = OutboxReport(1, 1, 9_000)
    async with two_members(short_tmp_path) as mesh:
        add_tills(mesh, "closed", "full", "liar")
        mesh.report(N2, "closed", HOUR_MS, outbox=stuck, obstacle=quota)
        mesh.report(N2, "full", outbox=stuck, obstacle=quota)
        mesh.report(N2, "liar", outbox=stuck, obstacle=false, failure=false)
        found = await mesh.listed()
        assert found["edges"][2]["problems"] == [
            r"its queue waits: made_up '\u202erun'",
            r"its last failed write: made_up '\u202erun'",
        ]
        assert found["summary"]["blocked"] == {"quota_exceeded": 1}
        (warning,) = await mesh.warnings()
        assert warning.startswith("Edges whose queues wait: full. A quota is full")
        assert "made_up" not in str(await mesh.rest.api.edges.samples())


async def test_only_the_leader_asks_the_members_for_metrics(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add("till", "berlin")
        mesh.report(N2, "till", lag_ms=4_500)
        mesh.lead(N2)
        assert not any((await mesh.rest.api.edges.samples()).values())
        assert mesh.questions == []
        mesh.lead(mesh.n1)
        samples = await mesh.rest.api.edges.samples()
        assert samples['kvp2p_cluster_edges{state="behind"}'] == samples["kvp2p_cluster_sites"] == 1
        assert samples["kvp2p_cluster_edge_lag_seconds"] == pytest.approx(4.5)


async def test_list_has_the_versions_that_an_edge_claims(short_tmp_path: Path) -> None:
    async with two_members(short_tmp_path) as mesh:
        mesh.add("new")
        mesh.add("silent")
        mesh.report(N2, "new", newest_cluster_version=7, edge_protocol=3)
        edges = (await mesh.listed())["edges"]
        versions = [(edge["newest_cluster_version"], edge["edge_protocol"]) for edge in edges]
        assert versions == [(7, 3), (None, None)]
