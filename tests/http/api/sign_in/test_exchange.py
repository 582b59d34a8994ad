"""Which JWTs a member exchanges, and for which tokens."""

import base64
import hashlib
import hmac
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jwt
import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import ECAlgorithm, OKPAlgorithm

from kvp2p.core.data.row import row_expires_at
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import JWT_BYTES_MAX
from kvp2p.runtime.audit.settings import EXCHANGES_FILE
from kvp2p.runtime.tokens import signed_in
from kvp2p.runtime.tokens.token_index import token_index
from tests.http.api.sign_in.rig import AUDIENCE, bearer, code_of, outcome_of, running_member, signer
from tests.runtime.audit.logs import lines_of
from tests.waiting import until


def _encoded(part: object) -> bytes:
    content = part if isinstance(part, bytes) else json.dumps(part).encode()
    return base64.urlsafe_b64encode(content).rstrip(b"=")


def _signed_with(header: object, sign: Callable[[bytes], bytes]) -> str:
    start = _encoded(header) + b"." + signer().sign(AUDIENCE).split(".")[1].encode()
    return (start + b"." + _encoded(sign(start))).decode()


def _invalid_jwts() -> list[tuple[str, str]]:
    """Return each JWT with a part of the reason for its refusal."""
    own, other, now = signer(), signer(1), int(time.time())
    public = own.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    offered = {"jwk": other.public_jwk, "jku": "https://127.0.0.1:1", "x5u": "https://127.0.0.1:1"}
    return [
        (own.sign("staging"), 'audience is "staging"'),
        (own.sign(AUDIENCE, aud=None), "audience is null"),
        (own.sign(AUDIENCE, aud=f"not-{AUDIENCE}"), "audience"),
        (own.sign(AUDIENCE, iss=own.issuer + "/"), "issuer"),
        (own.sign(AUDIENCE, exp=None), "exp is missing"),
        (own.sign(AUDIENCE, exp=now - 61), "has expired"),
        (own.sign(AUDIENCE, exp=float("inf")), "exp is Infinity, which is not a time"),
        (own.sign(AUDIENCE, iat="today"), 'iat is "today", which is not a time'),
        (own.sign(AUDIENCE, iat=now + 600), f"not valid yet (iat is {now + 600}"),
        (own.sign(AUDIENCE, sub=True), "sub is true"),
        (own.sign(AUDIENCE, sub=["job"]), 'sub is ["job"]'),
        (other.sign(AUDIENCE, {"kid": None}), "names no kid"),
        ("e30.a.b.c.d", "it is encrypted"),
        (own.sign(AUDIENCE, nbf=now + 600), "not valid yet"),
        (own.sign(AUDIENCE, sub=None), "sub is missing"),
        (own.sign(AUDIENCE, sub="jobs"), 'sub is "jobs"'),
        (own.sign(AUDIENCE, padding="x" * JWT_BYTES_MAX), "the limit is"),
        (_signed_with({"alg": "none"}, lambda _: b""), "algorithm"),
        (
            _signed_with(
                {"alg": "HS256", "kid": own.key_id},
                lambda start: hmac.digest(public, start, hashlib.sha256),
            ),
            "algorithm",
        ),
        (_signed_with({"alg": "ES256", "kid": own.key_id}, lambda _: bytes(64)), "signature"),
        (_signed_with({"alg": ["RS256"], "kid": {}}, lambda _: b""), "malformed"),
        (other.sign(AUDIENCE, offered), "no key with the id"),
        (other.sign(AUDIENCE, offered | {"kid": own.key_id}), "signature"),
        (f"{_encoded(b'[' * 9_000).decode()}.e30.", "malformed"),
        ("é", "malformed"),
    ]


@pytest.mark.long
async def test_invalid_jwt_reaches_no_leader_and_its_reason_is_logged(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add()
        member.rest.node.submitted.clear()
        invalid = _invalid_jwts()
        for text, reason in invalid:
            response = await member.exchange(text)
            assert response.status_code == 401, reason
            assert reason in response.json()["error"]["message"]
        assert not member.rest.node.submitted
        await member.sign_in(
            signer().sign(AUDIENCE, exp=int(time.time()) - 30, aud=["a", AUDIENCE])
        )
        file = short_tmp_path / "n1/audit.log"
        exchanges = file.with_name(EXCHANGES_FILE)
        await until(lambda: len(lines_of(file)) > len(invalid) and lines_of(exchanges))
    (_, *refusals), (done,) = lines_of(file), lines_of(exchanges)
    for line, (text, reason) in zip(refusals, invalid, strict=True):
        assert (line["operation"], line["outcome"]) == ("token.sign_in", "refused")
        assert reason in line["reason"]
        assert text not in json.dumps(line)
    assert (done["outcome"], done["subject"], done["token_name"]) == ("done", "ci job", "ci: job")


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["ES256", "EdDSA", "PS384"])
async def test_other_algorithms_with_public_keys_work(short_tmp_path: Path, algorithm: str) -> None:
    curve, edwards = ec.generate_private_key(ec.SECP256R1()), ed25519.Ed25519PrivateKey.generate()
    keys: dict[str, tuple[Any, dict[str, Any]]] = {
        "ES256": (curve, ECAlgorithm.to_jwk(curve.public_key(), as_dict=True)),
        "EdDSA": (edwards, OKPAlgorithm.to_jwk(edwards.public_key(), as_dict=True)),
        "PS384": (signer().key, signer().public_jwk),
    }
    key, public = keys[algorithm]
    claims = jwt.decode(signer().sign(AUDIENCE), options={"verify_signature": False})
    async with running_member(short_tmp_path) as member:
        await member.add(keys=json.dumps({"keys": [public]}))
        await member.sign_in(jwt.encode(claims, jwt.Key.load(key, algorithm), algorithm))


