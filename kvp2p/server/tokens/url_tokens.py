"""URL tokens: short-lived tokens that may read the keys with one prefix.

A browser's EventSource cannot send headers, so its token must be in the URL. URLs end up in logs.

Decides: the format. A URL token is `kvu_`, and then base64url of these bytes:

    signature 16 ‖ id of the parent token 8 ‖ namespace 16 ‖ expiry in unix seconds 8 ‖ prefix

The signature is HMAC-SHA-256 of the rest and of the parent's hash. Its key is the sealed key of the
certificate authority: all nodes have it, an encrypted store hides it, and `rotate-ca` replaces it.
The hash alone would not do, because it is the key of a row, and keys are not encrypted.
Keeps true: a URL token is not stored. So creating one needs no leader, and it works at once at
every node. It never allows more than its parent, and stops working when its parent is revoked.
"""

from __future__ import annotations

import base64
import hmac
import struct
from dataclasses import replace
from typing import Final, NamedTuple

from kvp2p.core.data.admission import AUTHORITY_KEY, decode_authority
from kvp2p.core.data.entry import ROW_HEAD_BYTES
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.store.reads.replica import View

# The start of the `authorization` of a request that has a URL token. No header can contain a line
# break. So a URL token works only in the URL, where the gateway also checks its prefix.
IN_URL: Final = b"\n"
_START: Final = b"kvu_"
_SIGNATURE_BYTES: Final = 16
_FIELDS: Final = struct.Struct(">8s16sQ")


class UrlTokenClaims(NamedTuple):
    """The content of a URL token. Only `token_of` checks the signature."""

    parent_id: bytes
    namespace: NamespaceId
    expires_at: int
    prefix: bytes
    signature: bytes = b""

    def _signed_bytes(self) -> bytes:
        return _FIELDS.pack(self.parent_id, self.namespace, self.expires_at) + self.prefix

    def _signature(self, view: View, parent: Token) -> bytes:
        row = view.stored_row(SYSTEM_NAMESPACE, AUTHORITY_KEY)
        authority = None if row is None else decode_authority(row[ROW_HEAD_BYTES:])
        if authority is None:
            raise RequestError(
                "not_ready", "URL tokens need the certificate authority, which this node lacks"
            )
        signed = parent.token_hash + self._signed_bytes()
        return hmac.digest(authority.sealed_key, signed, "sha256")[:_SIGNATURE_BYTES]

    def text(self, view: View, parent: Token) -> str:
        """Return the signed token."""
        content = self._signature(view, parent) + self._signed_bytes()
        return (_START + base64.urlsafe_b64encode(content).rstrip(b"=")).decode("ascii")

    def token_of(self, view: View, parent: Token) -> Token | None:
        """Return what the URL token allows, or None if `parent` has not signed it."""
        if not hmac.compare_digest(self.signature, self._signature(view, parent)):
            return None
        if not parent.allows(Permission.READ, self.namespace, None):
            return None
        return replace(
            parent,
            permissions=frozenset({Permission.READ}),
            namespaces=frozenset({self.namespace}),
            expires_at=min(self.expires_at, parent.expires_at or self.expires_at),
        )


def parse_url_token(text: bytes) -> UrlTokenClaims:
    """Return the content of a URL token. Raises RequestError `unauthorized`."""
    digits = text.removeprefix(_START)
    try:
        content = base64.b64decode(digits + b"=" * (-len(digits) % 4), b"-_", validate=True)
        parent_id, namespace, expires_at = _FIELDS.unpack_from(content, _SIGNATURE_BYTES)
    except (ValueError, struct.error) as error:
        raise _invalid() from error
    if digits == text or not expires_at:
        raise _invalid()
    prefix = content[_SIGNATURE_BYTES + _FIELDS.size :]
    return UrlTokenClaims(parent_id, namespace, expires_at, prefix, content[:_SIGNATURE_BYTES])


def _invalid() -> RequestError:
    return RequestError(
        "unauthorized",
        "the query parameter `token` must be a URL token, which `kvp2p token url` creates; "
        "send other tokens in the header Authorization",
    )
