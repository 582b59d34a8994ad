"""The latest writes to a namespace over HTTP."""

import time
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import Stamp
from kvp2p.core.limits import STAMP_MAX
from kvp2p.runtime.audit.settings import AuditSettings
from tests.http.gateway.rig import ADMIN, NAMESPACE, READER, WRITER, Rig, rig
from tests.waiting import until

OWN = "kv_own"


def write_atomically(r: Rig, *keys: bytes) -> None:
    r.writer.write(*(Put(NAMESPACE, key, b"", is_atomic=True) for key in keys))


async def test_changes_have_the_value_before_after_and_now(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        first = r.writer.put(b"k", b"one", b"[1]")
        r.writer.write(Delete(NAMESPACE, b"k"))
        large = r.writer.put_large(b"k", bytes(300_000))
        last = r.writer.put_large(b"k", bytes(300_000))
        page = (await r.ask("GET", "/v1/words?changes", token=READER)).json
    one = {"version": first, "size": 3, "metadata": [1], "has_value": True}
    was, now = ({"version": at, "size": 300_000, "has_value": True} for at in (large, last))
    key = {"name": "k", "time_ms": 1, "now": now}
    assert page == {
        "keys": [
            {**key, "version": last, "before": was, "after": now, "is_same": True},
            {**key, "version": large, "after": was},
            {**key, "version": page["keys"][2]["version"], "before": one},
            {**key, "version": first, "after": one},
        ],
        "complete_since_ms": 0,
        "list_complete": True,
    }


async def test_page_never_ends_within_an_atomic_write(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"old", b"")
        write_atomically(r, b"b", b"a", b"c")
        by_count = (await r.ask("GET", "/v1/words?changes&limit=1")).json
        monkeypatch.setattr("kvp2p.http.gateway.native.changes.LIST_VALUES_BYTES_MAX", 1)
        assert (await r.ask("GET", "/v1/words?changes")).json == by_count
        rest = (await r.ask("GET", f"/v1/words?changes&cursor={by_count['cursor']}")).json
    assert [key["name"] for key in by_count["keys"]] == ["a", "b", "c"]
    assert ([key["name"] for key in rest["keys"]], rest["list_complete"]) == (["old"], True)


async def test_value_that_had_expired_is_not_the_value_before(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"since", b"1", expires_at=100)
        r.writer.put(b"since", b"2")
        r.writer.put(b"then", b"1", expires_at=100)
        r.writer.wall_ms = int(time.time() * 1_000)
        r.writer.put(b"then", b"2")
        then, _, since, _ = (await r.ask("GET", "/v1/words?changes")).json["keys"]
    assert "before" not in then
    assert (since["before"]["expires_at"], since["before"]["has_value"]) == (100, False)


async def test_change_beyond_the_history_does_not_look_like_a_new_key(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"1")
        r.writer.put(b"k", b"2")
        with r.writer.store.write() as txn:
            txn.trim_history(Stamp(STAMP_MAX))
        page = (await r.ask("GET", "/v1/words?changes")).json
    assert [key["is_before_unknown"] for key in page["keys"]] == [True]
    assert page["complete_since_ms"] == 1


async def test_token_with_a_prefix_learns_no_other_key(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token(OWN, Permission.READ, prefixes=(b"own/",))
        write_atomically(r, b"own/k", b"secret")
        r.writer.put(b"secret", b"")
        reply = await r.ask("GET", "/v1/words?changes&prefix=own/", token=OWN)
        assert (await r.ask("GET", "/v1/words?changes", token=OWN)).code == "forbidden"
    assert [(key["name"], key["has_other_keys"]) for key in reply.json["keys"]] == [("own/k", True)]
    assert b"secret" not in reply.body


async def test_authors_are_shown_only_for_keys_that_the_token_may_write(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path, audit=AuditSettings(keys="writes")) as r:
        rights = (Permission.READ, Permission.WRITE)
        r.writer.add_token(OWN, *rights, write_prefixes=((NAMESPACE, b"own/"),))
        for key in ("own/k", "other"):
            await r.ask("PUT", f"/v1/words/{key}", b"1", token=WRITER)
        await until(lambda: r.gateway._audit.samples()["kvp2p_audit_lines_total"] == 2)
        for token, authors in (ADMIN, [WRITER] * 2), (OWN, [None, WRITER]), (READER, [None] * 2):
            listed = (await r.ask("GET", "/v1/words?changes", token=token)).json["keys"]
            assert [key.get("by", {}).get("token") for key in listed] == authors


@pytest.mark.parametrize(
    ("method", "query", "token", "code"),
    [
        ("GET", "changes", WRITER, "forbidden"),
        ("GET", "changes&limit=0", READER, "bad_limit"),
        ("GET", "changes&cursor=x", READER, "bad_cursor"),
        ("GET", "changes&values", READER, "bad_query"),
        ("GET", "changes=yes", READER, "bad_query"),
        ("DELETE", "changes=false", ADMIN, "method_not_allowed"),
    ],
)
async def test_invalid_request_for_changes_is_rejected(
    short_tmp_path: Path, method: str, query: str, token: str, code: str
) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask(method, f"/v1/words?{query}", token=token)).code == code
