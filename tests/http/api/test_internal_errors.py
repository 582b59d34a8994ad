"""Error responses of the api process after a bug in its own code."""

import logging
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import Permission, Token, encode_token
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.state.apply import write_alone
from kvp2p.http.api.app import Api
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.config import HttpSettings, NodeConfig
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from tests.http.api.cloudflare_rest.rig import serving_rest
from tests.runtime.audit.logs import lines_of

TOKEN_ID = "0123456789abcdef"


class FaultyNode:
    """A `NodeClient` that sends a write, and then fails because of a bug."""

    def __init__(self) -> None:
        self.sent: list[Any] = []

    async def submit(self, operations: list[Any], *_options: object) -> Any:
        await trio.lowlevel.checkpoint()
        self.sent.extend(operations)
        raise RuntimeError("a planted bug")


async def error_of(directory: Path, method: str, path: str, node: FaultyNode) -> dict[str, Any]:
    created = create_cluster(directory, "n1")
    add_token(created.directory / "store")
    with Replica(created.directory) as replica:
        certificate = PortCertificate(client_port_context(), HttpSettings(), replica)
        audit = AuditLog(AuditSettings(), directory, "n1")
        config = NodeConfig(directory=Path("/n1"))
        api = Api(replica, node, config, certificate, audit, SharedRates())
        application = api.application()
        transport = httpx.ASGITransport(application, raise_app_exceptions=False)
        headers = {"Authorization": f"Bearer {created.admin_token}"}
        async with httpx.AsyncClient(
            transport=transport, base_url="http://n1", headers=headers
        ) as client:
            answer = await client.request(
                method,
                path,
                json={"name": "t", "permissions": ["read"]} if method == "POST" else None,
            )
    audit.close()
    assert answer.status_code == 500
    error: dict[str, Any] = answer.json()["error"]
    assert error["code"] == "internal_error"
    return error


def add_token(store: Path) -> None:
    with LmdbStore.open(store) as opened, opened.write() as txn:
        token = Token(
            b"t" * 32, TOKEN_ID, "t", txn.identity.account, frozenset({Permission.READ}), None, 0, 0
        )
        write_alone(txn, [Put(SYSTEM_NAMESPACE, *encode_token(token))], 1)


@pytest.mark.parametrize(
    ("method", "path"), [("POST", "/admin/v1/tokens"), ("DELETE", f"/admin/v1/tokens/{TOKEN_ID}")]
)
async def test_outcome_is_unknown_after_a_bug_that_follows_the_write(
    tmp_path: Path, method: str, path: str
) -> None:
    node = FaultyNode()
    error = await error_of(tmp_path / "n1", method, path, node)
    assert len(node.sent) == 1
    assert error["applied"] == "unknown"
    (line,) = lines_of(tmp_path / "n1" / "audit.log")
    assert (line["operation"].partition(".")[0], line["outcome"]) == ("token", "unknown")


async def test_nothing_was_applied_after_a_bug_that_precedes_the_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = FaultyNode()

    def fail(size: int) -> str:
        raise RuntimeError(f"a planted bug instead of {size} bytes")

    monkeypatch.setattr("kvp2p.http.api.admin.tokens.secrets.token_urlsafe", fail)
    error = await error_of(tmp_path / "n1", "POST", "/admin/v1/tokens", node)
    assert node.sent == []
    assert error["applied"] == "no"


async def test_error_of_a_client_that_left_is_not_logged_but_a_bug_is(
    short_tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    left, bug = trio.BusyResourceError(), RuntimeError()
    async with serving_rest(short_tmp_path):
        for group in (ExceptionGroup("left", [left]), ExceptionGroup("bug", [left, bug])):
            logging.getLogger("kvp2p.api.hypercorn").error(group.message, exc_info=group)
    assert caplog.messages == ["bug"]
