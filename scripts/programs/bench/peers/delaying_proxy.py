"""A program: `delaying_proxy DELAY_MS PORT...` puts other servers behind kvp2p's fault proxy.

It listens at PROXY_HOST, and passes each connection to the same port of HOST. So the members of
etcd get their delay from the same code as those of kvp2p.
"""

import sys
from collections.abc import Sequence

import trio

from kvp2p.testing.fault_proxy import FaultProxy, ProxyRoute
from kvp2p.testing.faulty_links import Faults
from kvp2p.testing.node_main import PROXY_HOST
from kvp2p.testing.state_file import HOST


async def serve(delay_ms: int, ports: Sequence[int]) -> None:
    proxy = FaultProxy()
    async with trio.open_nursery() as nursery:
        await nursery.start(proxy.run)
        proxy.add(ProxyRoute("dialling", HOST, ()))  # Linux dials all of 127.0.0.0/8 from HOST
        proxy.add(ProxyRoute("listening", PROXY_HOST, tuple(ports)))
        for link in proxy.links.values():
            link.set(Faults(delay_ms=delay_ms))


if __name__ == "__main__":
    trio.run(serve, int(sys.argv[1]), [int(port) for port in sys.argv[2:]])
