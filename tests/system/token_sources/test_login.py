"""`kvp2p login` with a JWT and with a browser, and how later commands find the token."""

import base64
import hashlib
import json
import webbrowser
from collections.abc import Callable
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest
from msgspec.structs import replace

from kvp2p import Client
from kvp2p.cli import browser_sign_in
from kvp2p.cli.commands import login
from kvp2p.client.tokens.logins import login_path, save_login, stored_login
from kvp2p.schema.admin_documents import SignInTerms
from kvp2p.tools.failures import Failure
from tests.cli.conftest import Result
from tests.http.api.sign_in.rig import DISCOVERY, running_issuer
from tests.system.token_sources.conftest import Tenant

pytestmark = pytest.mark.slow

Run = Callable[..., Result]


def sign_in(run: Run, tenant: Tenant, *options: str) -> Result:
    result = run("login", tenant.name, "--jwt-file", str(tenant.jwt_file), *options)
    assert result.status == 0, result.err
    return result


def get(run: Run, tenant: Tenant, *options: str) -> Result:
    return run("get", tenant.name, "key", *options)


def age_login(url: str, seconds: float) -> None:
    """Change a stored login as if time had passed."""
    stored = stored_login([url])
    assert stored is not None
    tokens = tuple(
        replace(
            token,
            issued_at=token.issued_at - seconds,
            expires_at=token.expires_at - seconds,
            replaceable_at=token.replaceable_at - seconds,
        )
        for token in stored.tokens
    )
    save_login(login_path(url), replace(stored, tokens=tokens))


def test_later_commands_use_the_stored_token_until_logout(run_command: Run, tenant: Tenant) -> None:
    tenant.add_rule()
    assert "kvp2p login RULE" in get(run_command, tenant).err
    result = sign_in(run_command, tenant, "--json")
    assert (result.document["subject"], result.err) == (tenant.name, "")
    assert login_path(tenant.member.url).stat().st_mode & 0o777 == 0o600
    assert get(run_command, tenant).out == b"value"
    printed = run_command("token", "print").out.decode().strip()
    for token in (printed, None):
        with Client(token=token) as client:
            assert client.get(tenant.name, "key") == b"value"
    assert tenant.signed_in() == [result.document["id"]]
    assert run_command("logout").err.strip() == "Signed out."
    assert tenant.signed_in() == []
    assert get(run_command, tenant).status == run_command("token", "print").status == 3


def test_command_renews_a_stored_token_after_half_of_its_life(
    run_command: Run, tenant: Tenant
) -> None:
    tenant.add_rule()
    sign_in(run_command, tenant)
    for seconds, tokens in ((1_500, 1), (400, 2), (0, 2), (4_000, 3)):
        age_login(tenant.member.url, seconds)
        assert get(run_command, tenant).out == b"value"
        assert len(tenant.signed_in()) == tokens


def test_logout_does_not_report_an_older_token_that_was_revoked_before(
    run_command: Run, tenant: Tenant
) -> None:
    tenant.add_rule()
    sign_in(run_command, tenant)
    age_login(tenant.member.url, 1_900)
    get(run_command, tenant)
    older, _ = tenant.signed_in()
    tenant.revoke(older)
    assert run_command("logout").err == "Signed out.\n"
    assert tenant.signed_in() == []


def test_expired_token_says_how_to_sign_in_again(run_command: Run, tenant: Tenant) -> None:
    tenant.add_rule()
    jwt = tenant.jwt_file.read_bytes()
    assert run_command("login", tenant.name, "--jwt-file", "-", stdin=jwt).status == 0
    age_login(tenant.member.url, 2_000)
    assert get(run_command, tenant).out == b"value"
    age_login(tenant.member.url, 2_000)
    result = get(run_command, tenant)
    assert result.status == 3
    assert f"has expired; run `kvp2p login {tenant.name}` again" in result.err


def test_stored_token_is_sent_neither_to_another_address_nor_to_another_cluster(
    run_command: Run, tenant: Tenant
) -> None:
    tenant.add_rule()
    sign_in(run_command, tenant)
    url = tenant.member.url
    for urls in (tenant.edge.url, f"{url},{tenant.edge.url}"):
        assert "the token is missing" in get(run_command, tenant, "--url", urls).err
    stored = stored_login([url])
    assert stored is not None
    save_login(login_path(url), replace(stored, cluster_id="0" * 32))
    assert "is for another cluster" in get(run_command, tenant).err
    assert "not revoked" in run_command("logout").err
    assert stored_login([url]) is None


