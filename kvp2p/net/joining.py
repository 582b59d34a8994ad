"""Joining: how a new machine becomes a member of the cluster, with the text of a join token.

    new machine                                        member
    TLS, still without certificates         <--->
    ask: wire version                        --->
                                            <---       authority: its certificate
    checks the authority's fingerprint, and
    that the member's certificate is from it
    join: secret, node id, public key        --->      the cluster admits the node
                                            <---       welcome: cluster, account, key, authority

Decides: the text of a join token, and these messages. They are arrays in CBOR, on the mesh port.
Keeps true:
* No attacker on the network can pose as the cluster. The new machine sends the secret only after it
  has checked the fingerprint in the token.
* A token works once, and for an hour: see `core/data/admission.py`.
* The member answers nothing else to a machine without a certificate.
In and out: a token and a public key in; a `Welcome` or a ConfigError out.
"""

from __future__ import annotations

import base64
import hashlib
import ssl
import time
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from kvp2p.core.errors import (
    ConfigError,
    HandshakeRefused,
    LinkClosed,
    RemoteProtocolError,
    RequestError,
)
from kvp2p.core.ids import ID_BYTES, AccountId, ClusterId, NodeId
from kvp2p.core.limits import HANDSHAKE_BYTES_MAX
from kvp2p.core.wire.cbor import CborValue, blob, decode, encode, fixed, items, number, text
from kvp2p.core.wire.mesh_format import WIRE_VERSION
from kvp2p.net.addresses import connection_failure, parse_mesh_url
from kvp2p.net.handshake import CHECKS, KEY_BYTES, PROTOCOL, WORD_CHARS_MAX, Refusal
from kvp2p.net.link_security import LinkSecurity, secure_outgoing
from kvp2p.net.tls.contexts import joining_context
from kvp2p.net.websocket_transport import Transport, upgrade_client

SECRET_BYTES: Final = 32
VERSION: Final = WIRE_VERSION  # a node of another version could join, but never open a link
_ASK, _AUTHORITY, _JOIN, _WELCOME, _REFUSE = 5, 6, 7, 8, 9
_FINGERPRINT_BYTES: Final = 32
_SECRET_MARK: Final = "kvj_"  # by this mark, the audit log and other tools find secrets
_PUBLIC_KEY_BYTES_MAX: Final = 256  # a key on the curve P-256 has 91
_ANSWER_BYTES_MAX: Final = 65_536  # the authority with its predecessors has a few KB
_MESSAGE_CHARS_MAX: Final = 400
# The member answers when the leader has confirmed the write, or after its deadline of 5 s.
JOIN_SECONDS: Final = 15.0
_AGAIN: Final = "Check the address, then try again; if the token was used already, create a new one"
_CLOSING_SECONDS: Final = 1.0  # how long a member waits for the end of the connection; guess


class JoinToken(NamedTuple):
    """A join token. Its text is ADDRESS/FINGERPRINT/kvj_SECRET, the last two in base64url.

    `address` is the host and port of a member's mesh port. `fingerprint` is the SHA-256 hash of the
    authority's certificate (DER).
    """

    address: str
    fingerprint: bytes
    secret: bytes

    @property
    def text(self) -> str:
        """The text that an operator copies to the new machine."""
        return f"{self.address}/{_base64(self.fingerprint)}/{_SECRET_MARK}{_base64(self.secret)}"


class Welcome(NamedTuple):
    """What a new member needs to know. `authority` is the value of the authority row."""

    cluster: ClusterId
    account: AccountId
    cluster_key: bytes
    authority: bytes


