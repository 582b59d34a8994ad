"""Each way to write puts the subject of a signed-in token into the audit log, by default."""

from pathlib import Path

import pytest

from kvp2p.runtime.audit.settings import SIGNED_IN_FILE
from tests.http.api.cloudflare_rest.rig import TITLE
from tests.http.api.sign_in.rig import bearer, running_member
from tests.runtime.audit.logs import lines_of
from tests.waiting import until

pytestmark = pytest.mark.long


async def test_all_writes_of_a_signed_in_token_and_its_child_are_logged_and_no_others(
    short_tmp_path: Path,
) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add(permissions=["admin"], namespaces=None)
        job = await member.sign_in()
        child = (await member.create_token(job)).json()["token"]
        here, send = member.rest.here, member.client.request
        for name, token in (("lasting", member.rest.token), ("job", job), ("child", child)):
            put = [{"op": "put", "key": name, "value": "1"}]
            for method, path, body, more in (
                ("GET", f"/v1/{TITLE}", None, {}),  # now the gateway knows the token
                ("PUT", f"/v1/{TITLE}/{name}", 1, {}),
                ("PUT", f"/v1/{TITLE}/{name}", "large" * 60_000, {}),
                ("GET", f"/v1/{TITLE}/{name}", None, {}),
                ("POST", f"/v1/{TITLE}", put, {}),
                ("POST", f"/v1/{TITLE}?batch", put, {}),
                ("PUT", f"/{name}", 1, {"X-KV-Namespace": TITLE}),
                ("PUT", f"{here}/values/{name}", 1, {}),
                ("PUT", f"{here}/bulk", [{"key": name, "value": "1"}], {}),
                ("DELETE", f"/v1/{TITLE}/{name}", None, {}),
            ):
                answer = await send(method, path, json=body, headers=bearer(token) | more)
                assert answer.is_success, (path, answer.text)
        file = short_tmp_path / "n1" / SIGNED_IN_FILE
        await until(lambda: file.exists() and file.read_bytes().count(b"\n") >= 16)
        logged = {
            (line["key"], line["version"], line["signed_in_as"], line["rule"])
            for line in lines_of(file)
        }
        assert logged == {
            (name, past["version"], "job", "ci")
            for name in ("job", "child")
            for past in (await send("GET", f"/v1/{TITLE}/{name}?history")).json()["versions"]
        }
    assert not [line for line in lines_of(file.with_name("audit.log")) if "key" in line]
