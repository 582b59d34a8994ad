"""A program: `node_main.py DIRECTORY MODULE [ARGUMENT...]` runs MODULE as a node of a cluster.

Decides: in a cluster with faults, each TCP connection to a port of another node goes to the fault
proxy instead. This happens in `socket.connect`, below all code of a node. So a partition cuts every
way between two nodes: the links, the tunnels, and the requests to a data port.
Keeps true: it needs only the standard library, so it can also run the code of another release.
"""

import fcntl
import json
import os
import runpy
import socket
import sys
from pathlib import Path
from typing import Any, Final

# The proxy listens here, at the same ports as the nodes. On Linux, all of 127.0.0.0/8 is local.
PROXY_HOST: Final = "127.0.0.2"


def _divert_connections(state_file: Path, name: str) -> None:
    connect = socket.socket.connect

    def connect_through_proxy(end: socket.socket, address: Any) -> None:
        if (end.family, end.type) == (socket.AF_INET, socket.SOCK_STREAM):
            nodes = json.loads(state_file.read_bytes())["nodes"]  # nodes may have been added
            own = nodes.pop(name)
            ports = [node[port] for node in nodes.values() for port in ("data_port", "mesh_port")]
            if address[0] == "127.0.0.1" and address[1] in ports:
                end.bind((own["address"], 0))
                address = (PROXY_HOST, address[1])
        connect(end, address)

    socket.socket.connect = connect_through_proxy  # type: ignore[method-assign,assignment]


def main() -> None:
    """Run the module."""
    directory, sys.argv = Path(sys.argv[1]), sys.argv[2:]
    state_file = directory.with_name("cluster.json")
    with directory.with_name("cluster.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        state = json.loads(state_file.read_bytes())
    if state["nodes"][directory.name]["supervisor"]["pid"] != os.getpid():
        sys.exit("the program that started this node has ended before it could record that")
    if state["has_faults"]:
        _divert_connections(state_file, directory.name)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
