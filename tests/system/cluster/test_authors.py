"""The history names who had signed in, at real members with their default settings."""

import json
from pathlib import Path
from typing import Any

import pytest

from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.runtime.audit.settings import SIGNED_IN_FILE
from scripts.programs.jwt_signer import JwtSigner
from tests.system.cluster.rig import exchange, kvp2p_at, running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(120)]


def test_history_names_the_job_after_its_token_is_gone(tmp_path: Path) -> None:
    signer = JwtSigner()
    (tmp_path / "keys").write_text(signer.key_set)
    with running_cluster(2) as cluster:
        n3 = cluster.add_member(settings={"audit.signed_in_bytes_max": 0})
        n1, n2 = cluster.node("n1"), cluster.node("n2")
        assert n1.ask("PUT", "/v1/config").status == 201
        cluster.wait_until_equal()
        added = kvp2p_at(
            n1,
            *("trust", "add", "ci", "--issuer", signer.issuer, "--claim", "sub=job"),
            *("--audience", "kvp2p", "--write", "config", "--jwks-file", tmp_path / "keys"),
        )
        assert "cannot name who writes through n3," in added.stderr
        form = jwt_form(signer.sign("kvp2p"))
        token = exchange(n2, "POST", "/sign-in/ci", data=form).json()["access_token"]
        assert n1.ask("PUT", "/v1/config/k", b"lasting").status == 200
        assert n2.with_token(token).ask("PUT", "/v1/config/k", b"job").status == 200
        assert n1.ask("DELETE", "/admin/v1/trust/ci").status == 204
        cluster.wait_until_equal()

        def printed() -> tuple[list[str], str]:
            result = kvp2p_at(n3, "history", "config", "k")
            return [row.split("\t")[4] for row in result.stdout.splitlines()[1:]], result.stderr

        def newest() -> Any:
            return n3.ask("GET", "/v1/config/k?history&authors").document["versions"][0]

        wait_until(lambda: printed()[0] == ["job (ci)", "unknown"])
        assert "by" not in n3.ask("GET", "/v1/config/k?history").document["versions"][0]

        with cluster.pause(n2):
            authors, remark = printed()
            assert (authors, "no answer came from" in remark and "n2" in remark) == (
                ["?"] * 2,
                True,
            )

        file = n2.directory / SIGNED_IN_FILE
        assert json.loads(file.read_text())["signed_in_as"] == "job"
        rotated = file.rename(f"{file}.1")
        wait_until(lambda: newest().get("by", {}).get("subject") == "job")
        rotated.unlink()
        wait_until(lambda: newest().get("silent_members") == [])
