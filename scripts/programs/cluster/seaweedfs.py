"""Runs SeaweedFS, a real S3 server, for tests and benchmarks.

Keeps true: it listens only on loopback, and sends no telemetry. It runs as `weed server`, because
the administration server of `weed mini` listens on all addresses.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from unittest.mock import patch

from scripts.programs.cluster.ports import choose_ports
from scripts.programs.cluster.state_file import HOST, CannotError
from tests.system.conformance.installing import SEAWEEDFS, installed

BUCKET: Final = "s3://kvp2p"
_START_SECONDS_MAX: Final = 60.0
_SERVERS: Final = ("s3", "master", "filer", "volume")


@contextmanager
def seaweedfs() -> Iterator[subprocess.Popen[bytes]]:
    """Run a server with the bucket BUCKET. Meanwhile, the environment has its credentials."""
    from kvp2p.core.errors import BucketError
    from kvp2p.server.bucket.object_store import ObjectStoreBucket

    program = installed(SEAWEEDFS) / "environment/bin/weed"
    ports = choose_ports(2 * len(_SERVERS))
    variables = {
        "AWS_ACCESS_KEY_ID": "kvp2p",
        "AWS_SECRET_ACCESS_KEY": os.urandom(16).hex(),
        "AWS_ENDPOINT_URL": f"http://{HOST}:{ports[0]}",
    }
    with (
        tempfile.TemporaryDirectory(prefix="kvp2p-s3-") as folder,
        Path(folder, "log").open("wb") as log,
        patch.dict(os.environ, variables),
    ):
        options = [f"-dir={folder}", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false"]
        for name, port, rpc_port in zip(_SERVERS, ports[::2], ports[1::2], strict=True):
            options += [f"-{name}.port={port}", f"-{name}.port.grpc={rpc_port}"]
        options += ["-s3.port.iceberg=0", "-volume.max=200", "-master.volumeSizeLimitMB=256"]
        options += [f"-{name}.localSocket={folder}/{name}.sock" for name in ("s3", "filer")]
        command = [str(program), "server", "-s3", *options]
        with subprocess.Popen(command, stdout=log, stderr=log, cwd=folder) as server:
            try:
                deadline = time.monotonic() + _START_SECONDS_MAX
                while server.poll() is None and time.monotonic() < deadline:
                    # The first PUTs create the bucket and its volumes, which takes up to 15 s.
                    with suppress(BucketError):
                        for number in range(3):
                            ObjectStoreBucket(BUCKET).put(f"first/{number}", b"first")
                        break
                    time.sleep(0.2)
                else:
                    text = Path(folder, "log").read_text(errors="replace")[-2_000:]
                    raise CannotError(f"SeaweedFS has not started; its log ends with\n{text}")
                yield server
            finally:
                server.kill()
                for name, port in zip(_SERVERS, ports[1::2], strict=True):
                    Path(f"/tmp/seaweedfs-{name}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108  its choice
