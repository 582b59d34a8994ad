"""TLS settings: for links between nodes, for the data port, and for clients.

Decides: which versions of TLS are allowed, and whose certificates are trusted.
Keeps true: links use TLS 1.3, between members with certificates on both sides. A machine that joins
has no certificate yet, and can do nothing else. Edges prove their keys inside TLS.
In and out: certificates and keys as PEM text in, `ssl.SSLContext` out.
"""

import os
import ssl
from functools import lru_cache
from pathlib import Path
from typing import Final

from kvp2p.core.errors import ConfigError
from kvp2p.linux import create_memory_file
from kvp2p.net.tls.isolated_socket import isolate_sockets

# The first byte of a TLS connection (RFC 8446, section 5.1: a handshake record). No HTTP request
# begins with it.
TLS_FIRST_BYTE: Final = b"\x16"
EDGE_ALPN: Final = "kvp2p-edge"  # by this protocol name (RFC 7301), a member recognises an edge
# The curve for the key exchange of links: P-256, which every implementation of TLS 1.3 has
# (RFC 8446, section 9.1). Some machines are configured to prefer P-384, with which a handshake
# takes 4 ms instead of 0.7 ms (measured). Clients use what the machines are configured for.
_LINK_CURVE: Final = "prime256v1"
_SEQUENCE: Final = 0x30
# The tags of the version, serial number, signature, issuer, validity and subject.
_FIELDS_BEFORE_KEY: Final = (0xA0, 0x02, *(_SEQUENCE,) * 4)
_UNKNOWN_LENGTH: Final = 0x80  # the element ends at a mark; DER does not allow this


def link_server_context(chain: str, private_key: str, trusted: str) -> ssl.SSLContext:
    """Return the settings for links that other members open."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, ssl.TLSVersion.TLSv1_3)
    load_certificate(context, chain, private_key)
    context.load_verify_locations(cadata=trusted)
    context.verify_mode = ssl.CERT_OPTIONAL  # a machine that joins has no certificate yet
    context.num_tickets = 0  # links last for long, so they do not resume sessions
    context.set_ecdh_curve(_LINK_CURVE)
    return context


def link_client_context(chain: str, private_key: str, trusted: str) -> ssl.SSLContext:
    """Return the settings for links that this member opens."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, ssl.TLSVersion.TLSv1_3)
    load_certificate(context, chain, private_key)
    context.load_verify_locations(cadata=trusted)
    context.check_hostname = False  # accept the certificate of a node at any address
    context.set_ecdh_curve(_LINK_CURVE)
    return context


def joining_context() -> ssl.SSLContext:
    """Return the settings of a machine that joins. It checks the certificate itself, because it
    knows only the fingerprint of the authority.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, ssl.TLSVersion.TLSv1_3)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ecdh_curve(_LINK_CURVE)
    return context


def edge_server_context(chain: str, private_key: str) -> ssl.SSLContext:
    """Return the settings for links that edges open. The proofs inside a link authenticate it."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, ssl.TLSVersion.TLSv1_3)
    load_certificate(context, chain, private_key)
    context.num_tickets = 0
    context.set_ecdh_curve(_LINK_CURVE)
    context.set_alpn_protocols([EDGE_ALPN])
    return context


@lru_cache(maxsize=1)
def edge_client_context() -> ssl.SSLContext:
    """Return the settings for links that an edge opens."""
    context = joining_context()
    context.set_alpn_protocols([EDGE_ALPN])
    return context


def client_port_context() -> ssl.SSLContext:
    """Return the settings for the data port, still without a certificate."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, ssl.TLSVersion.TLSv1_2)
    # With TLS 1.2, a client could start a new handshake at any time, which costs the server more
    # than the client.
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    return context


def client_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Return the settings of a client. It trusts the authorities of this machine, and those in
    `ca_file`: a path, or the text of such a file. Raises ConfigError if it cannot be used.
    """
    return _client_context(ca_file, file_stamp(ca_file))