async def test_numeric_subject_and_null_times_work(short_tmp_path: Path) -> None:
    claims = {"iss": signer().issuer, "aud": AUDIENCE, "sub": 4, "exp": time.time() + 600}
    payload = json.dumps(claims | {"nbf": None, "iat": None}).encode()
    text = jwt.api_jws.encode(payload, jwt.Key.load(signer().key, "RS256"), "RS256")
    async with running_member(short_tmp_path) as member:
        await member.add(claims={"sub": "4"})
        assert outcome_of(await member.exchange(text)) == "4"


async def test_each_of_two_keys_without_an_id_works(short_tmp_path: Path) -> None:
    keys = [signer(number).public_jwk for number in (0, 1)]
    for key in keys:
        del key["kid"]
    async with running_member(short_tmp_path) as member:
        await member.add(keys=json.dumps({"keys": keys}))
        for number in (0, 1):
            await member.sign_in(signer(number).sign(AUDIENCE, {"kid": None}))
            await member.sign_in(signer(number).sign(AUDIENCE))


async def test_only_the_keys_for_jwts_in_a_spiffe_bundle_count(short_tmp_path: Path) -> None:
    """Source: the standard JWT-SVID, in spiffe/spiffe."""
    keys = [signer().public_jwk | {"use": "jwt-svid"}, signer(1).public_jwk | {"use": "x509-svid"}]
    async with running_member(short_tmp_path) as member:
        refusal = await member.add(keys=json.dumps({"keys": keys[1:]}))
        assert 'has the use "x509-svid"' in outcome_of(refusal)
        await member.add(keys=json.dumps({"keys": keys}))
        await member.sign_in()
        refusal = await member.exchange(signer(1).sign(AUDIENCE))
        assert 'has the use "x509-svid"' in outcome_of(refusal)


async def test_token_has_the_namespaces_that_match_at_its_exchange(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add(
            permissions=["write"], namespaces=["config-*"], write_prefixes={"config-*": ["app/"]}
        )
        assert code_of(await member.exchange()) == "namespace_not_found"
        await member.client.put("/v1/config-a")
        first = await member.sign_in()
        await member.client.put("/v1/config-b")
        second = await member.sign_in()
        for token, path, status in (
            (first, "config-a/app/k", 200),
            (first, "config-a/k", 403),
            (first, "config-b/app/k", 404),
            (second, "config-b/app/k", 200),
            (second, "words/app/k", 404),
        ):
            response = await member.client.put(f"/v1/{path}", headers=bearer(token))
            assert response.status_code == status, path


async def test_token_lives_as_its_rule_says_and_its_row_expires(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add()
        answer = {}
        for jwt_life_s in (50, 100_000):
            text = signer().sign(AUDIENCE, exp=int(time.time()) + jwt_life_s)
            answer = (await member.exchange(text)).json()
            assert (answer["expires_in"], answer["token_type"]) == (3_600, "Bearer")
        token = await member.described(answer["access_token"])
        assert token is not None
        assert (token["rule"], token["subject"]) == ("ci", "job")
        with member.rest.replica.view() as view:
            row = view.stored_row(SYSTEM_NAMESPACE, token_key(hash_token(answer["access_token"])))
            assert 0 < row_expires_at(row or b"") - token["expires_at"] < 180
            assert view.transaction.usage(member.rest.account).tokens == 3  # two, and the anchor


async def test_each_subject_and_each_rule_has_a_limit_of_live_tokens(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signed_in, "RULE_TOKENS_MAX", 3)
    codes = []

    async def exchange(subject: str, rule: str = "ci") -> None:
        text = signer().sign(AUDIENCE, sub=subject, team="a")
        codes.append(code_of(await member.exchange(text, rule)))

    async with running_member(short_tmp_path) as member:
        for name in ("ci", "other"):
            await member.add(name, claims={"team": "a"}, tokens_max=2)
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(exchange, "greedy")
        assert sorted(codes) == ["ok"] * 2 + ["quota_exceeded"] * 3
        for subject, rule in (("second", "ci"), ("third", "ci"), ("greedy", "other")):
            await exchange(subject, rule)
        assert codes[5:] == ["ok", "quota_exceeded", "ok"]
        with member.rest.replica.view() as view:
            assert not token_index(view.transaction).count_live((), time.time() + 3_601)


async def test_request_that_is_no_token_exchange_gets_an_explanation(short_tmp_path: Path) -> None:
    grant = "grant_type=urn:ietf:params:oauth:grant-type:token-exchange"
    async with running_member(short_tmp_path) as member:
        await member.add()
        for body, advice in (
            ('{"jwt": "a"}', "must be a form"),
            (f"{grant}&{grant}", "each field once"),
            (f"{grant}&subject_token=a", "subject_token_type is missing"),
            (f"{grant}&subject_token=a&subject_token_type=saml", "subject_token_type must be"),
            ("grant_type=authorization_code&code=a&code_verifier=b&redirect_uri=c", "only JWTs"),
        ):
            response = await member.client.post("/sign-in/ci", content=body)
            assert (response.status_code, advice in response.text) == (400, True), body
        assert code_of(await member.exchange(rule="x" * 600)) == "rule_not_found"