def fingerprint_of(certificate: str) -> bytes:
    """Return the fingerprint of a certificate in PEM."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).digest()


def parse_join_token(given: str) -> JoinToken:
    """Parse the text of a join token. Raises ConfigError if it is incomplete."""
    if given.startswith(("ws://", "wss://")) and given.count("/") < 4:
        raise ConfigError(
            f"{given} is only an address. A new node needs a join token: run "
            "`kvp2p join-token create` on a machine of the cluster, and pass its output to --join"
        )
    address, _, rest = given.strip().partition("/")
    parts = rest.split("/")
    try:
        if len(parts) != 2:
            raise ValueError("it must have three parts")
        fingerprint = _from_base64(parts[0])
        secret = _from_base64(parts[1].removeprefix(_SECRET_MARK))
        parse_mesh_url(f"wss://{address}")
    except ValueError as error:
        raise ConfigError(
            f"the join token is damaged ({error}): copy the whole output of "
            "`kvp2p join-token create`"
        ) from error
    return JoinToken(address, fingerprint, secret)


def join_cluster(token: JoinToken, node: NodeId, public_key: bytes) -> Welcome:
    """Join the cluster of a token. Raises ConfigError if that is not possible."""
    return trio.run(_join, token, node, public_key)


async def _join(token: JoinToken, node: NodeId, public_key: bytes) -> Welcome:
    result: Welcome | Exception = LinkClosed(f"no answer within {JOIN_SECONDS:.0f} s")
    with trio.move_on_after(JOIN_SECONDS):
        async with trio.open_nursery() as nursery:
            try:
                transport = await _connect(nursery, token.address)
                try:
                    result = await _converse(transport, token, node, public_key)
                finally:
                    await transport.close()
            except (LinkClosed, RemoteProtocolError, ConfigError) as error:
                result = error  # the nursery would wrap an error that it raises
            nursery.cancel_scope.cancel()
    if isinstance(result, ConfigError):
        raise result
    if isinstance(result, Exception):
        raise ConfigError(f"cannot join through {token.address}: {result}. {_AGAIN}") from result
    return result


async def _connect(nursery: trio.Nursery, address: str) -> Transport:
    host, port = parse_mesh_url(f"wss://{address}")
    try:
        plain = await trio.open_tcp_stream(host, port)
    except (OSError, UnicodeError) as error:
        raise LinkClosed(connection_failure(error)) from error
    return await upgrade_client(nursery, await secure_outgoing(plain, joining_context()), address)


async def _converse(
    transport: Transport, token: JoinToken, node: NodeId, public_key: bytes
) -> Welcome:
    from kvp2p.net.tls.authority import is_issued_by

    await transport.send(encode([_ASK, PROTOCOL, VERSION]))
    (authority,) = _answer(await transport.receive(), _AUTHORITY, 1)
    # Decode the text only once. Two decoders could find two different certificates in it, and an
    # attacker could let each check see the certificate that it expects.
    certificate = _decoded(text(authority, "authority", _ANSWER_BYTES_MAX))
    peer = transport.peer_certificate
    if hashlib.sha256(certificate).digest() != token.fingerprint:
        raise ConfigError(
            f"{token.address} belongs to another cluster than the join token, or an attacker on "
            "the network poses as the cluster. Nothing was sent. Create a new token on a member"
        )
    if peer is None or not is_issued_by(peer.certificate, certificate, time.time()):
        raise ConfigError(
            f"the certificate of {token.address} is not from the cluster's authority, or has "
            "expired. Nothing was sent. Check the clocks of both machines; if they are right, "
            "an attacker on the network poses as the cluster"
        )
    await transport.send(encode([_JOIN, token.secret, node, public_key]))
    cluster, account, key, row = _answer(await transport.receive(), _WELCOME, 4)
    return Welcome(
        ClusterId(fixed(cluster, ID_BYTES, "cluster id")),
        AccountId(fixed(account, ID_BYTES, "account id")),
        fixed(key, KEY_BYTES, "cluster key"),
        blob(row, "authority row", _ANSWER_BYTES_MAX),
    )


def _decoded(certificate: str) -> bytes:
    try:
        return ssl.PEM_cert_to_DER_cert(certificate)
    except ValueError as error:
        raise RemoteProtocolError("the certificate of its authority is damaged") from error


def _answer(data: bytes, expected: int, count: int) -> list[CborValue]:
    """Return the fields of an answer. Raises ConfigError if it is a refusal."""
    fields = items(decode(data, _ANSWER_BYTES_MAX), "answer", 8, 2)
    if fields[0] == _REFUSE:
        printable = "".join(filter(str.isprintable, text(fields[1], "refusal", _MESSAGE_CHARS_MAX)))
        raise ConfigError(f"the cluster refuses: {printable}")
    if fields[0] != expected or len(fields) != count + 1:
        raise RemoteProtocolError("the answer has an unknown form; use the same release of kvp2p")
    return fields[1:]


async def serve_joining(
    transport: Transport, security: LinkSecurity, time_limit: trio.CancelScope, remote: str
) -> None:
    """Answer a machine that has no certificate. Raises HandshakeRefused for anything but a join.

    `time_limit` ends the connection. It is extended when a join request has arrived.
    """
    try:
        _, protocol, version = _request(await transport.receive(), _ASK, 3)
        text(protocol, "protocol", WORD_CHARS_MAX)
        if protocol != PROTOCOL:
            raise RemoteProtocolError("the join request has another protocol")
        if (asked := number(version, "version")) != VERSION:
            problem = f"the new machine has wire version {asked} instead of {VERSION}"
            await transport.send(encode([_REFUSE, f"{problem}; {CHECKS[Refusal.OTHER_VERSION]}"]))
            raise RemoteProtocolError(problem)
        await transport.send(encode([_AUTHORITY, security.authority_certificate]))
        _, secret, node, public_key = _request(await transport.receive(), _JOIN, 4)
        request = (
            fixed(secret, SECRET_BYTES, "secret"),
            NodeId(fixed(node, ID_BYTES, "node id")),
            blob(public_key, "public key", _PUBLIC_KEY_BYTES_MAX, 1),
            remote,
        )
        time_limit.deadline = trio.current_time() + JOIN_SECONDS
        try:
            welcome = await security.admit(*request)
        except RequestError as error:
            await transport.send(encode([_REFUSE, error.message[:_MESSAGE_CHARS_MAX]]))
        else:
            await transport.send(encode([_WELCOME, *welcome]))
        with suppress(LinkClosed), trio.move_on_after(_CLOSING_SECONDS):
            await transport.receive()  # the new machine closes the connection
    except RemoteProtocolError as error:
        raise HandshakeRefused(Refusal.NO_CERTIFICATE, str(error)) from error


def _request(data: bytes, expected: int, count: int) -> list[CborValue]:
    fields = items(decode(data, HANDSHAKE_BYTES_MAX), "join message", 8, 1)
    if fields[0] != expected or len(fields) != count:
        raise RemoteProtocolError("a machine without a certificate can only join")
    return fields


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _from_base64(part: str) -> bytes:
    try:
        data = base64.b64decode(part + "=" * (-len(part) % 4), altchars="-_", validate=True)
    except ValueError:
        data = b""
    if len(data) != _FINGERPRINT_BYTES:
        raise ValueError("a part has a wrong length or invalid characters")
    return data
