"""Makes a cluster of its own from a store that has the rows of another one, the *original*.

Decides: what a restored cluster keeps. It keeps its id, accounts, tokens, namespaces and edges. It
gets a new epoch, cluster key, certificate authority and signing key. It has no member and no join
token of the original.
Keeps true, also while the original runs:
* No link opens between members of the two clusters, because they have different cluster keys.
* The old authority signs the new one, so clients with the old `ca.pem` trust the restored cluster.
* The old signing key signs the new one, but members withhold this until `kvp2p edge adopt`. So a
  rehearsal changes no edge of the original [E8].
In and out: a write transaction and the original's cluster key in; the text of `ca.pem` out.
"""

import secrets
import time
from collections.abc import Callable, Iterator, Sequence

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import (
    ADMITTED_PREFIX,
    AUTHORITY_KEY,
    JOIN_PREFIX,
    Credentials,
    admission,
    decode_authority,
    encode_authority,
)
from kvp2p.core.data.edges import SIGNING_KEY, SigningRow, decode_row_value, signing_occasion
from kvp2p.core.data.operations import Delete, Ending, Operation, Put
from kvp2p.core.data.row import is_value, row_body
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.edges.signatures import PrivateKey, next_signing_row
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import DISK_BYTES, EPOCH_BYTES, SYSTEM_NAMESPACE, DiskId, EpochId
from kvp2p.core.limits import VOTERS_DEFAULT
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import ForkBatch
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.core.state.system_state import settings_of
from kvp2p.net.members.handshake import KEY_BYTES
from kvp2p.net.tls.authority import create_authority, create_private_key, issue, public_key_of
from kvp2p.store.write_transaction import StoreWriteTransaction


def found_restored_cluster(
    txn: StoreWriteTransaction,
    old_cluster_key: bytes,
    names: tuple[str, ...],
    more: Callable[[bytes], Sequence[Operation]],
) -> str:
    """Make the store the only member of a new cluster, and return its authority in PEM.

    The store has a new node id, and the rows and the epoch of the original at some position.
    `names` are the host names and addresses for its certificate. `more` gets the new cluster key,
    and returns further writes. Raises StoreCorrupt if the old key does not belong to these rows.
    """
    cluster = txn.identity.cluster
    node = txn.identity.node
    authority_row = txn.row(SYSTEM_NAMESPACE, AUTHORITY_KEY) or b""
    old_authority = decode_authority(row_body(authority_row))
    old_signing = decode_row_value(txn.row(SYSTEM_NAMESPACE, SIGNING_KEY), SigningRow)
    if (
        old_authority is None
        or old_signing is None
        or PrivateKey(old_cluster_key, old_signing.salt).public_key
        != old_signing.keys[-1].public_key
    ):
        raise StoreCorrupt(
            "the restored data lacks the keys of its cluster, or belongs to another cluster key;"
            " restore another time, or from another archive"
        )
    now = time.time()
    key = secrets.token_bytes(KEY_BYTES)
    private_key = create_private_key()
    authority = create_authority(cluster, key, now, old_authority, old_cluster_key)
    encoded = encode_authority(authority)
    issued = issue(authority, key, node, private_key, names, now)
    txn.set_credentials(
        Credentials(key, private_key, issued.chain, issued.expires_at, issued.names, encoded)
    )
    salt = secrets.token_bytes(KEY_BYTES)
    occasion = signing_occasion(encoded, ())
    signing = next_signing_row(cluster, key, salt, old_signing, occasion, old_cluster_key)

    epoch = EpochId(secrets.token_bytes(EPOCH_BYTES))
    disk = DiskId(secrets.token_bytes(DISK_BYTES))
    clock_ms = int(now * 1_000)
    apply_batch(txn, ForkBatch(epoch, disk, clock_ms))
    new_rows = [
        Put(SYSTEM_NAMESPACE, AUTHORITY_KEY, encoded),
        Put(SYSTEM_NAMESPACE, SIGNING_KEY, system_rows.encode_value(signing)),
        admission(node, public_key_of(private_key)),
    ]
    # The old members go first, because the original may have had as many as the limit allows.
    for operations in (list(_forget_members(txn)), new_rows, more(key)):
        outcome = write_alone(txn, operations, clock_ms)
        assert outcome.ending is Ending.ACKED, outcome.message
    # Each edge then takes a snapshot, wherever it was in the original's log.
    txn.set_log_start(txn.position)
    return authority.certificate


def queuing_edges(txn: ReadTransaction) -> tuple[str, ...]:
    """Return the names of the edges whose sites may queue writes."""
    directory = Directory()
    directory.update(txn)
    return tuple(sorted(name for name, edge in directory.edges.items() if edge.rights.queue))


def _forget_members(txn: ReadTransaction) -> Iterator[Operation]:
    """Yield the writes that remove the original's members and join tokens."""
    for prefix in (ADMITTED_PREFIX, system_rows.REMOVED_PREFIX, JOIN_PREFIX):
        for key, row in system_rows_under(txn, prefix):
            if is_value(row):
                yield Delete(SYSTEM_NAMESPACE, key)
    settings = settings_of(txn)
    if not isinstance(settings.voters, int):
        value = system_rows.encode_settings(structs.replace(settings, voters=VOTERS_DEFAULT))
        yield Put(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, value)