def file_stamp(ca_file: str | None) -> tuple[int, ...]:
    """Return numbers that change with a CA file, or () if `ca_file` names no file."""
    if not ca_file or ssl.PEM_HEADER in ca_file:
        return ()
    try:
        found = Path(ca_file).stat()
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_mtime_ns


def verifying_context(cafile: Path | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return the settings of a client that trusts these authorities, or else the machine's.

    Like curl, it accepts an authority without the extension for key usage. `openssl req -x509`
    makes such ones, and Python's default would refuse them.
    """
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    isolate_sockets(context)
    return context


# Loading all authorities takes 10 ms, which is longer than a request.
@lru_cache(maxsize=4)
def _client_context(ca_file: str | None, _stamp: tuple[int, ...]) -> ssl.SSLContext:
    context = verifying_context()
    # OpenSSL does not check a wildcard in this old field against the names of the authority.
    context.hostname_checks_common_name = False
    if ca_file:
        try:
            if ssl.PEM_HEADER in ca_file:
                context.load_verify_locations(cadata=ca_file)
            else:
                context.load_verify_locations(cafile=ca_file)
        except OSError as error:  # also if the file has no certificate
            reason = error.strerror if error.errno else "it has no certificate in PEM"
            raise ConfigError(f"the CA file {ca_file} cannot be used: {reason}") from error
    return context


def last_certificate(chain: str) -> str:
    """Return the last certificate of a chain in PEM."""
    return chain[chain.rindex(ssl.PEM_HEADER) :]


def load_certificate(context: ssl.SSLContext, chain: str, private_key: str) -> None:
    """Use this certificate from now on. Open connections keep the old one."""
    # Python can load certificates only from files. This file exists only in memory.
    descriptor = create_memory_file("certificate")
    try:
        os.write(descriptor, (chain + private_key).encode())
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def load_certificate_files(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Use the certificate in these files. Raises ConfigError if they cannot be used."""
    try:
        for path in (certificate, key):
            path.open("rb").close()  # the error below does not name the file that is missing
        context.load_cert_chain(certificate, key, password=_no_password)
    except (OSError, ValueError) as error:
        missing = getattr(error, "filename", None)
        reason = f"{missing}: {error.strerror}" if isinstance(error, OSError) and missing else error
        raise ConfigError(
            f"the certificate {certificate} and its key {key} cannot be used: {reason}"
        ) from error


def _no_password() -> str:
    raise ValueError("the key is encrypted; store it without a passphrase")


def _context(protocol: int, minimum: ssl.TLSVersion) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = minimum
    isolate_sockets(context)
    return context


def public_key_in(certificate: bytes) -> bytes:
    """Return the public key in a certificate, as a SubjectPublicKeyInfo. Both are DER.

    The TLS library has checked the certificate before. `cryptography` could do this too, but its
    import would delay the start of each node by 60 ms.

    Raises ValueError if the certificate has another form than DER. The TLS library accepts other
    forms. In these, this function could find another key than the library: a removed member could
    hide the key of a present member there, and pose as that member.
    Source: RFC 5280, section 4.1; X.690, section 8.1.
    """
    at, _ = _element(certificate, 0, _SEQUENCE)  # Certificate
    at, _ = _element(certificate, at, _SEQUENCE)  # TBSCertificate
    for tag in _FIELDS_BEFORE_KEY:
        _, at = _element(certificate, at, tag)
    _, end = _element(certificate, at, _SEQUENCE)
    return certificate[at:end]


def _element(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """Return where the content of the element at `at` begins, and where it ends."""
    head = data[at : at + 2]
    if len(head) < 2 or head[0] != tag or head[1] == _UNKNOWN_LENGTH:
        raise ValueError("the certificate is not in DER")
    if head[1] < _UNKNOWN_LENGTH:
        begin = at + 2
        length = head[1]
    else:
        begin = at + 2 + (head[1] & 0x7F)
        length = int.from_bytes(data[at + 2 : begin], "big")
    if begin + length > len(data):
        raise ValueError("the certificate is incomplete")
    return begin, begin + length
