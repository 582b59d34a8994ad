"""Applications on Hono, OpenAuth, workers-oauth-provider and kv-asset-handler run unchanged."""

import base64
import hashlib
import re
from collections.abc import Iterator

import httpx
import pytest

from tests.system.applications.project import Project
from tests.system.delivery.rig import Fleet
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

CALLBACK = "http://localhost/callback"  # nothing connects to it
VERIFIER = "v" * 43
_CHALLENGE = base64.urlsafe_b64encode(hashlib.sha256(VERIFIER.encode()).digest())
ASKS_FOR_CODE = {
    "response_type": "code",
    "redirect_uri": CALLBACK,
    "code_challenge": _CHALLENGE.decode().rstrip("="),
    "code_challenge_method": "S256",
}


@pytest.fixture
def web() -> Iterator[httpx.Client]:
    """A visitor with cookies. It follows no redirect."""
    with httpx.Client(timeout=WAIT_S, trust_env=False) as client:
        yield client


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def asks_for_tokens(client_id: str, redirect: httpx.Response) -> dict[str, str]:
    """Return the form that exchanges the code in a redirect to CALLBACK."""
    assert redirect.headers.get("Location", "").startswith(CALLBACK), redirect.text
    return {
        "grant_type": "authorization_code",
        "code": httpx.URL(redirect.headers["Location"]).params["code"],
        "code_verifier": VERIFIER,
        "client_id": client_id,
        "redirect_uri": CALLBACK,
    }


def test_hono_gets_its_environment_assets_secret_and_cache(fleet: Fleet, web: httpx.Client) -> None:
    project = Project(fleet, "hono", "NOTES")
    project.deploy("--env", "production")
    assert not any(b"key-for-dev" in (file or b"") for file in fleet.keys(project.release).values())
    url = project.serve("--secret", "API_KEY", API_KEY="real-key").url
    assert web.get(url).text == "Notes for production\n"

    style = web.get(f"{url}/style.css")
    assert style.text == "h1 { color: green; }\n"
    assert style.headers["Cache-Control"] == "public, max-age=600"
    assert web.get(f"{url}/_headers").status_code == 404

    for key, status in {"key-for-development": 401, "real-key": 204}.items():
        assert web.put(f"{url}/notes/a", content="milk", headers=bearer(key)).status_code == status
    assert project.stored() == {"a": b"milk"}

    assert web.get(f"{url}/count").json() == 1
    fleet.kv.put(project.data, "b", b"tea")
    assert web.get(f"{url}/notes/b").text == "tea"
    assert web.get(f"{url}/count").json() == 1
    assert web.get(f"{url}/count?uncached").json() == 2

    # OpenAuth sometimes asks for 59 s and means 60, because the clock of workerd has gone on.
    for seconds, status in {59: 204, 58: 500}.items():
        written = web.put(f"{url}/notes/c?seconds={seconds}", headers=bearer("real-key"))
        assert written.status_code == status


def test_hono_gets_its_local_secret_and_a_namespace_from_dev(
    fleet: Fleet, web: httpx.Client
) -> None:
    url = Project(fleet, "hono", "NOTES").dev().url
    assert web.get(url).text == "Notes for development\n"
    assert web.get(f"{url}/style.css").headers["Cache-Control"] == "public, max-age=600"
    written = web.put(f"{url}/notes/a", content="milk", headers=bearer("key-for-development"))
    assert written.status_code == 204
    assert fleet.keys("notes") == {"a": b"milk"}


@pytest.mark.exhaustive
def test_openauth_finishes_a_login_that_another_machine_has_begun(
    fleet: Fleet, web: httpx.Client
) -> None:
    project = Project(fleet, "openauth", "AUTH")
    project.deploy()
    first, second = (project.serve("--linearizable", "AUTH") for _ in range(2))
    web.headers["Host"] = "login.example.com"  # as behind a balancer

    began = web.get(f"{first.url}/authorize", params={**ASKS_FOR_CODE, "client_id": "shop"})
    form = began.headers["Location"]
    assert 'name="email"' in web.get(first.url + form).text
    web.post(first.url + form, data={"action": "request", "email": "ada@example.com"})
    code = wait_until(lambda: re.search(r"ada@example.com is (\d+)\.", first.command.output))[1]
    # Only the key in kvp2p decrypts the cookies.
    redirect = web.post(second.url + form, data={"action": "verify", "code": code})
    exchange = asks_for_tokens("shop", redirect)
    assert b"ada@example.com" in project.stored()[f"oauth:code\x1f{exchange['code']}"]

    tokens = web.post(f"{first.url}/token", data=exchange).json()
    user = web.get(f"{second.url}/me", headers=bearer(tokens["access_token"]))
    assert user.json() == {"email": "ada@example.com"}
    assert web.post(f"{second.url}/token", data=exchange).json()["error"] == "invalid_grant"
    refresh = {"grant_type": "refresh_token", "refresh_token": tokens["refresh_token"]}
    assert "access_token" in web.post(f"{second.url}/token", data=refresh).json()
    kinds = {key.partition("\x1f")[0] for key in project.stored()}
    assert kinds == {"encryption:key", "signing:key", "oauth:refresh"}


@pytest.mark.exhaustive
def test_oauth_provider_accepts_its_token_only_behind_a_proxy(
    fleet: Fleet, web: httpx.Client
) -> None:
    project = Project(fleet, "oauth-provider", "OAUTH_KV")
    project.deploy()
    url = project.serve("--behind-proxy", "--linearizable", "OAUTH_KV").url
    web.headers.update({"Host": "api.example.com", "X-Forwarded-Proto": "https"})

    client = {"redirect_uris": [CALLBACK], "token_endpoint_auth_method": "none"}
    client_id = web.post(f"{url}/register", json=client).json()["client_id"]
    asked = {**ASKS_FOR_CODE, "client_id": client_id}
    redirect = web.post(f"{url}/authorize", params=asked, data={"user": "ada"})
    tokens = web.post(f"{url}/token", data=asks_for_tokens(client_id, redirect)).json()
    assert {key.partition(":")[0] for key in project.stored()} >= {"client", "grant", "token"}

    web.headers.update(bearer(tokens["access_token"]))
    assert web.get(f"{url}/api").json() == {"user": "ada", "url": "https://api.example.com/api"}
    assert web.get(f"{project.serve().url}/api").status_code == 401

    fleet.kv.delete(project.data, next(key for key in project.stored() if key.startswith("token:")))
    assert web.get(f"{url}/api").status_code == 401


@pytest.mark.exhaustive
@pytest.mark.parametrize(("syntax", "options"), [("listener", []), ("module", ["--env=modules"])])
def test_asset_handler_serves_a_site_in_each_syntax(
    fleet: Fleet, web: httpx.Client, syntax: str, options: list[str]
) -> None:
    project = Project(fleet, "sites", "MISSING")
    project.deploy(*options)
    url = project.serve().url
    assert web.get(url).text == "<h1>Welcome</h1>\n"

    style = web.get(f"{url}/styles/main.css")
    assert style.text == "h1 { color: green; }\n"
    assert style.headers["Content-Type"] == "text/css; charset=utf-8"
    known = {"If-None-Match": style.headers["ETag"]}  # the handler answers this from its cache
    wait_until(lambda: web.get(style.url, headers=known).status_code == 304)

    assert web.get(f"{url}/old.html").status_code == 404
    assert project.stored() == {"/old.html": syntax.encode()}
