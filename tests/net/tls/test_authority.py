"""The certificate authority of a cluster, and the certificates that it issues."""

import os
import ssl
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import structs

from kvp2p.core.data.admission import Authority, decode_authority, encode_authority
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import ClusterId, NodeId
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.net.tls.authority import (
    BACKDATED_DAYS,
    CERTIFICATE_DAYS,
    PREVIOUS_MAX,
    create_authority,
    create_private_key,
    expiry_of,
    is_issued_by,
    issue,
    public_key_of,
    unseal,
)
from kvp2p.net.tls.contexts import public_key_in

CLUSTER, NODE, KEY = ClusterId(b"c" * 16), NodeId(b"n" * 16), os.urandom(32)
PRIVATE_KEY = create_private_key()
DAY = 86_400


def first_of(chain: str) -> bytes:
    """Return the first certificate of a chain, in DER."""
    end = "-----END CERTIFICATE-----\n"
    return ssl.PEM_cert_to_DER_cert(chain.partition(end)[0] + end)


def successors(count: int) -> list[Authority]:
    authorities = [create_authority(CLUSTER, KEY, time.time())]
    for _ in range(count):
        authorities.append(create_authority(CLUSTER, KEY, time.time(), authorities[-1]))
    return authorities


def test_certificate_is_valid_for_the_names_of_its_node() -> None:
    names = ["127.0.0.1", "::1", "fe80::1%eth0", "n1.example", "bücher.example"]
    authority = create_authority(CLUSTER, KEY, 0, names=names)
    issued = issue(authority, KEY, NODE, PRIVATE_KEY, [*names, "a.n1.example"], time.time())
    certificate = x509.load_der_x509_certificate(first_of(issued.chain))
    found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert found.get_values_for_type(x509.DNSName) == [
        "n1.example",
        "xn--bcher-kva.example",
        "localhost",
    ]
    assert [str(address) for address in found.get_values_for_type(x509.IPAddress)] == [
        *("127.0.0.1", "::1", "fe80::1"),
    ]
    assert certificate.subject.rfc4514_string() == f"CN={NODE.hex()}"


def test_certificate_also_works_on_machines_whose_clocks_differ_by_a_day() -> None:
    now = time.time()
    authority = create_authority(CLUSTER, KEY, now)
    issued = issue(authority, KEY, NODE, PRIVATE_KEY, ["n1"], now)
    certificate = first_of(issued.chain)
    assert issued.expires_at == expiry_of(issued.chain.encode())
    for days, is_valid in {
        -BACKDATED_DAYS - 1: False,
        -1: True,
        0: True,
        CERTIFICATE_DAYS - 1: True,
        CERTIFICATE_DAYS + 1: False,
    }.items():
        assert (
            is_issued_by(certificate, first_of(authority.certificate), now + days * DAY) is is_valid
        )


def test_replaced_authority_cannot_deceive_clients_with_the_new_certificate() -> None:
    older, newer = successors(1)
    now = time.time()
    by_older = first_of(issue(older, KEY, NODE, PRIVATE_KEY, ["n1"], now).chain)
    by_newer = first_of(issue(newer, KEY, NODE, PRIVATE_KEY, ["n1"], now).chain)
    for_clients = first_of(newer.certificate)
    assert is_issued_by(by_newer, for_clients, now)
    assert not is_issued_by(by_older, for_clients, now)


def test_authority_whose_key_is_damaged_can_be_replaced() -> None:
    damaged = structs.replace(successors(0)[0], sealed_key=b"damaged")
    with pytest.raises(StoreCorrupt, match="rotate-ca"):
        unseal(damaged, KEY)
    assert unseal(create_authority(CLUSTER, KEY, time.time(), damaged), KEY)


def test_certificate_of_another_authority_is_recognised() -> None:
    first, second = successors(1)
    other = create_authority(CLUSTER, KEY, time.time())
    certificate = first_of(issue(second, KEY, NODE, PRIVATE_KEY, ["n1"], time.time()).chain)
    assert is_issued_by(certificate, first_of(second.certificate), time.time())
    for authority in (first, other):
        assert not is_issued_by(certificate, first_of(authority.certificate), time.time())


@pytest.mark.parametrize("count", [1, 3, 5, 9, 200])
def test_public_key_is_found_in_certificates_of_all_sizes(count: int) -> None:
    expected = public_key_of(PRIVATE_KEY)
    authority = create_authority(CLUSTER, KEY, 0, names=["*.example"])
    names = [f"n{number}.example" for number in range(count)]
    certificate = first_of(issue(authority, KEY, NODE, PRIVATE_KEY, names, time.time()).chain)
    assert public_key_in(certificate) == expected
    loaded = x509.load_der_x509_certificate(certificate).public_key()
    assert loaded.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo) == expected


def test_private_key_of_the_authority_needs_the_key_of_the_cluster() -> None:
    authority = successors(0)[0]
    assert "PRIVATE KEY" in unseal(authority, KEY)
    assert b"PRIVATE" not in encode_authority(authority)
    with pytest.raises(StoreCorrupt, match=r"rotate-ca"):
        unseal(authority, os.urandom(32))


def test_authority_row_can_be_decoded_and_stays_small() -> None:
    for authority in successors(PREVIOUS_MAX + 2):
        row = encode_authority(authority)
        assert decode_authority(row) == authority
        assert len(authority.bridges) <= PREVIOUS_MAX
        assert len(authority.previous) <= PREVIOUS_MAX
        assert len(row) < 16_384


@pytest.mark.parametrize(
    "row", [b"", b"{", b"3", b"{}", b'{"certificate": 1}', b'{"certificate":"","sealed_key":"zz"}']
)
def test_invalid_authority_row_counts_as_missing(row: bytes) -> None:
    assert decode_authority(row) is None


def test_authority_with_many_names_fits_into_its_row_with_its_predecessor() -> None:
    authority = create_authority(
        CLUSTER, KEY, 0, names=[f"node-{at}.example" for at in range(2, 60)]
    )
    for _ in range(PREVIOUS_MAX):
        authority = create_authority(CLUSTER, KEY, 0, authority)
        assert len(encode_authority(authority)) <= INLINE_VALUE_BYTES_MAX
        assert authority.bridges
