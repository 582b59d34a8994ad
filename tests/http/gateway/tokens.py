"""Tokens with limits, for tests."""

from typing import Any

from kvp2p.core.data.edges import SIGNING_KEY, SigningRow
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import Permission, Token, encode_value, hash_token
from kvp2p.core.edges.signatures import next_signing_row
from kvp2p.core.ids import SYSTEM_NAMESPACE
from tests.http.gateway.certificates import renew
from tests.http.gateway.rig import ACCOUNT, ADMIN, Rig
from tests.net.tls.connections import KEY


def limited_token(text: str = "limited", **limits: Any) -> Token:
    """Return a token with these limits, as `system_rows.Token` names them."""
    digest = hash_token(text)
    permissions = frozenset({Permission.READ, Permission.WRITE})
    return Token(digest, digest.hex()[:16], text, ACCOUNT, permissions, None, 0, 1, **limits)


def set_signing_key(r: Rig, salt: bytes = bytes(32)) -> SigningRow:
    with r.writer.store.read() as txn:
        credentials, cluster = txn.credentials, txn.identity.cluster
    if credentials is None:
        renew(r)
    row = next_signing_row(cluster, credentials.cluster_key if credentials else KEY, salt, None)
    r.writer.write(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(row)))
    return row


async def url_token(r: Rig, query: str = "&prefix=f/", parent: str = ADMIN) -> str:
    set_signing_key(r)
    return str((await r.ask("POST", f"/v1/words?url_token{query}", token=parent)).json["token"])
