"""The certificate authority of a cluster, and the certificates that it issues.

TLS must work without an operator who obtains and renews certificates. So each cluster has a private
certificate authority, which clients trust through `ca.pem`. Its key is replicated to all members,
and each member issues a short-lived certificate for itself. When the authority is replaced, the old
one cross-signs the new one. An edge has no secret of the cluster, so it makes its own authority.

Keeps true
* An authority vouches only for its host names and for addresses (`names.py`), and only for TLS.
* Clients that trust an older authority also accept certificates of the current one, within the
  names of both. For this, each older authority has signed the key of the next one, and nodes send
  these *bridges* with their own certificate.
* The key of an edge's authority signs one certificate, and is never stored.
In and out: PEM text. The private key of the authority is stored only in encrypted form, because it
is a row of the system namespace. `unseal` decrypts it with the cluster's key.

Every member can issue certificates, because every member knows the cluster's key. So a certificate
alone does not open a link: `core/data/admission.py` says which key belongs to which member.

This module imports `cryptography`, which takes 60 ms. So import it only where a certificate is
created.
"""

import ipaddress
import os
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import structs

from kvp2p.core.data.admission import Authority, encode_authority
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import ClusterId, NodeId
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.net.tls.names import DOMAIN_MARK, authority_names, covered, is_above, is_covered

# Every authority is valid for this fixed, long period. So it never has to be replaced because of
# its age, and a clock that is wrong when it is created does no harm.
AUTHORITY_BEGIN: Final = datetime(2000, 1, 1, tzinfo=UTC)
AUTHORITY_END: Final = datetime(2100, 1, 1, tzinfo=UTC)
# A member renews its certificate when half of this time is over.
CERTIFICATE_DAYS: Final = 14
# A certificate is already valid this long before it is issued, so that it also works on machines
# whose clocks are behind.
BACKDATED_DAYS: Final = 3
# How many older authorities stay trusted. A guess: enough for 8 years with one rotation a year.
PREVIOUS_MAX: Final = 8
_NONCE_BYTES: Final = 12
_SEAL: Final = b"kvp2p authority"
_ONLY_TLS: Final = x509.ExtendedKeyUsage(
    [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
)


class Issued(NamedTuple):
    """A certificate of a node: PEM text with the bridges behind it, and its end in unix seconds."""

    chain: str
    expires_at: int
    names: tuple[str, ...]


def create_private_key() -> str:
    """Return a new private key on the curve P-256, in PEM."""
    return _private_pem(ec.generate_private_key(ec.SECP256R1()))


def public_key_of(private_key: str) -> bytes:
    """Return the public key that belongs to a private key, as a SubjectPublicKeyInfo in DER."""
    return (
        _load(private_key)
        .public_key()
        .public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    )


def create_authority(
    cluster: ClusterId,
    cluster_key: bytes,
    now: float,
    replaced: Authority | None = None,
    old_cluster_key: bytes | None = None,
    *,
    names: Iterable[str] | None = None,
) -> Authority:
    """Create an authority for a cluster, or the successor of `replaced`.

    After a restore, `replaced` is sealed with `old_cluster_key`. Without `names`, it has those of
    `replaced`, or else only `localhost`. Raises ConfigError if there are too many.
    """
    if names is None:
        names = () if replaced is None else replaced.names
    names = lasting_names = authority_names(names)
    key = ec.generate_private_key(ec.SECP256R1())
    # Each authority has its own name. Otherwise a client that trusts several of them could not tell
    # which one has issued a certificate.
    name = _name(
        f"kvp2p cluster {cluster.hex()[:8]} {datetime.fromtimestamp(now, UTC):%Y-%m-%d}"
        f" {os.urandom(3).hex()}"
    )
    certificate = _sign(key, name, key, name, names)
    bridges: tuple[str, ...] = ()
    previous: tuple[str, ...] = ()
    if replaced is not None:
        with suppress(StoreCorrupt):  # then clients need the new certificate at once
            older_key = _load(unseal(replaced, old_cluster_key or cluster_key))
            older = x509.load_pem_x509_certificate(replaced.certificate.encode())
            bridge = _sign(older_key, older.subject, key, name, names)
            bridges = (bridge, *replaced.bridges)[:PREVIOUS_MAX]
        previous = (replaced.certificate, *replaced.previous)[:PREVIOUS_MAX]
        lasting_names = covered(replaced.lasting_names, names)
    nonce = os.urandom(_NONCE_BYTES)
    sealed = nonce + AESGCM(cluster_key).encrypt(nonce, _private_pem(key).encode(), _SEAL)
    authority = Authority(certificate, sealed, bridges, previous, names, lasting_names)
    authority = structs.replace(authority, unknown=replaced.unknown if replaced else ())
    while len(encode_authority(authority)) > INLINE_VALUE_BYTES_MAX:  # with many names
        previous = previous[:-1]
        authority = structs.replace(authority, previous=previous, bridges=bridges[: len(previous)])
    return authority


def unseal(authority: Authority, cluster_key: bytes) -> str:
    """Return the private key of an authority. Raises StoreCorrupt if the cluster's key is wrong."""
    nonce, sealed = authority.sealed_key[:_NONCE_BYTES], authority.sealed_key[_NONCE_BYTES:]
    try:
        return AESGCM(cluster_key).decrypt(nonce, sealed, _SEAL).decode()
    except (InvalidTag, ValueError) as error:
        raise StoreCorrupt(
            "the private key of the certificate authority is damaged, or belongs to another "
            "cluster; `kvp2p cluster rotate-ca` creates a new one"
        ) from error


def issue(
    authority: Authority,
    cluster_key: bytes,
    node: NodeId,
    private_key: str,
    names: Iterable[str],
    now: float,
) -> Issued:
    """Issue the certificate of a member, for those of its `names` that the authority has."""
    issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
    authority_key = _load(unseal(authority, cluster_key))
    expires_at = datetime.fromtimestamp(int(now), UTC) + timedelta(days=CERTIFICATE_DAYS)
    validity = (datetime.fromtimestamp(now, UTC) - timedelta(days=BACKDATED_DAYS), expires_at)
    names = covered((*names, "localhost"), authority.names)  # a certificate needs a name
    certificate = _certify(authority_key, issuer.subject, node, private_key, names, validity)
    return Issued(certificate + "".join(authority.bridges), int(expires_at.timestamp()), names)


def issue_for_edge(node: NodeId, private_key: str, names: Sequence[str]) -> Issued:
    """Issue a certificate that needs no renewal. Its chain ends with an authority of its own.

    It is also for the name of the machine, which stays when DHCP changes the address.
    """
    if not is_above(machine := socket.gethostname(), names):
        names = (*names, machine)
    key = ec.generate_private_key(ec.SECP256R1())
    allowed = authority_names(names)
    issuer = _name(f"kvp2p edge {node.hex()[:8]} {os.urandom(3).hex()}")
    names = covered(names, allowed)
    validity = (AUTHORITY_BEGIN, AUTHORITY_END)
    certificate = _certify(key, issuer, node, private_key, names, validity)
    authority = _sign(key, issuer, key, issuer, allowed)
    return Issued(certificate + authority, int(AUTHORITY_END.timestamp()), names)


def _certify(
    authority_key: ec.EllipticCurvePrivateKey,
    issuer: x509.Name,
    node: NodeId,
    private_key: str,
    names: Iterable[str],
    validity: tuple[datetime, datetime],
) -> str:
    """Return a certificate for the key of a node, in PEM."""
    begins_at, expires_at = validity
    certificate = (
        x509.CertificateBuilder()
        .subject_name(_name(node.hex()))
        .issuer_name(issuer)
        .public_key(_load(private_key).public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins_at)
        .not_valid_after(expires_at)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(is_authority=False), critical=True)
        .add_extension(_ONLY_TLS, critical=False)
        .add_extension(x509.SubjectAlternativeName(list(map(_general_name, names))), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()),
            critical=False,
        )
        .sign(authority_key, SHA256())
    )
    return _pem(certificate)


