"""Real TLS clients, and the certificates that a thief can show them."""

import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from kvp2p.core.data.admission import Credentials
from kvp2p.net.tls.authority import AUTHORITY_BEGIN, AUTHORITY_END, _load
from kvp2p.net.tls.contexts import client_context, client_port_context, load_certificate
from kvp2p.net.tls.names import address_of
from kvp2p.store.lmdb_store import LmdbStore
from tests.net.tls.connections import PRIVATE_KEY

# Returns whether a client with a CA file accepts a local port as the host with a name.
Verifier = Callable[[Path, int, str], bool]
_NODE_PROGRAM = """
const [port, host] = process.argv.slice(1);
tls.connect({ socket: net.connect(+port, "127.0.0.1"), host }, () => process.exit(0))
  .on("error", () => process.exit(60));
"""


def _accepts(context: ssl.SSLContext, port: int, name: str) -> bool:
    with socket.create_connection(("127.0.0.1", port)) as plain:
        try:
            context.wrap_socket(plain, server_hostname=name).close()
        except ssl.SSLCertVerificationError:
            return False
    return True


def _succeeds(*command: str) -> bool:
    done = subprocess.run(command, capture_output=True, timeout=60, check=False)
    assert done.returncode in {0, 60}, done.stderr  # 60: the certificate is rejected
    return done.returncode == 0


def own_client(ca_file: Path, port: int, name: str) -> bool:
    return _accepts(client_context(str(ca_file)), port, name)


def python(ca_file: Path, port: int, name: str) -> bool:
    context = ssl.create_default_context(cafile=ca_file)
    return _accepts(context, port, name)


def curl(ca_file: Path, port: int, name: str) -> bool:
    way = ("--noproxy", "*", "--connect-to", f"::127.0.0.1:{port}")
    host = f"[{name}]" if ":" in name else name
    return _succeeds("curl", *way, "--cacert", str(ca_file), f"https://{host}/healthz")


def node(ca_file: Path, port: int, name: str) -> bool:
    trust = f"NODE_EXTRA_CA_CERTS={ca_file}"
    return _succeeds("env", trust, "node", "-e", _NODE_PROGRAM, str(port), name)


def credentials_in(directory: Path) -> Credentials:
    """Return the secrets on the disk of a node that does not run."""
    with LmdbStore.open(directory / "store") as store, store.read() as txn:
        assert txn.credentials is not None
        return txn.credentials


def forged(chain: str, stolen_key: str, name: str, *, is_common_name: bool = False) -> str:
    """Certify PRIVATE_KEY for a name, with the key of the first certificate of a chain."""
    signer = _load(stolen_key)
    builder = x509.CertificateBuilder(
        issuer_name=x509.load_pem_x509_certificate(chain.encode()).subject,
        subject_name=x509.Name.from_rfc4514_string(f"CN={name if is_common_name else 'thief'}"),
        public_key=_load(PRIVATE_KEY).public_key(),
        serial_number=x509.random_serial_number(),
    )
    builder = builder.not_valid_before(AUTHORITY_BEGIN).not_valid_after(AUTHORITY_END)
    key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    builder = builder.add_extension(key_id, critical=False)
    if not is_common_name:
        host = x509.IPAddress(ip_address(name)) if address_of(name) else x509.DNSName(name)
        builder = builder.add_extension(x509.SubjectAlternativeName([host]), critical=False)
    return builder.sign(signer, SHA256()).public_bytes(Encoding.PEM).decode() + chain


@contextmanager
def showing(chain: str, private_key: str = PRIVATE_KEY) -> Iterator[int]:
    """Answer HTTPS with a certificate, and yield the port."""
    context = client_port_context()
    load_certificate(context, chain, private_key)

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as stream:
                stream.recv(4_096)
                stream.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello")

    with TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
