"""A name server for tests. It answers from a file of hosts, which it reads for each question.

It prints a line when it is ready, and ends at the end of its input.
"""

import socket
import sys
import threading
from pathlib import Path

_HEAD_BYTES = 12
_TYPE_A = b"\0\1"


def answer_to(query: bytes, hosts: Path) -> bytes:
    labels, at = [], _HEAD_BYTES
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    addresses = dict(line.split()[::-1] for line in hosts.read_text().splitlines())
    address = addresses.get(".".join(labels))
    record = b""
    if address and query[at + 1 : at + 3] == _TYPE_A:  # the name, type, class, TTL and length
        record = b"\xc0\x0c" + _TYPE_A + b"\0\1" + bytes(4) + b"\0\4" + socket.inet_aton(address)
    flags = b"\x81\x80" if address else b"\x81\x83"
    counts = bytes([0, 1, 0, bool(record), 0, 0, 0, 0])
    return query[:2] + flags + counts + query[_HEAD_BYTES : at + 5] + record


def serve(server: socket.socket, hosts: Path) -> None:
    while True:
        query, asker = server.recvfrom(512)
        server.sendto(answer_to(query, hosts), asker)


if __name__ == "__main__":
    listener = socket.socket(type=socket.SOCK_DGRAM)
    listener.bind((sys.argv[1], 53))
    threading.Thread(target=serve, args=(listener, Path(sys.argv[2])), daemon=True).start()
    print(flush=True)  # noqa: T201
    sys.stdin.read()
