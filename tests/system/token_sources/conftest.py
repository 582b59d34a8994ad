"""One member and one edge for this folder, and a place for each test without any token."""

import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvp2p import Client
from kvp2p.client.tokens.sign_in import VARIABLES
from scripts.programs.cluster.cluster import Cluster
from tests.cli.conftest import run_command
from tests.client.conftest import deadline
from tests.http.api.sign_in.rig import AUDIENCE, signer
from tests.system.cluster.rig import running_cluster

__all__ = ["deadline", "run_command"]


class Tenant:
    """The namespace and the files of one test. `name` is also that of its rule and its subject."""

    def __init__(self, cluster: Cluster, admin: Client, folder: Path) -> None:
        self.cluster = cluster
        self.admin = admin
        [self.member], [self.edge] = cluster.members, cluster.edges
        self.name = admin.create_namespace(f"space-{secrets.token_hex(4)}").title
        admin.put(self.name, "key", "value")
        self.jwt_file, self.token_file = folder / "jwt", folder / "token"
        self.write_jwt()

    def write_jwt(self, **claims: Any) -> None:
        claims.setdefault("sub", self.name)
        self.jwt_file.write_text(signer().sign(AUDIENCE, **claims) + "\n")

    def add_rule(self, **fields: Any) -> None:
        usual = {
            "name": self.name,
            "issuer": signer().issuer,
            "audience": AUDIENCE,
            "claims": {"sub": self.name},
            "keys": signer().key_set,
            "permissions": ["read", "write"],
            "namespaces": [self.name],
        }
        self.admin.admin("POST", "/trust", usual | fields)

    def rotate(self, *more_namespaces: str) -> str:
        """Write a new token to the token file, and return its id."""
        rights = {"permissions": ["read", "write"], "namespaces": [self.name, *more_namespaces]}
        made = self.admin.admin("POST", "/tokens", {"name": "lasting", **rights})
        self.token_file.write_text(made["token"] + "\n")
        return str(made["id"])

    def revoke(self, token_id: str) -> None:
        self.admin.admin("DELETE", f"/tokens/{token_id}")

    def signed_in(self) -> list[str]:
        """Return the ids of the live tokens of the rule, the oldest first."""
        tokens = self.admin.admin("GET", "/tokens")["tokens"]
        return [token["id"] for token in tokens if token["name"].startswith(f"{self.name}: ")]


@pytest.fixture(scope="package")
def cluster() -> Iterator[Cluster]:
    with running_cluster(1, has_faults=True, settings={"audit.keys": "writes"}) as running:
        running.add_edge(write=["space-*"])
        yield running


@pytest.fixture
def tenant(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Tenant]:
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("KVP2P_URL", cluster.members[0].url)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with Client(token=cluster.token, retry_s=60) as admin:
        yield Tenant(cluster, admin, tmp_path)
