"""The certificate of the data port, and whether the port also answers plain HTTP.

Decides: which certificate the port uses: the files of the operator, or else the certificate in this
node's store.
Keeps true: a renewed certificate is used within a second, without a restart. If the operator's new
files cannot be used, the port keeps the old certificate, and the log says why.
In and out: settings and the node's store in, a TLS context out. The gateways serve with the
context. The api process only reports the expiry and the problem.
"""

import ssl
from pathlib import Path
from typing import Any, Final

import structlog

from kvp2p.core.errors import ConfigError
from kvp2p.net.addresses import is_loopback
from kvp2p.net.tls.contexts import client_port_context, load_certificate, load_certificate_files
from kvp2p.runtime.config import HttpSettings
from kvp2p.store.reads.replica import Replica

HTTPS_REQUIRED: Final = (
    "this port answers only HTTPS: use https:// instead of http://. If the request had a token, "
    "replace the token, because it was sent without encryption"
)
_LOG: Final = structlog.get_logger("kvp2p.certificates")


class PortCertificate:
    """Keeps the certificate in `context` up to date. Call `refresh` every second.

    `is_loaded` is False while the node has no certificate: then only plain HTTP is possible.
    """

    def __init__(self, context: ssl.SSLContext, settings: HttpSettings, replica: Replica) -> None:
        self.context = context
        self.is_loaded = False
        self._replica = replica
        self._plain_http = settings.plain_http
        self._files = (settings.certificate_file, settings.key_file)
        self._seen: object = None  # what the certificate was loaded from, to notice changes
        self._operators = b""  # the certificate that the operator has set
        self.problem = ""  # why the files of the operator cannot be used

    def refresh(self) -> None:
        """Load the certificate if it has changed."""
        certificate, key = self._files
        if certificate is not None and key is not None:
            self._refresh_from_files(Path(certificate), Path(key))
            return
        with self._replica.view() as view:
            credentials = view.transaction.credentials
        if credentials == self._seen:
            return
        self._seen = credentials
        if credentials is not None:
            load_certificate(self.context, credentials.certificate, credentials.private_key)
            self.is_loaded = True

    def _refresh_from_files(self, certificate: Path, key: Path) -> None:
        try:
            # The time of the last change of a file also rises when its permissions change.
            seen = [(path.stat().st_ctime_ns, path.stat().st_ino) for path in (certificate, key)]
        except OSError as error:
            seen = [error.errno]  # type: ignore[list-item]  # only compared
        if seen == self._seen:
            return
        self._seen = seen
        try:
            # Try it first: after an error, a context has lost its old certificate.
            load_certificate_files(client_port_context(), certificate, key)
            load_certificate_files(self.context, certificate, key)
            self.is_loaded = True
            self.problem = ""
            self._operators = certificate.read_bytes()
        except (ConfigError, OSError) as error:
            self.problem = str(error)
            _LOG.error("certificate_unusable", reason=str(error), keeps_old=self.is_loaded)

    def expires_at(self) -> int | None:
        """Return when the certificate in `certificate_file` expires, in unix seconds.

        Return None if this setting is not used.

        This imports a large library, so only the api process may call it.
        """
        if not self._operators:
            return None
        from kvp2p.net.tls.authority import expiry_of

        return expiry_of(self._operators)

    def allows_plain(self, local_address: Any) -> bool:
        """Return whether plain HTTP is allowed on a connection to this address of the machine."""
        if self._plain_http == "loopback":
            return is_loopback(local_address[0])
        return self._plain_http == "always"
