"""Certificates for the data port, and a client that trusts them."""

import ssl
import time

from kvp2p.core.data.admission import Credentials
from kvp2p.core.ids import NodeId
from kvp2p.net.tls.authority import Issued, issue
from tests.http.gateway.rig import Rig
from tests.net.tls.connections import AUTHORITY, KEY, PRIVATE_KEY

NAMES = ["127.0.0.1", "localhost"]


def issued(private_key: str = PRIVATE_KEY) -> Issued:
    return issue(AUTHORITY, KEY, NodeId(b"1" * 16), private_key, NAMES, time.time())


def renew(r: Rig) -> None:
    """Store a new certificate, as the node process does, and let the gateway notice it."""
    new = issued()
    with r.writer.store.write() as txn:
        txn.set_credentials(Credentials(KEY, PRIVATE_KEY, new.chain, new.expires_at))
    r.gateway._certificate.refresh()


def client_settings() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.load_verify_locations(cadata=AUTHORITY.trusted)
    return context
