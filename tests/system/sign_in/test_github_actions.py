"""The workflow of the guide is valid, and its last step works. GitHub itself is a stand-in."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from textwrap import dedent
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from kvp2p.testing import LocalCluster
from scripts.programs.jwt_signer import JwtSigner
from scripts.programs.third_party.installing import ACTIONLINT, installed
from tests.documents.pages import DOCS, code_blocks
from tests.programs import output_of
from tests.system.sign_in.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.long]

GUIDE = DOCS / "guides/secure/sign-in.md"
(WORKFLOW,) = code_blocks(GUIDE, "GitHub Actions", "yaml")
SUBJECT = "repo:shop/config:ref:refs/heads/main"


@contextmanager
def serving_jwts(signer: JwtSigner, claims: dict[str, Any]) -> Iterator[str]:
    """Yield a value for ACTIONS_ID_TOKEN_REQUEST_URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            (audience,) = parse_qs(urlsplit(self.path).query)["audience"]
            self.send_response(200 if self.headers["Authorization"] == "Bearer runner" else 401)
            self.end_headers()
            self.wfile.write(json.dumps({"value": signer.sign(audience, **claims)}).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/token?api-version=2.0"
        finally:
            server.shutdown()


def test_workflow_is_valid_and_has_no_secret(tmp_path: Path) -> None:
    (file := tmp_path / "publish.yml").write_text(WORKFLOW)
    output_of([installed(ACTIONLINT) / "environment/bin/actionlint", file])
    assert "secrets." not in WORKFLOW


def test_push_publishes_and_a_pull_request_does_not(short_tmp_path: Path) -> None:
    signer = JwtSigner("https://token.actions.githubusercontent.com")
    claims = {"sub": SUBJECT, "repository_id": "123456", "ref": "refs/heads/main"}
    step = dedent(WORKFLOW.rpartition("- run: |\n")[2])
    (add_rule,) = code_blocks(GUIDE, "GitHub Actions")
    with LocalCluster(members=1) as cluster, serving_jwts(signer, claims) as url:
        admin = Shell(short_tmp_path / "admin", cluster.environment)
        admin.run(f"kvp2p namespace create config-shop; echo '{signer.key_set}' > keys.json")
        admin.run(f"{add_rule.strip()} --jwks-file keys.json")
        variables = {
            "KVP2P_URL": cluster.urls[0],
            "AUDIENCE": json.loads(admin.run("kvp2p trust list --json"))["rules"][0]["audience"],
            "ACTIONS_ID_TOKEN_REQUEST_URL": url,
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "runner",
        }
        job = Shell(short_tmp_path / "job", variables)
        job.run("mkdir config; printf dark > config/theme")
        claims["event_name"] = "pull_request_target"
        assert "its claim event_name is" in job.run(step, is_refused=True)
        claims["event_name"] = "push"
        job.run(step)
        assert admin.run("kvp2p get config-shop theme").strip() == "dark"
        assert SUBJECT in admin.run("kvp2p history config-shop theme")
