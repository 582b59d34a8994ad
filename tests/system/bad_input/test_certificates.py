"""Certificates that could deceive a node, and join requests that come too early."""

import ssl
import time

import pytest

from kvp2p.core.data.admission import encode_authority
from kvp2p.core.ids import AccountId, ClusterId, NodeId
from kvp2p.net.join_messages import Welcome
from kvp2p.net.tls.authority import create_authority, public_key_of
from kvp2p.net.tls.contexts import public_key_in
from tests.system.bad_input.certificates import AdmittedNodes, Certificate, with_a_hidden_key

NODE = NodeId(b"n" * 16)


@pytest.fixture(scope="module")
def nodes() -> AdmittedNodes:
    """Return the nodes of a cluster that does not run."""
    cluster = ClusterId(b"c" * 16)
    key = b"k" * 32
    authority = encode_authority(create_authority(cluster, key, time.time()))
    return AdmittedNodes(Welcome(cluster, AccountId(b"a" * 16), key, authority))


def der(certificate: Certificate) -> bytes:
    end = "-----END CERTIFICATE-----\n"
    return ssl.PEM_cert_to_DER_cert(certificate.chain.partition(end)[0] + end)


def test_incomplete_certificate_has_no_public_key(nodes: AdmittedNodes) -> None:
    whole = der(nodes.issue(NODE))
    assert public_key_in(whole) == public_key_of(nodes.private_key)
    for length in range(len(whole)):
        with pytest.raises(ValueError, match="the certificate is"):
            public_key_in(whole[:length])


def test_key_that_hides_in_a_certificate_is_not_taken_for_its_key(nodes: AdmittedNodes) -> None:
    hiding = der(with_a_hidden_key(nodes, NODE))
    assert public_key_of(nodes.private_key) in hiding
    with pytest.raises(ValueError, match="the certificate is not in DER"):
        public_key_in(hiding)
