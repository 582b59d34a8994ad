"""The secrets of a node: its private key and certificate, and the key of its cluster.

Decides: their encoding in the store. They are in the table `meta`, and are not replicated.
Keeps true: `repr` and error texts show no key.
In and out: `kvp2p init` creates them, and the node renews its certificate. Gateways and the api
process read the certificate from the store, too.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields


@dataclass(frozen=True, slots=True)
class Credentials:
    """The secrets of a node.

    cluster_key    32 random bytes that all members know. The private key of the certificate
                   authority is encrypted with it. Members also prove to each other that they know
                   it
    private_key    the node's own key, in PEM. It never changes
    certificate    the certificate for it, in PEM, with the bridges of `tls/authority.py` behind it
    expires_at     when the certificate expires, in unix seconds
    names          the host names and addresses in the certificate
    authority      the row of the authority that has issued it, see `core/data/admission_rows.py`
    """

    cluster_key: bytes = field(repr=False)
    private_key: str = field(repr=False)
    certificate: str = field(repr=False)
    expires_at: int
    names: tuple[str, ...] = ()
    authority: bytes = field(default=b"", repr=False)


def encode_credentials(credentials: Credentials) -> bytes:
    """Encode the secrets of a node as JSON."""
    document = {one.name: getattr(credentials, one.name) for one in fields(Credentials)}
    document["cluster_key"] = credentials.cluster_key.hex()
    document["authority"] = credentials.authority.decode()
    return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()


def decode_credentials(raw: bytes) -> Credentials:
    """Decode the secrets of a node. Raises ValueError, KeyError or TypeError."""
    document = json.loads(raw)
    return Credentials(
        bytes.fromhex(document["cluster_key"]),
        str(document["private_key"]),
        str(document["certificate"]),
        int(document["expires_at"]),
        tuple(map(str, document["names"])),
        str(document["authority"]).encode(),
    )
