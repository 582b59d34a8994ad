"""The history of a key over HTTP, with the authors that the audit log knows."""

import threading
import time
from pathlib import Path

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Delete, Ending, Outcome
from kvp2p.core.limits import AUDIT_SEARCHES_MAX
from kvp2p.runtime.audit import authors
from kvp2p.runtime.audit.settings import AuditSettings
from tests.http.gateway.rig import (
    ADMIN,
    NAMESPACE,
    READER,
    RESTRICTED,
    WRITER,
    hex_version,
    request,
    rig,
)
from tests.waiting import until


async def test_history_lists_the_versions_of_a_key_page_by_page(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        first = r.writer.put(b"k", b"one", b"[1]")
        r.writer.write(Delete(NAMESPACE, b"k"))
        last = r.writer.put(b"k", b"three")
        page = (await r.ask("GET", "/v1/words/k?history&limit=2", token=READER)).json
        rest = (await r.ask("GET", f"/v1/words/k?history&cursor={page['cursor']}")).json
        unknown = (await r.ask("GET", "/v1/words/unknown?history")).json
    put = {"event": "put", "time_ms": 1, "has_value": True}
    assert page["versions"][0] == {**put, "version": last, "current": True, "size": 5}
    assert (page["versions"][1]["event"], page["list_complete"]) == ("delete", False)
    assert rest == {
        "versions": [{**put, "version": first, "current": False, "size": 3, "metadata": [1]}],
        "list_complete": True,
    }
    assert unknown == {"versions": [], "list_complete": True}


async def test_earlier_version_is_read_like_the_present_one(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        first = r.writer.put(b"k", b"one", b"[1]")
        large = r.writer.put_large(b"k", bytes(300_000))
        reply = await r.ask("GET", f"/v1/words/k?version={first}", token=READER)
        assert (reply.body, reply.headers["kv-metadata"]) == (b"one", "[1]")
        assert (await r.ask("GET", f"/v1/words/k?version={large}")).body == bytes(300_000)
        assert (await r.ask("GET", f"/v1/words/other?version={first}")).status == 404


async def test_large_value_is_returned_and_expired_one_is_not(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        expired = r.writer.put(b"k", b"secret", expires_at=int(time.time()) - 1)
        large = r.writer.put_large(b"k", bytes(400_000))
        deleted = hex_version(r.writer.stamp)
        r.writer.write(Delete(NAMESPACE, b"k"))
        listed = (await r.ask("GET", "/v1/words/k?history")).json["versions"]
        assert [(version.get("size"), version.get("has_value")) for version in listed] == [
            *((None, None), (400_000, True), (6, False))
        ]
        assert (await r.ask("GET", f"/v1/words/k?version={large}")).body == bytes(400_000)
        for version in (expired, deleted):
            assert (
                await r.ask("GET", f"/v1/words/k?version={version}")
            ).code == "version_not_found"


async def test_keys_at_a_version_are_listed_with_what_they_are_now(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: Outcome(Ending.ACKED)
        same, deleted = r.writer.put(b"same", b"1"), r.writer.put(b"deleted", b"22", b"[1]")
        r.writer.write(Delete(NAMESPACE, b"deleted"))
        created = r.writer.put(b"created", b"333")
        target = f"/v1/words?at={deleted}"
        changed = (await r.ask("GET", f"{target}&changed", token=READER)).json
        unchanged = (await r.ask("GET", f"{target}&prefix=s")).json["keys"]
    then = {"version": deleted, "size": 2, "metadata": [1], "has_value": True}
    assert changed == {
        "keys": [
            {"name": "created", "now": {"version": created, "size": 3}},
            {"name": "deleted", "then": then},
        ],
        "version": created,
        "list_complete": True,
    }
    now = {"version": same, "size": 1}
    assert unchanged == [{"name": "same", "then": {**now, "has_value": True}, "now": now}]


async def test_all_pages_of_the_keys_at_a_time_show_one_state(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: Outcome(Ending.ACKED)
        _, old = r.writer.put(b"a", b"1"), r.writer.put(b"b", b"1")
        target = f"/v1/words?at={int(time.time() * 1_000)}&limit=1"
        first = (await r.ask("GET", target)).json
        r.writer.put(b"b", b"2")  # its stamp is before that time, too
        second = (await r.ask("GET", f"{target}&cursor={first['cursor']}")).json
    assert [key["then"]["version"] for key in second["keys"]] == [old]


async def test_keys_at_a_time_are_refused_unless_they_are_exact(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: Outcome(Ending.ACKED)
        r.writer.store.history_bytes_max = 0
        first, last = r.writer.put(b"k", b"1"), r.writer.put(b"k", b"2")
        for query, code in (
            (first, "history_too_short"),
            ("f" * 40, "version_not_found"),
            ("yesterday", "bad_query"),
            (str(int(time.time() + 60) * 1_000), "bad_query"),
            (f"{last}&cursor=00", "bad_cursor"),
        ):
            assert (await r.ask("GET", f"/v1/words?at={query}")).code == code
        r.writer.wall_ms = int(time.time() + 3_600) * 1_000
        ahead = r.writer.put(b"other", b"1")
        assert "a leader was ahead" in (await r.ask("GET", "/v1/words?at=5")).body.decode()
        assert (await r.ask("GET", f"/v1/words?at={ahead}")).status == 200
        r.node.answer = lambda _: Outcome(Ending.REFUSED, "no_leader", "there is no leader")
        assert (await r.ask("GET", f"/v1/words?at={last}")).code == "no_leader"


async def test_times_are_refused_while_the_clusters_clock_is_ahead(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: Outcome(Ending.ACKED)
        version, now_ms = r.writer.put(b"k", b"1"), int(time.time() * 1_000)
        ahead_ms = now_ms + 3_600_000 - int(time.monotonic() * 1_000)
        r.node_port.readiness = structs.replace(r.node_port.readiness, clock_ahead_ms=ahead_ms)
        assert "a leader was ahead" in (await r.ask("GET", f"/v1/words?at={now_ms}")).body.decode()
        assert (await r.ask("GET", f"/v1/words?at={version}")).status == 200


async def test_history_shows_the_authors_to_tokens_that_may_write(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authors, "_BLOCK_BYTES", 500)  # so that lines are cut by blocks
    async with rig(short_tmp_path, audit=AuditSettings(keys="writes")) as r:
        r.writer.put(b"k", b"through another node")
        await r.ask("PUT", "/v1/words/k", b"1", token=WRITER)
        await r.ask("PUT", "/k", b"2", headers={"X-KV-Namespace": "words"})
        await r.ask("POST", "/v1/words", b'[{"op":"delete","key":"k"}]', token=WRITER)
        await until(lambda: r.gateway._audit.samples()["kvp2p_audit_lines_total"] == 3)

        async def authors_for(token: str) -> list[str | None]:
            listed = (await r.ask("GET", "/v1/words/k?history", token=token)).json["versions"]
            return [version.get("by", {}).get("token") for version in listed]

        assert await authors_for(ADMIN) == [WRITER, ADMIN, WRITER, None]
        assert await authors_for(READER) == [None] * 4
        (short_tmp_path / "audit.log").unlink()
        assert await authors_for(ADMIN) == [None] * 4


async def test_history_has_no_authors_while_a_search_of_the_audit_log_hangs(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end = threading.Event()
    monkeypatch.setattr("kvp2p.http.gateway.native.history.STUCK_MS", 10)
    monkeypatch.setattr("kvp2p.http.gateway.native.history.find_authors", lambda *_: may_end.wait())
    async with rig(short_tmp_path, audit=AuditSettings(keys="writes")) as r:
        r.writer.put(b"k", b"1")
        try:
            for _ in range(2):  # the second request waits for the thread of the first
                (version,) = (await r.ask("GET", "/v1/words/k?history")).json["versions"]
                assert "by" not in version
        finally:
            may_end.set()


async def test_only_a_few_requests_wait_for_a_search_of_the_audit_log(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=AuditSettings(keys="writes")) as r:
        r.writer.put(b"k", b"1")
        search = r.gateway._history._one_search
        async with search:
            for _ in range(AUDIT_SEARCHES_MAX // 2):
                async with await r.connect() as wire:
                    await wire.send(request("GET", "/v1/words/k?history"))
            await until(lambda: search.statistics().tasks_waiting == AUDIT_SEARCHES_MAX // 2)
            assert (await r.ask("GET", "/v1/words/k?history")).code == "overloaded"
            async with await r.connect() as wire:
                await wire.send(request("GET", "/v1/words/k?history", token=RESTRICTED))
            await until(lambda: search.statistics().tasks_waiting > AUDIT_SEARCHES_MAX // 2)


@pytest.mark.parametrize(
    ("method", "query", "token", "code"),
    [
        ("GET", "history", WRITER, "forbidden"),
        ("GET", "version=" + "0" * 40, WRITER, "forbidden"),
        ("GET", "history&limit=0", READER, "bad_limit"),
        ("GET", "history&cursor=x", READER, "bad_cursor"),
        ("GET", "history&prefix=x", READER, "bad_query"),
        ("GET", "version=1", READER, "bad_version"),
        ("DELETE", "history", ADMIN, "method_not_allowed"),
    ],
)
async def test_invalid_request_for_the_history_is_rejected(
    short_tmp_path: Path, method: str, query: str, token: str, code: str
) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask(method, f"/v1/words/k?{query}", token=token)).code == code


async def test_deleted_keys_are_listed_with_their_last_value_in_bounded_pages(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"a/twice", b"older")
        last = r.writer.put(b"a/twice", b"one", b"[1]")
        for key in (b"a/back", b"a/stays", b"b"):
            r.writer.put(key, b"")
        for key in (b"a/back", b"a/never", b"a/twice", b"a/twice", b"b"):
            r.writer.write(Delete(NAMESPACE, key))
        r.writer.put(b"a/back", b"")
        listed = {"name": "a/twice", "deleted_ms": 1, "version": last, "size": 3, "metadata": [1]}
        found = await r.ask("GET", "/v1/words?deleted&prefix=a/", token=READER)
        assert found.json == {"keys": [listed], "list_complete": True}
        first = (await r.ask("GET", "/v1/words?deleted&limit=1")).json
        rest = (await r.ask("GET", f"/v1/words?deleted&cursor={first['cursor']}")).json
        assert (first["keys"], [key["name"] for key in rest["keys"]]) == ([listed], ["b"])
        assert (await r.ask("GET", "/v1/words?deleted", token=WRITER)).code == "forbidden"
        assert (await r.ask("GET", "/v1/words?deleted&cursor=x")).code == "bad_cursor"
        monkeypatch.setattr("kvp2p.http.gateway.native.history.LIST_ROWS_SCANNED_MAX", 2)
        short = (await r.ask("GET", "/v1/words?deleted")).json
        assert (short["keys"], short["list_complete"]) == ([], False)