def expiry_of(certificate: bytes) -> int:
    """Return when a certificate in PEM expires, in unix seconds."""
    return int(x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp())


def is_issued_by(certificate: bytes, authority: bytes, now: float) -> bool:
    """Return whether an authority has issued a certificate that is valid now. Both are DER."""
    at = datetime.fromtimestamp(now, UTC)
    try:
        checked = x509.load_der_x509_certificate(certificate)
        checked.verify_directly_issued_by(x509.load_der_x509_certificate(authority))
        return checked.not_valid_before_utc <= at <= checked.not_valid_after_utc
    except Exception:  # noqa: BLE001  the library documents three kinds of errors
        return False


def _sign(
    signer: ec.EllipticCurvePrivateKey,
    signer_name: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    name: x509.Name,
    names: Sequence[str],
) -> str:
    """Return a certificate for the key of an authority, in PEM."""
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(signer_name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(AUTHORITY_BEGIN)
        .not_valid_after(AUTHORITY_END)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_usage(is_authority=True), critical=True)
        .add_extension(_ONLY_TLS, critical=False)
        .add_extension(_constraints(names), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
        .sign(signer, SHA256())
    )
    return _pem(certificate)


def _constraints(names: Sequence[str]) -> x509.NameConstraints:
    # Servers identify clients by mail addresses and URIs. Allow these only in a reserved domain
    # that no client has (RFC 2606).
    permitted: list[x509.GeneralName] = [
        x509.RFC822Name("invalid"),
        x509.UniformResourceIdentifier("invalid"),
    ]
    excluded: list[x509.GeneralName] = []
    for name in names:
        host = name.removeprefix(DOMAIN_MARK)
        permitted.append(x509.DNSName(host))
        if not is_covered(DOMAIN_MARK + host, names):
            # Otherwise a machine with the name `shop` would vouch for the top-level domain.
            excluded.append(x509.DNSName(f".{host}"))
    return x509.NameConstraints(permitted, excluded or None)


def _usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _load(private_key: str) -> ec.EllipticCurvePrivateKey:
    key = load_pem_private_key(private_key.encode(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "only this module creates these keys"
    return key


def _private_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()
