"""The trial of a flag that is not stored: its results, its permission and its limits."""

import json
from pathlib import Path

from kvp2p.core.limits import FLAG_BYTES_MAX, FLAG_CONTEXT_BYTES_MAX, FLAG_TRIAL_BYTES_MAX
from tests.core.data.samples import flag
from tests.http.flags.rig import BROWSER, evaluate, flags_rig
from tests.http.gateway.rig import READER, WRITER, Reply, Rig

HALF = flag({"fractional": [["on", 1], ["off", 1]]})


async def trial(r: Rig, draft: bytes, context: object, token: str = WRITER) -> Reply:
    body = b'{"flag":%b,"context":%b}' % (draft, json.dumps(context).encode())
    return await r.ask("POST", "/flags/words/try/web/half", body, token=token)


async def test_trial_stores_nothing_and_has_the_results_of_the_stored_flag(
    short_tmp_path: Path,
) -> None:
    users = [{"targetingKey": f"user {number} 😀"} for number in range(20)]
    async with flags_rig(short_tmp_path) as r:
        tried = [(await trial(r, HALF, user)).json for user in users]
        assert (await evaluate(r, "/web/half")).status == 404
        r.writer.put(b"web/half", HALF)
        assert tried == [(await evaluate(r, "/web/half", user)).json for user in users]
        assert {result["variant"] for result in tried} == {"on", "off"}
        failed = await trial(r, flag({"if": [{"<": [{"var": "age"}, 18]}, "on"]}), {"age": "x"})
        assert (failed.status, failed.json["errorCode"]) == (200, "GENERAL")


async def test_trial_needs_the_permission_to_write(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r:
        statuses = [(await trial(r, HALF, {}, token)).status for token in (BROWSER, READER, "x")]
        assert statuses == [403, 403, 401]


async def test_trial_accepts_the_largest_flag_and_says_what_is_invalid(
    short_tmp_path: Path,
) -> None:
    largest = b'"%b"' % (b"x" * (FLAG_BYTES_MAX - 2))
    name = "x" * (FLAG_CONTEXT_BYTES_MAX - len('{"context":{"name": ""}}'))
    async with flags_rig(short_tmp_path) as r:
        assert (await trial(r, largest, {"name": name})).status == 200
        for draft, context, code, words in (
            (flag({"vr": "x"}), {}, "bad_flag", "unknown operator 'vr'"),
            (b"[%b]" % largest, {}, "bad_flag", f"at most {FLAG_BYTES_MAX} bytes"),
            (b"[" * 60 + b"]" * 60, {}, "bad_flag", "levels"),
            (b"true", {"name": name + "x"}, "bad_context", str(FLAG_CONTEXT_BYTES_MAX)),
            (b"true", [], "bad_context", "must be"),
            (b"{", {}, "bad_request", "must be"),
            (b"[" * 40_000, {}, "bad_request", "must be"),
            (b"true".ljust(FLAG_TRIAL_BYTES_MAX), {}, "bad_request", str(FLAG_TRIAL_BYTES_MAX)),
        ):
            reply = await trial(r, draft, context)
            assert (reply.status, reply.json["error"]["code"]) == (400, code)
            assert words in reply.json["error"]["message"]
