"""A command on a machine that is not in UTC does not guess the zone of a time."""

import os
import re
import subprocess
import time
from datetime import datetime, timedelta, timezone

import pytest

from kvp2p.core.ids import Version, version_ms
from tests.programs import KVP2P
from tests.system.cluster.rig import running_cluster
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.long


def test_time_without_a_zone_is_refused_in_california_with_both_readings() -> None:
    with running_cluster(1) as cluster, cluster.node("n1").client(retry_s=WAIT_S) as kv:
        variables = {"KVP2P_URL": cluster.node("n1").url, "KVP2P_TOKEN": cluster.token}

        def run(*arguments: str) -> tuple[int, str]:
            done = subprocess.run(
                [*KVP2P, *arguments],
                env=os.environ | variables | {"TZ": "PST8"},
                capture_output=True,
                text=True,
                timeout=2 * WAIT_S,
                check=False,
            )
            return done.returncode, done.stderr

        kv.create_namespace("prices")
        good_s = version_ms(Version(bytes.fromhex(kv.put("prices", "tea", "3.10")))) // 1_000 + 1
        wait_until(lambda: time.time() > good_s + 0.1)
        kv.put("prices", "tea", "31.0")
        typed = f"{datetime.fromtimestamp(good_s, timezone(timedelta(hours=-8))):%Y-%m-%dT%H:%M:%S}"
        for command in (("export", "prices", "--at"), ("undo", "prices", "--yes", "--to")):
            status, message = run(*command, typed)
            readings = re.findall(r"(\S+) for (?:the time of this machine|UTC)", message)
            assert (status, readings) == (2, [f"{typed}-08:00", f"{typed}Z"])
        assert kv.get("prices", "tea") == b"31.0"
        assert run("undo", "prices", "--yes", "--to", f"{typed}-08:00")[0] == 0
        assert kv.get("prices", "tea") == b"3.10"
