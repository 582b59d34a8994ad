"""The TLS settings of the data port, and of clients."""

import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from kvp2p.net.tls.authority import AUTHORITY_BEGIN, AUTHORITY_END, _load, create_private_key
from kvp2p.net.tls.contexts import client_port_context
from tests.net.tls import verifiers


def test_client_cannot_start_a_second_handshake_on_its_connection() -> None:
    assert client_port_context().options & ssl.OP_NO_RENEGOTIATION


def test_client_accepts_a_private_authority_without_key_usage(tmp_path: Path) -> None:
    key, name = create_private_key(), x509.Name.from_rfc4514_string("CN=private")
    builder = x509.CertificateBuilder(
        name, name, _load(key).public_key(), 1, AUTHORITY_BEGIN, AUTHORITY_END
    ).add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    authority = builder.sign(_load(key), SHA256()).public_bytes(Encoding.PEM).decode()
    (ca_file := tmp_path / "ca.pem").write_text(authority)
    with verifiers.showing(verifiers.forged(authority, key, "localhost")) as port:
        assert verifiers.own_client(ca_file, port, "localhost")
        assert not verifiers.own_client(ca_file, port, "other")
        assert not verifiers.python(ca_file, port, "localhost"), "the default is stricter"
