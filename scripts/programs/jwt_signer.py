"""Signs JWTs as an issuer does, for tests and benchmarks."""

import json
import secrets
import time
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm


class JwtSigner:
    """One key of an issuer."""

    def __init__(self, issuer: str = "https://issuer.invalid") -> None:
        self.issuer = issuer
        self.key_id = secrets.token_hex(4)
        self.key = rsa.generate_private_key(65_537, 2_048)

    @property
    def public_jwk(self) -> dict[str, Any]:
        return RSAAlgorithm.to_jwk(self.key.public_key(), as_dict=True) | {"kid": self.key_id}

    @property
    def key_set(self) -> str:
        """The text for `trust add --jwks-file`."""
        return json.dumps({"keys": [self.public_jwk]})

    def sign(self, audience: str, headers: dict[str, Any] | None = None, **claims: Any) -> str:
        """Return a JWT for `job` that expires in ten minutes. None omits a claim or a header."""
        usual = {"iss": self.issuer, "aud": audience, "sub": "job", "exp": int(time.time()) + 600}
        payload = {name: value for name, value in (usual | claims).items() if value is not None}
        header = {"kid": self.key_id} | (headers or {})
        named = {name: value for name, value in header.items() if value is not None}
        key = jwt.Key.load(self.key, "RS256")
        return jwt.api_jws.encode(json.dumps(payload).encode(), key, "RS256", named)
