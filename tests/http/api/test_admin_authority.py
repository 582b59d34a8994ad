"""Replacing the certificate authority through the admin API."""

import time
from pathlib import Path

from msgspec import structs

from kvp2p.core.data.admission import AUTHORITY_KEY, decode_authority, encode_authority
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.system_rows import VOTERS_KEY, encode_removed, encode_voters, removed_key
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.net.tls.authority import create_authority
from tests.core.harness import value_row
from tests.http.api.served_api import serving_api

REMOVED = NodeId(b"r" * 16)
INVALID_CHANGES = [
    *({"add_names": [name]} for name in ("", "*", "*.", ".com", "a b", "10.0.0.1", "10.0.0.256")),
    {"add_names": [f"n{number}" for number in range(64)]},
    {"add_names": ["a." * 600]},
    {"remove_names": ["localhost"]},
    {"remove_names": ["unknown.example"]},
    {"names": []},
]


async def test_authority_is_not_replaced_while_a_removed_node_is_a_voter(
    short_tmp_path: Path,
) -> None:
    """A voter gets all data. So it would get the new authority, too."""
    async with serving_api(short_tmp_path) as served:
        older = create_authority(served.identity.cluster, b"k" * 32, time.time())
        rows = {
            AUTHORITY_KEY: encode_authority(older),
            removed_key(REMOVED): encode_removed("n3", 1),
            VOTERS_KEY: encode_voters([VoterId(REMOVED)]),
        }
        with served.node.store.write() as txn:
            # The certificate stays valid, because the api process loads it every second.
            assert txn.credentials is not None
            txn.set_credentials(structs.replace(txn.credentials, cluster_key=b"k" * 32))
            for key, value in rows.items():
                txn.put_row(SYSTEM_NAMESPACE, key, value_row(1, value))
        refused = await served.client.post("/admin/v1/authority/rotate")
        assert refused.status_code == 400
        assert "a removed node is still a voter" in refused.json()["error"]["message"]
        assert served.node.writes == []
        with served.node.store.write() as txn:
            others = encode_voters([VoterId(served.identity.node)])
            txn.put_row(SYSTEM_NAMESPACE, VOTERS_KEY, value_row(2, others))
        for body in INVALID_CHANGES:
            refused = await served.client.post("/admin/v1/authority/rotate", json=body)
            assert refused.status_code == 400, body
        assert (await served.client.post("/admin/v1/authority/rotate")).status_code == 200
        ((put,),) = [write.operations for write in served.node.writes]
        assert isinstance(put, Put)
        assert put.condition is Condition.VERSION_IS, "two rotations at once do not mix"
        newer = decode_authority(put.value)
        assert newer is not None
        assert newer.previous == (older.certificate,)
        assert newer.names == older.names
