"""Many keys in one GET, and lists with values."""

from pathlib import Path

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.limits import BULK_GET_KEYS_MAX, INLINE_VALUE_BYTES_MAX, LIST_VALUES_BYTES_MAX
from tests.http.gateway.rig import WRITER, rig


async def test_keys_that_exist_come_with_their_values(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        text = r.writer.put(b"a b", "aé".encode(), b"[1]")
        binary, large = r.writer.put(b"b", b"\xff"), r.writer.put_large(b"c", bytes(40_000))
        r.writer.put(b"expired", b"1", expires_at=100)
        expected = [
            {"name": "a b", "version": text, "size": 3, "metadata": [1], "value": "aé"},
            {"name": "b", "version": binary, "size": 1, "value": "/w==", "base64": True},
            {"name": "c", "version": large, "size": 40_000},
        ]
        many = await r.ask("GET", "/v1/words?key=c&key=b&key=none&key=expired&key=b&key=a+b")
        assert many.json == {"keys": expected[::-1]}
        assert (await r.ask("GET", "/v1/words?values")).json["keys"] == expected
        first, *_ = (await r.ask("GET", "/v1/words?preview=2")).json["keys"]
        assert (first["size"], first["value"]) == (3, "a")


async def test_values_of_one_response_are_limited(short_tmp_path: Path) -> None:
    fitting = LIST_VALUES_BYTES_MAX // INLINE_VALUE_BYTES_MAX
    names = [f"{number:02}" for number in range(fitting + 2)]
    async with rig(short_tmp_path) as r:
        for name in names:
            r.writer.put(name.encode(), b"x" * INLINE_VALUE_BYTES_MAX)
        first = (await r.ask("GET", "/v1/words?values")).json
        second = (await r.ask("GET", f"/v1/words?values&cursor={first['cursor']}")).json
        assert [key["name"] for key in first["keys"] + second["keys"] if key["value"]] == names
        many = (await r.ask("GET", "/v1/words?key=" + "&key=".join(names))).json["keys"]
        assert ["value" in key for key in many] == [True] * fitting + [False] * 2


async def test_invalid_and_forbidden_requests_for_many_keys_are_rejected(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        too_many = "key=a&" * (BULK_GET_KEYS_MAX + 1)
        for query in ("key=", "key=%ff", "key=a&prefix=b", too_many, "values=1", "preview=x"):
            assert (await r.ask("GET", f"/v1/words?{query}")).status == 400, query
        assert (await r.ask("DELETE", "/v1/words?key=a")).status == 405
        assert (await r.ask("DELETE", "/v1/words?deleted=false")).status == 405
        assert (await r.ask("GET", "/v1/words?key=a", token=WRITER)).status == 403
        r.writer.add_token("narrow", Permission.READ, prefixes=(b"a",))
        for query, status in (("key=a&key=ab", 200), ("key=a&key=b", 403), ("values", 403)):
            assert (await r.ask("GET", f"/v1/words?{query}", token="narrow")).status == status
