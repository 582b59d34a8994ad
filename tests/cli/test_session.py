"""The addresses that a command uses, and what it says when it cannot reach them."""

from pathlib import Path

import pytest

from kvp2p.cli.session import _address
from kvp2p.client.tokens.sources import TokenSource
from kvp2p.tools.failures import Failure
from kvp2p.tools.session import Session, _advice
from kvp2p.tools.workers.workerd_config import _tls_options
from tests.cli.conftest import TOKEN, FakeNode
from tests.net.tls.connections import AUTHORITY


@pytest.mark.parametrize("url", ["https://10.0.0.1:8787", "HTTPS://10.0.0.1:8787/"])
def test_token_is_sent_only_over_https_if_the_user_has_chosen_it(url: str) -> None:
    session = Session((_address("--url", url),), TokenSource("kv_secret"), as_json=False)
    assert session.urls == ("https://10.0.0.1:8787",)
    assert session.advertised("http://10.0.0.2:8787") == "https://10.0.0.2:8787"
    plain = Session(("http://127.0.0.1:8787",), TokenSource("kv_secret"), as_json=False)
    assert plain.advertised("http://127.0.0.1:8787") == "http://127.0.0.1:8787"


@pytest.mark.parametrize(("code", "sent"), [("deadline_passed", 2), ("no_leader", 1)])
def test_admin_request_is_repeated_only_after_a_passed_deadline(
    node: FakeNode, code: str, sent: int
) -> None:
    node.refusal = (503, code, "no")
    with pytest.raises(Failure):
        Session((node.url,), TokenSource(TOKEN), as_json=False).api("POST", "/tokens", {})
    assert len(node.writes()) == sent


def test_unknown_authority_is_explained() -> None:
    advice = _advice("its certificate is from an unknown authority")
    assert advice is not None
    assert "set KVP2P_CA_FILE" in advice
    assert _advice("connection refused") is None


def test_worker_trusts_a_ca_file_without_its_last_newline(tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    file.write_text(AUTHORITY.certificate.strip())
    session = Session(("https://127.0.0.1:8787",), TokenSource(), as_json=False, ca_file=str(file))
    assert _tls_options(session).count("BEGIN CERTIFICATE") == 1
