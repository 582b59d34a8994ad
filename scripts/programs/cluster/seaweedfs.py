"""Runs SeaweedFS, a real S3 server, for tests, chaos and benchmarks.

Keeps true: it listens only on loopback, and sends no telemetry. It runs as `weed server`, because
the administration server of `weed mini` listens on all addresses.
"""

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from unittest.mock import patch

from kvp2p.testing.ports import choose_ports
from kvp2p.testing.state_file import HOST
from scripts.programs.failures import CannotError
from scripts.programs.third_party.installing import SEAWEEDFS, installed

BUCKET: Final = "s3://kvp2p"
READER: Final = "reader"  # an AWS_ACCESS_KEY_ID with the same secret, which may not write
_START_SECONDS_MAX: Final = 60.0
_SERVERS: Final = ("s3", "master", "filer", "volume")


class SeaweedFs:
    """A server with its data in `folder`. After `kill`, `start` finds the same ports and data."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ports = choose_ports(2 * len(_SERVERS))
        self._process: subprocess.Popen[bytes] | None = None
        secret = os.urandom(16).hex()
        self.variables = {
            "AWS_ACCESS_KEY_ID": "kvp2p",
            "AWS_SECRET_ACCESS_KEY": secret,
            "AWS_ENDPOINT_URL": f"http://{HOST}:{self._ports[0]}",
        }
        identities = [
            {
                "name": name,
                "credentials": [{"accessKey": name, "secretKey": secret}],
                "actions": may,
            }
            for name, may in (("kvp2p", ["Admin"]), (READER, ["Read", "List"]))
        ]
        (folder / "s3.json").write_text(json.dumps({"identities": identities}))

    def start(self, *, waits_for_writes: bool = True) -> None:
        """Return when the server answers. It stores objects only after 15 s. Raises CannotError."""
        from kvp2p.core.errors import BucketError
        from kvp2p.runtime.objects.object_store import ObjectStoreBucket

        folder, ports = self._folder, self._ports
        options = [f"-dir={folder}", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false"]
        for name, port, rpc_port in zip(_SERVERS, ports[::2], ports[1::2], strict=True):
            options += [f"-{name}.port={port}", f"-{name}.port.grpc={rpc_port}"]
        options += ["-s3.port.iceberg=0", "-volume.max=200", "-master.volumeSizeLimitMB=256"]
        options += [f"-{name}.localSocket={folder}/{name}.sock" for name in ("s3", "filer")]
        program = installed(SEAWEEDFS) / "environment/bin/weed"
        command = [str(program), "server", "-s3", f"-s3.config={folder}/s3.json", *options]
        with (folder / "log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, cwd=folder)
        deadline = time.monotonic() + _START_SECONDS_MAX
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(BucketError):
                bucket = ObjectStoreBucket(BUCKET)
                for number in range(3 * waits_for_writes):  # they create the bucket and its volumes
                    bucket.put(f"first/{number}", b"first")
                if bucket.get("first/0", 5):
                    return
            time.sleep(0.2)
        text = (folder / "log").read_text(errors="replace")[-2_000:]
        raise CannotError(f"SeaweedFS has not started; its log ends with\n{text}")

    def kill(self) -> None:
        """End the server at once, if it runs."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        for name, port in zip(_SERVERS, self._ports[1::2], strict=True):
            Path(f"/tmp/seaweedfs-{name}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108  its choice

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the server during the block. It accepts connections, and answers nothing."""
        assert self._process is not None, "it was started"
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)


@contextmanager
def seaweedfs() -> Iterator[SeaweedFs]:
    """Run a server with the bucket BUCKET. Meanwhile, the environment has its credentials."""
    with tempfile.TemporaryDirectory(prefix="kvp2p-s3-") as folder:
        server = SeaweedFs(Path(folder))
        try:
            with patch.dict(os.environ, server.variables):
                server.start()
                yield server
        finally:
            server.kill()