def test_first_source_in_the_order_counts(
    run_command: Run,
    tenant: Tenant,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    tenant.add_rule()
    sign_in(run_command, tenant)
    tenant.rotate()
    monkeypatch.setenv("KVP2P_TRUST_RULE", tenant.name)
    printed = [run_command("token", "print").out]
    for name, value in (
        ("KVP2P_JWT_FILE", tenant.jwt_file),
        ("KVP2P_TOKEN_FILE", tenant.token_file),
        ("KVP2P_TOKEN", "kv_variable"),
    ):
        monkeypatch.setenv(name, str(value))
        printed.append(run_command("token", "print").out)
    assert printed[0] != printed[1] != printed[2] == tenant.token_file.read_bytes()
    assert printed[3] == b"kv_variable\n"
    ignored = "KVP2P_TOKEN_FILE is ignored, because KVP2P_TOKEN is set"
    assert run_command("token", "print").err.count(ignored) == 1
    assert run_command("token", "print", "--token", "kv_option").out == b"kv_option\n"
    assert "Run: unset KVP2P_TOKEN\n" in sign_in(run_command, tenant).err
    with Client():
        assert caplog.text.count(ignored) == 1


def test_commands_of_a_pod_share_a_token_but_need_no_folder(
    run_command: Run, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenant.add_rule()
    monkeypatch.setenv("KVP2P_JWT_FILE", str(tenant.jwt_file))
    assert "needs KVP2P_TRUST_RULE" in get(run_command, tenant).err
    monkeypatch.setenv("KVP2P_TRUST_RULE", tenant.name)
    assert [get(run_command, tenant).out for _ in range(3)] == [b"value"] * 3
    assert len(tenant.signed_in()) == 1
    tenant.write_jwt(sub="the next job")
    assert get(run_command, tenant, "--json").document["error"]["code"] == "sign_in_refused"
    tenant.write_jwt()
    monkeypatch.setenv("XDG_STATE_HOME", str(tenant.jwt_file / "no folder"))
    assert get(run_command, tenant).out == b"value"


def test_login_returns_when_a_slow_edge_knows_the_token(run_command: Run, tenant: Tenant) -> None:
    tenant.add_rule()
    edge = tenant.edge.url
    refused = run_command("login", tenant.name, "--jwt-file", str(tenant.jwt_file), "--url", edge)
    assert refused.status == 3
    assert "add the address of a member" in refused.err
    with tenant.cluster.delay(tenant.edge, ms=500):
        sign_in(run_command, tenant, "--url", f"{edge},{tenant.member.url}")
        token = run_command("token", "print", "--url", edge).out.decode().strip()
        assert get(run_command, tenant, "--url", edge, "--token", token).out == b"value"


def test_login_names_an_edge_that_lacks_the_token(
    run_command: Run, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenant.add_rule(namespaces=[tenant.admin.create_namespace("not-at-the-edge").title])
    monkeypatch.setattr(login, "ARRIVAL_S_MAX", 0.1)
    result = sign_in(run_command, tenant, "--url", f"{tenant.member.url},{tenant.edge.url}")
    assert f"{tenant.edge.url} does not know the token" in result.err


def test_person_signs_in_with_a_browser(
    run_command: Run, tenant: Tenant, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = {"error": "access_denied"}

    def browse(address: str) -> None:
        query = dict(parse_qsl(urlsplit(address).query))
        httpx.get(query["redirect_uri"], params={"error": "forged", "state": "é"})
        httpx.get(query["redirect_uri"], params=answer | {"state": query["state"]})

    monkeypatch.setattr(webbrowser, "open", browse)
    with running_issuer(tmp_path) as issuer:
        endpoints = {"authorization_endpoint": "/auth?tenant=1", "token_endpoint": "/token"}
        issuer.answers[DISCOVERY] |= {name: issuer.url + path for name, path in endpoints.items()}
        jwt = issuer.jwt(sub=tenant.name, email="a@example.com")
        issuer.answers["/token"] = {"id_token": jwt, "access_token": "a"}
        tenant.add_rule(**issuer.rule, client_id="kvp2p")
        result = run_command("login", tenant.name)
        assert result.status == 3
        assert "the issuer has refused the sign-in: access_denied" in result.err
        answer = {"code": "the code"}
        result = run_command("login", tenant.name)
        assert result.status == 0, result.err
        assert f"\n{issuer.url}/auth?tenant=1&response_type=code&client_id=kvp2p&" in result.err
        assert get(run_command, tenant).out == b"value"
        result = run_command("login", tenant.name, "--no-browser", "--timeout", "1", "--json")
        assert json.loads(result.out)["error"]["code"] == "timed_out"


def test_browser_gets_the_challenge_of_the_verifier(monkeypatch: pytest.MonkeyPatch) -> None:
    query: dict[str, str] = {}

    def browse(address: str) -> None:
        query.update(parse_qsl(urlsplit(address).query))
        httpx.get(query["redirect_uri"], params={"code": "c", "state": query["state"]})

    def form_for(endpoint: str) -> dict[str, str]:
        terms = SignInTerms(audience="a", authorization_endpoint=endpoint, client_id="a", scope="s")
        return browser_sign_in.code_form(terms, port=0, timeout_s=50, opens_browser=True)

    monkeypatch.setattr(webbrowser, "open", browse)
    form = form_for("https://issuer.invalid/auth")
    digest = hashlib.sha256(form["code_verifier"].encode()).digest()
    assert base64.urlsafe_b64decode(query["code_challenge"] + "=") == digest
    assert form["redirect_uri"] == query["redirect_uri"]
    with pytest.raises(Failure, match="must begin with https://"):
        form_for("file:///etc/passwd")


def test_rule_for_jobs_asks_for_a_jwt_file(run_command: Run, tenant: Tenant) -> None:
    tenant.add_rule()
    result = run_command("login", tenant.name)
    assert result.status == 2
    assert "a JWT with the audience kvp2p, with --jwt-file" in result.err
