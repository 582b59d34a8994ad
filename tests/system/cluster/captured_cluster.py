"""A program: runs a cluster in a network of its own, and records all traffic there.

It prints one line of JSON: the number of recorded bytes, and which secrets they contain. The
secrets are values, tokens and keys. The word CANARY is sent without encryption, to show that the
recording works.

Start it with `unshare --map-root-user --net`, so that the network has only this cluster.
"""

import fcntl
import json
import os
import re
import socket
import struct
import sys
import threading
from base64 import b64encode
from contextlib import suppress

import trio

from kvp2p.client import Found
from kvp2p.core.data.admission import decode_authority
from kvp2p.net.tls.authority import unseal
from kvp2p.server.offline.data_directory import create_member
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.outcome_client import Acked
from tests.system.cluster.rig import clients_of, kvp2p_at, running_cluster, until_equal

_ALL_PROTOCOLS = 3  # ETH_P_ALL
_SOL_PACKET, _PACKET_STATISTICS = 263, 6
_SIOCGIFFLAGS = 0x8913
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
CANARY = b"a word that is sent without encryption"
VALUE = os.urandom(12).hex()


class Recorder:
    """Records all packets on the loopback interface."""

    def __init__(self) -> None:
        with socket.socket() as any_socket:
            request = struct.pack("16sh14x", b"lo", 0)
            (flags,) = struct.unpack_from("h", fcntl.ioctl(any_socket, _SIOCGIFFLAGS, request), 16)
            fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", flags | _IFF_UP))
        self.recorded = bytearray()
        self._socket = socket.socket(
            socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL_PROTOCOLS)
        )
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 28)
        self._socket.bind(("lo", 0))
        self._socket.settimeout(0.5)
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._record, daemon=True)
        self._thread.start()

    def _record(self) -> None:
        is_over = False
        while not is_over:
            is_over = self._is_over.is_set()  # then also read what is still in the buffer
            with suppress(TimeoutError):
                while True:
                    self.recorded += self._socket.recv(1 << 17)

    def stop(self) -> bytes:
        """Return everything that was sent."""
        self._is_over.set()
        self._thread.join()
        statistics = self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
        _, dropped = struct.unpack("II", statistics)
        assert not dropped, f"{dropped} packets were not recorded"
        return bytes(self.recorded)


async def use(cluster: Cluster) -> None:
    """Write and read at all nodes, and administer the cluster."""
    async with clients_of(cluster, "secrets") as clients:
        outcome = await clients["n2"].put("secrets", "k", VALUE.encode(), metadata={"m": VALUE})
        assert isinstance(outcome, Acked)
        large = VALUE.encode() * 10_000
        assert isinstance(await clients["n2"].put("secrets", "large", large), Acked)
        await until_equal(cluster)
        for client in clients.values():
            found = await client.get("secrets", "large")
            assert isinstance(found, Found)
            assert found.value == large


def token_in(output: str) -> bytes:
    """Return the token that a command has printed."""
    found = re.search(r"kv[a-z]*_[A-Za-z0-9_-]{43}", output)
    assert found is not None, output
    return found[0].encode()


def keys_of(cluster: Cluster) -> dict[str, bytes]:
    """Return the secret keys of a node."""
    with Replica(cluster.node("n1").directory) as replica, replica.view() as view:
        credentials = view.transaction.credentials
    assert credentials is not None
    authority = decode_authority(credentials.authority)
    assert authority is not None
    return {
        "cluster key": credentials.cluster_key,
        "cluster key in base64": b64encode(credentials.cluster_key),
        "cluster key in hex": credentials.cluster_key.hex().encode(),
        "private key": credentials.private_key.splitlines()[1].encode(),
        "authority key": unseal(authority, credentials.cluster_key).splitlines()[1].encode(),
    }


def main() -> None:
    """Run the cluster, and print what the recording contains."""
    recorder = Recorder()
    with running_cluster(2, settings={"http.plain_http": "never"}) as cluster:
        trio.run(use, cluster)
        reader = kvp2p_at(cluster.node("n1"), "token", "create", "reader", "-p", "read").stdout
        join_token = kvp2p_at(cluster.node("n1"), "join-token", "create").stdout
        create_member(cluster.directory / "joined", "joined", join_token)
        cluster.add_member()
        trio.run(until_equal, cluster)
        secrets = {
            "value": VALUE.encode(),
            "token": cluster.token.encode(),
            "token of a reader": token_in(reader),
            "secret of a join token": token_in(join_token),
            **keys_of(cluster),
        }
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        client.sendall(CANARY)
    recorded = recorder.stop()
    found = [name for name, secret in secrets.items() if secret in recorded]
    sys.stdout.write(
        json.dumps({"bytes": len(recorded), "found": found, "works": CANARY in recorded}) + "\n"
    )


if __name__ == "__main__":
    main()
