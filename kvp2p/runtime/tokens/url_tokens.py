"""URL tokens: short-lived tokens that may read one key, or the keys with one prefix.

A browser's EventSource cannot send headers, so its token must be in the URL. URLs end up in logs.

Decides: the format. A URL token is `kvu_`, and then base64url of these bytes:

    signature 64 ‖ id of the parent token 8 ‖ namespace 16 ‖ expiry in unix seconds 8
    ‖ 1 for a key or 0 for a prefix ‖ the key or prefix

A token for a prefix can resume a watch, so it must say when it was made (`earlier_values.py`). From
cluster version 4 on, it has format 2: it begins with `kvu_2.`, has 2 in place of the 0, and ends
with a stamp of 8 bytes. One of format 1 counts as made when a gateway verifies it.

The signature covers the rest and the parent's hash. Members make it with the cluster's signing key.
Edges have only the public key, so they can verify URL tokens, but not create them. A new signing
key ends all URL tokens. `cryptography` is imported when the first one is made or verified.
Keeps true: a URL token is not stored. So creating one needs no leader, and it works at once at
every node. It never allows more than its parent, and stops working when its parent is revoked.

A *stream token* opens only the event stream of a namespace of flags. It is `kvf_`, and base64url:

    id of the parent token 8 ‖ name 16 ‖ proof 32

The proof is that of SCRAM (RFC 5802, 2010, section 3): the parent's `client_key`, XOR the BLAKE2b
of the name, keyed with the parent's hash. So the stored hash verifies a proof, but cannot make one.
The name is the id of the namespace, or the hash of its title. The token for a title opens the
namespace that has this title at the moment, if the parent may evaluate its flags.
Any member or edge that receives the parent token can make it. It is always the same, and ends only
with its parent: a provider keeps the URL of its stream. It reveals only when flags change.

Stream tokens have format 1. Each later format has its number and a dot after the mark.
"""

import base64
import re
import struct
from collections.abc import Iterable
from hashlib import blake2b
from hmac import compare_digest
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.base64url import decode_base64url
from kvp2p.core.data.edges import SIGNING_KEY, SigningRow, decode_row_value
from kvp2p.core.data.system_rows import (
    Permission,
    StoredNamespace,
    Token,
    client_key,
    hash_client_key,
)
from kvp2p.core.data.unknown_fields import later_format, require_supported
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId, first_stamp_at, version_stamp
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import cluster_version_of
from kvp2p.store.reads.replica import View

# The start of the `authorization` of a request that has a URL token. No header can contain a line
# break. So a URL token works only in the URL, where the gateway also checks the route.
IN_URL: Final = b"\n"
_START: Final = b"kvu_"
_STAMPED_START: Final = b"kvu_2."
_STAMPED_PREFIX: Final = 2  # it is signed, so that no token can pass as one of the other format
_STAMPED_CLUSTER_VERSION: Final = 4
_STAMP_BYTES: Final = 8
_STREAM: Final = re.compile(rb"kvf_([\w-]{75})")
_LATER_FORMAT: Final = re.compile(rb"kv[uf]_(\d{1,3})\.")
_SIGNATURE_BYTES: Final = 64  # Ed25519
_FIELDS: Final = struct.Struct(">8s16sQB")
_STREAM_FIELDS: Final = struct.Struct(">8s16s32s")


class UrlTokenClaims(NamedTuple):
    """The content of a URL token. Only `token_of` checks the signature."""

    parent_id: bytes
    namespace: NamespaceId
    expires_at: int
    is_key: int  # `prefix` is the only key. The gateway checks this with the route
    prefix: bytes
    signature: bytes = b""
    since: int = 0  # the stamp of its creation; 0 in format 1

    def _signed_bytes(self) -> bytes:
        kind = _STAMPED_PREFIX if self.since else self.is_key
        fields = _FIELDS.pack(self.parent_id, self.namespace, self.expires_at, kind)
        return fields + self.prefix + (self.since.to_bytes(_STAMP_BYTES) if self.since else b"")

    def made_at(self, txn: ReadTransaction, now_s: float) -> UrlTokenClaims:
        """Return the claims with the present stamp, if they need one and the cluster allows it."""
        if self.is_key or cluster_version_of(txn) < _STAMPED_CLUSTER_VERSION:
            return self
        # The cluster's clock covers the writes that this member has not got yet.
        since = max(version_stamp(txn.position), first_stamp_at(int(now_s * 1_000)))
        return self._replace(since=since)

    def text(self, view: View, parent: Token) -> str:
        """Return the signed token. Raises RequestError at an edge."""
        txn = view.transaction
        if txn.enrolment is not None:
            raise RequestError(
                "member_required",
                "this node is an edge, which cannot sign URL tokens; request the token from a "
                "member. It then works at this edge, too",
            )
        from kvp2p.core.edges.signatures import PrivateKey, Purpose, context

        salt = _signing_row(txn).salt
        credentials = txn.credentials
        assert credentials is not None, "`kvp2p init` has created them"
        covered = context(Purpose.URL_TOKEN, txn.identity.cluster, parent.token_hash)
        content = PrivateKey(credentials.cluster_key, salt).sign(covered, self._signed_bytes())
        start = _STAMPED_START if self.since else _START
        return (start + base64.urlsafe_b64encode(content).rstrip(b"=")).decode("ascii")

    def token_of(self, view: View, parent: Token) -> Token | None:
        """Return what the URL token allows, or None if no member has signed it for `parent`."""
        from kvp2p.core.edges.signatures import Purpose, context, is_signed

        txn = view.transaction
        key = _signing_row(txn).keys[-1] if txn.enrolment is None else txn.enrolment.key
        covered = context(Purpose.URL_TOKEN, txn.identity.cluster, parent.token_hash)
        if not is_signed(key.public_key, covered, self.signature + self._signed_bytes()):
            return None
        require_supported(parent, "this token")
        if not parent.allows(Permission.READ, self.namespace, None, [self.prefix]):
            return None
        return structs.replace(
            parent,
            permissions=frozenset({Permission.READ}),
            namespaces=frozenset({self.namespace}),
            only_in={},
            prefixes=(self.prefix,) if self.prefix else (),
            expires_at=min(self.expires_at, parent.expires_at or self.expires_at),
            since=self.since or version_stamp(max(txn.position, txn.uncovered)),
        )


