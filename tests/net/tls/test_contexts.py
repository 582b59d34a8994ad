"""The TLS settings of the data port."""

import ssl

from kvp2p.net.tls.contexts import client_port_context


def test_client_cannot_start_a_second_handshake_on_its_connection() -> None:
    assert client_port_context().options & ssl.OP_NO_RENEGOTIATION
