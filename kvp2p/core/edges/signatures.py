"""Signatures (Ed25519, RFC 8032), and the rotation of the cluster's signing key.

Edges get their data through other edges, which they do not trust. So members sign it, all with the
same key. Each signature also covers its purpose and the id of the cluster (domain separation). So
no signed bytes can pass for others. Signed bytes are the signature (64) and then the body.

When the cluster replaces its key, the old key signs the new one. This chain is the *succession*. An
edge trusts a newer key only if an unbroken succession leads to it from the key that it knows. So it
needs no clock and no certificate authority.

No function here draws random numbers. This module imports `cryptography`, which takes 60 ms. So
import it only where it is needed.
"""

import hmac
from collections.abc import Sequence
from enum import StrEnum
from functools import lru_cache
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from kvp2p.core.data.edges import SigningRow, Succession
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import ClusterId
from kvp2p.core.limits import SIGNING_KEYS_MAX

SIGNATURE_BYTES: Final = 64
# A succession cannot be signed again, because its old key is gone. So its format never changes. A
# later protocol would add another kind, in a further field of the Challenge.
_SUCCESSION_PROTOCOL: Final = b"\x01"


class Purpose(StrEnum):
    """What a signature is for."""

    DELTA = "delta"
    PART = "part"
    CERTIFICATE = "certificate"
    REPORT = "report"
    LISTENER = "listener"  # the end that accepts a link has this TLS key
    DIALLER = "dialler"  # the end that has dialled talks to this TLS key now
    SUCCESSION = "succession"
    URL_TOKEN = "url token"


def context(purpose: Purpose, cluster: ClusterId, subject: bytes = b"") -> bytes:
    """Return the bytes that a signature covers before the body. They are not sent.

    `subject` has a fixed length for each purpose: the id of a stream, for example.
    """
    return b"kvp2p " + purpose.encode() + b"\x00" + cluster + subject


class PrivateKey:
    """A private key. It is derived from a secret of the node and a salt."""

    def __init__(self, secret: bytes, salt: bytes = b"") -> None:
        seed = hmac.digest(secret, b"kvp2p signing key" + salt, "sha256")
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public_key = self._key.public_key().public_bytes_raw()

    def sign(self, covered: bytes, body: bytes = b"") -> bytes:
        """Return the signature of a context and a body, followed by the body."""
        return self._key.sign(covered + body) + body


# A process that runs many edges, such as the simulator, verifies each delta only once.
@lru_cache(maxsize=4)
def is_signed(public_key: bytes, covered: bytes, signed: bytes) -> bool:
    """Return whether the owner of a key has signed these bytes in this context."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(
            signed[:SIGNATURE_BYTES], covered + signed[SIGNATURE_BYTES:]
        )
    except InvalidSignature:
        return False
    return True


def require_signed(member_key: bytes, covered: bytes, signed: bytes, what: str) -> None:
    """Raise RemoteProtocolError unless a member has signed these bytes in this context [E1].

    An edge trusts no neighbour. It checks each delta and each part of a snapshot in this way.
    """
    if not is_signed(member_key, covered, signed):
        raise RemoteProtocolError(
            f"{what} has an invalid signature: it was forged or changed, or is of another "
            "cluster, another stream or a removed member"
        )


def next_signing_row(
    cluster: ClusterId,
    cluster_key: bytes,
    salt: bytes,
    present: SigningRow | None,
    occasion: bytes = b"",
    old_cluster_key: bytes | None = None,
) -> SigningRow:
    """Return the row of a new signing key. `salt` is 32 random bytes.

    A restore passes the `old_cluster_key` of `present`. The succession is then withheld, so that
    the edges of the original cluster do not follow the restored one [E8].
    """
    new = PrivateKey(cluster_key, salt)
    old = new if present is None else PrivateKey(old_cluster_key or cluster_key, present.salt)
    keys = () if present is None else present.keys
    generation = keys[-1].generation + 1 if keys else 0
    signature = old.sign(_succession(cluster, generation, new.public_key))
    keys = (*keys, Succession(generation, new.public_key, signature))
    withheld = generation if old_cluster_key or present is None else present.withheld
    unknown = () if present is None else present.unknown
    return SigningRow(salt, keys[-SIGNING_KEYS_MAX:], occasion, withheld, unknown=unknown)


def newest_key(cluster: ClusterId, known: Succession, keys: Sequence[Succession]) -> Succession:
    """Return the last of `keys` to which a succession leads from `known`, or else `known`."""
    for key in keys:
        covered = _succession(cluster, known.generation + 1, key.public_key)
        if key.generation == known.generation + 1 and is_signed(
            known.public_key, covered, key.signature
        ):
            known = key
    return known


def _succession(cluster: ClusterId, generation: int, public_key: bytes) -> bytes:
    subject = _SUCCESSION_PROTOCOL + generation.to_bytes(8, "big") + public_key
    return context(Purpose.SUCCESSION, cluster, subject)