class StreamTokenClaims(NamedTuple):
    """The content of a stream token. Only `token_of` checks it."""

    parent_id: bytes
    name: bytes
    proof: bytes

    def token_of(self, parent: Token, namespaces: Iterable[StoredNamespace]) -> Token | None:
        """Return what the stream token allows now, or None if it was not made for `parent`."""
        key = _masked(self.proof, parent.token_hash, self.name)
        if not compare_digest(hash_client_key(key), parent.token_hash):
            return None
        require_supported(parent, "this token")
        allowed = frozenset(
            stored.namespace
            for stored in namespaces
            if parent.allows(Permission.EVALUATE, stored.namespace, stored.account, parent.prefixes)
            and self.name in (stored.namespace, _title_hash(stored.title))
        )
        return structs.replace(
            parent, permissions=frozenset({Permission.EVALUATE}), namespaces=allowed, only_in={}
        )


def stream_token(authorization: bytes, namespace: NamespaceId, title: str) -> bytes:
    """Return the stream token for a title, or without one for the id of the namespace.

    `authorization` is the header with the parent token. The caller has checked it.
    """
    key = client_key(authorization.partition(b" ")[2].strip().decode("utf-8", "surrogateescape"))
    token_hash = hash_client_key(key)
    name = _title_hash(title) if title else namespace
    content = _STREAM_FIELDS.pack(token_hash[:8], name, _masked(key, token_hash, name))
    return b"kvf_" + base64.urlsafe_b64encode(content).rstrip(b"=")


def _title_hash(title: str) -> bytes:
    return blake2b(title.encode(), digest_size=ID_BYTES).digest()


def _masked(key: bytes, token_hash: bytes, name: bytes) -> bytes:
    """Turn a client key into its proof for a name, or the proof back into the key."""
    mask = blake2b(name, key=token_hash, digest_size=len(key), person=b"stream token").digest()
    return (int.from_bytes(key) ^ int.from_bytes(mask)).to_bytes(len(key))


def _signing_row(txn: ReadTransaction) -> SigningRow:
    signing = decode_row_value(txn.row(SYSTEM_NAMESPACE, SIGNING_KEY), SigningRow)
    if signing is None:
        raise RequestError("not_ready", "URL tokens need the signing key, which this node lacks")
    return signing


def parse_url_token(text: bytes) -> UrlTokenClaims | StreamTokenClaims:
    """Return the content of a URL token. Raises RequestError."""
    is_stamped = text.startswith(_STAMPED_START)
    if not is_stamped and (later := _LATER_FORMAT.match(text)):
        newest = 2 if text.startswith(_START) else 1
        raise RequestError("upgrade_required", later_format("the URL token", int(later[1]), newest))
    if found := _STREAM.fullmatch(text):
        content = decode_base64url(found[1])
        return StreamTokenClaims(*_STREAM_FIELDS.unpack(content))
    digits = text.removeprefix(_STAMPED_START if is_stamped else _START)
    try:
        content = decode_base64url(digits)
        parent_id, namespace, expires_at, kind = _FIELDS.unpack_from(content, _SIGNATURE_BYTES)
    except (ValueError, struct.error) as error:
        raise _invalid() from error
    prefix, since = content[_SIGNATURE_BYTES + _FIELDS.size :], 0
    if is_stamped:
        prefix, since = prefix[:-_STAMP_BYTES], int.from_bytes(prefix[-_STAMP_BYTES:])
    if digits == text or not expires_at or kind not in ((_STAMPED_PREFIX,) if since else (0, 1)):
        raise _invalid()
    signature = content[:_SIGNATURE_BYTES]
    return UrlTokenClaims(parent_id, namespace, expires_at, kind == 1, prefix, signature, since)


def _invalid() -> RequestError:
    return RequestError(
        "unauthorized",
        "the query parameter `token` must be a URL token, which `kvp2p token url` creates; "
        "send other tokens in the header Authorization",
    )
