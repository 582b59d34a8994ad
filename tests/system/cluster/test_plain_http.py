"""No secret crosses plain HTTP to a node that refuses it. The test needs `ip` and `unshare`."""

import json
import sys

import pytest

from tests.documents.pages import ROOT
from tests.programs import output_of


@pytest.mark.long
def test_clients_send_no_secret_to_another_machine_that_refuses_plain_http() -> None:
    program = (sys.executable, "-m", "tests.system.cluster.plain_clients")
    found = json.loads(output_of(["unshare", "--map-root-user", "--net", *program], cwd=ROOT))
    allowed, refused = found["always"], found["loopback"]
    assert allowed["secrets"] == 3, "the recording shows the token, the JWT and the value"
    failed = {name: code for name, code in allowed["results"].items() if code != "ok"}
    assert failed == {"sign-in": "rule_not_found", "login": "rule_not_found"}
    assert refused == {"secrets": 0, "results": dict.fromkeys(allowed["results"], "https_required")}
