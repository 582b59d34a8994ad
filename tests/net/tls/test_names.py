"""An authority gets no name that its administrator has not asked for."""

import pytest

from kvp2p.core.errors import ConfigError
from kvp2p.net.tls.names import authority_names, is_covered


def test_host_name_never_becomes_a_top_level_domain() -> None:
    assert not is_covered("pay.bank.dev", authority_names(["dev"]))
    with pytest.raises(ConfigError, match="top-level domain"):
        authority_names(["dev", "kv.example.dev"])
