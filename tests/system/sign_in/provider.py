"""A real OpenID provider on this machine: `oidc-provider` from npm, with three people."""

import json
import secrets
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from kvp2p.testing.ports import choose_ports
from scripts.programs.certificates import write_certificate
from scripts.programs.third_party.installing import OIDC_PROVIDER, installed, node_folder
from tests.programs import is_listening, running_program

PUBLIC, CONFIDENTIAL = "kvp2p", "kvp2p-with-secret"
CLIENT_SECRET: Final = "a secret: 100% + more"  # HTTP Basic must escape it
_ACCOUNTS: Final = {
    "ana": {"email": "ana@example.com", "email_verified": True, "groups": ["dev", "ops"]},
    "ben": {"email": "ben@example.com", "email_verified": True, "groups": ["sales"]},
    "eve": {"email": "ana@example.com", "email_verified": False, "groups": []},
}


class Provider:
    """It forgets its sessions when it stops. Its certificate is its own authority."""

    def __init__(self, folder: Path, console_url: str) -> None:
        self._folder = folder
        self._console_url = console_url
        self._process = ExitStack()
        (self._port,) = choose_ports(1)
        self.url = f"https://localhost:{self._port}"  # another site than that of the console
        self.ca_file = folder / "provider.crt"
        write_certificate(folder / "provider.pem")
        self.replace_key()

    def replace_key(self) -> None:
        """Choose another key for the next start, which then lists only that one."""
        key = rsa.generate_private_key(public_exponent=65_537, key_size=2_048)
        self._key = {**RSAAlgorithm.to_jwk(key, as_dict=True), "kid": secrets.token_hex(8)}
        del self._key["key_ops"]  # the provider refuses it

    def start(self) -> None:
        """Start it. Only its userinfo endpoint has the address and the groups of a person."""
        # For a native client, it accepts each port of a loopback address (RFC 8252, section 7.3).
        common: dict[str, Any] = {
            "application_type": "native",
            "redirect_uris": [self._console_url, "http://127.0.0.1/callback"],
        }
        settings = {
            "issuer": self.url,
            "certificate": str(self._folder / "provider.pem"),
            "keys": [self._key],
            "accounts": _ACCOUNTS,
            "clients": [
                {**common, "client_id": PUBLIC, "token_endpoint_auth_method": "none"},
                {**common, "client_id": CONFIDENTIAL, "client_secret": CLIENT_SECRET},
            ],
        }
        file = self._folder / "provider.json"
        file.write_text(json.dumps(settings))
        command = [node_folder() / "node", Path(__file__).with_suffix(".mjs"), file]
        self._process.enter_context(
            running_program(
                command, is_ready=lambda: is_listening(self._port), cwd=installed(OIDC_PROVIDER)
            )
        )

    def stop(self) -> None:
        self._process.close()
