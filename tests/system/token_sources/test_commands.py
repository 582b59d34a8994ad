"""Commands that keep running get a new token from KVP2P_TOKEN_FILE, without a restart."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.system.delivery.rig import Fleet
from tests.system.token_sources.conftest import Tenant
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_sync_watch_and_run_go_on_after_a_rotation(tenant: Tenant, tmp_path: Path) -> None:
    with ExitStack() as stack:
        fleet = Fleet(tenant.member.url, tenant.cluster.token, tmp_path, stack)
        old = tenant.rotate(fleet.health)
        fleet.use_variables(KVP2P_TOKEN="", KVP2P_TOKEN_FILE=str(tenant.token_file))
        sync = fleet.machine("till", tenant.name)
        watch = fleet.start("watch", tenant.name)
        program = ("--", "sh", "-c", "echo has $key; exec sleep 600")
        run = fleet.start("run", tenant.name, "--allow", "key", "--restart", *program)
        watch.wait_for('"value":"value"')
        run.wait_for("has value")
        tenant.rotate(fleet.health)
        tenant.revoke(old)
        version = tenant.admin.put(tenant.name, "key", "rotated")
        watch.wait_for('"value":"rotated"')
        run.wait_for("has rotated")
        wait_until(lambda: fleet.report("till").running == {tenant.name: version})
        assert fleet.files("till") == {"key": b"rotated"}
        assert sync.warnings + watch.warnings + run.warnings == []
