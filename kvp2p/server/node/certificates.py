"""The certificate of this node, and who may have a link to it.

Decides: when the certificate is renewed, whether a member may have a link, and when the leader
replaces the signing key.
Keeps true:
* Each link has TLS with certificates on both sides.
* A renewal ends no link and no process. Gateways and the api process read the new certificate from
  the store.
In and out: system rows in. The certificate and the admissions of new members go into the store.
"""

import secrets
import ssl
import time
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final

import structlog
import trio
from msgspec import structs

from kvp2p.atomic_file import replace_atomically
from kvp2p.core.data.admission import (
    ADMITTED_PREFIX,
    AUTHORITY_KEY,
    Authority,
    Credentials,
    admitted_key,
    admitted_node,
    admitted_with,
    decode_authority,
    key_hash,
)
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, stored_cluster_version
from kvp2p.core.data.edges import SIGNING_KEY, SigningRow, decode_row_value
from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    Ending,
    Operation,
    Outcome,
    Put,
    Tokens,
    refused,
)
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.data.voters import VoterId
from kvp2p.core.errors import StoreError, StoreFormatError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.limits import ADMISSIONS_MAX, WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import Identity, ReadTransaction, system_rows_under
from kvp2p.core.state.system_state import (
    cluster_version_of,
    occasion_for_new_signing_key,
    removed_members_of,
    voters_of,
)
from kvp2p.net.clocks import WallClock
from kvp2p.net.join_messages import EdgeWelcome, Welcome
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.members.handshake import KEY_BYTES, Refusal
from kvp2p.net.members.mesh import Mesh
from kvp2p.net.tcp import PeerCertificate
from kvp2p.net.tls.contexts import last_certificate, link_client_context, link_server_context
from kvp2p.net.tls.names import covered
from kvp2p.path_checks import exists
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.config import CA_FILE, NodeConfig
from kvp2p.runtime.ipc.pending_requests import OutcomeWaiter
from kvp2p.server.node.admissions import Admissions
from kvp2p.server.node.member_driver import MS, MemberDriver
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.version import CLUSTER_VERSIONS

# How often the node looks whether it must renew its certificate, or ask for its admission.
CHECK_SECONDS: Final = 1.0
# A certificate is valid for 14 days, and renewed when 7 of them are over.
RENEW_SECONDS_BEFORE_END: Final = 7 * 86_400
VALID_SECONDS_MAX: Final = 15 * 86_400

_covered: Final = lru_cache(maxsize=2)(covered)  # called each second, with the same names

log = structlog.get_logger("kvp2p.certificates")


def edge_credentials(store: LmdbStore, config: NodeConfig, *, follows_address: bool) -> Credentials:
    """Return the credentials of an edge, with a new certificate if its settings have a new name.

    A new certificate has a new authority. That stops all clients with the old `ca.pem`, also those
    that use a host name. So an automatic change of the address causes no new certificate.
    """
    with store.read() as txn:
        credentials = _credentials_of(txn, config)
        node = txn.identity.node
    missing = config.names_missing_in(credentials.names)
    is_found = follows_address and config.host not in (config.advertise, *config.certificate_names)
    if is_found and missing == [config.host]:
        advice = "for HTTPS to it, add it to certificate_names, and give clients the new ca.pem"
        log.info("certificate_lacks_address", address=config.host, check=advice)
    elif missing:
        from kvp2p.net.tls.authority import issue_for_edge

        issued = issue_for_edge(node, credentials.private_key, config.names)
        credentials = structs.replace(credentials, certificate=issued.chain, names=issued.names)
        with store.write(may_use_reserve=True) as txn:
            txn.set_credentials(credentials)
        log.warning("ca_file_replaced", names=missing, check="give HTTPS clients the new ca.pem")
    _write_ca_file(last_certificate(credentials.certificate))
    return credentials


def certificate_gauges(credentials: Credentials) -> dict[str, int]:
    """Return the metrics of the certificate of a member or an edge."""
    return {"kvp2p_node_certificate_expiry_timestamp_seconds": credentials.expires_at}


class Certificates:
    """The certificate of a member, and the rules for its links. It implements `LinkSecurity`."""

    def __init__(
        self,
        store: LmdbStore,
        identity: Identity,
        config: NodeConfig,
        clock: WallClock,
        audit: AuditLog,
    ) -> None:
        self._store = store
        self._names = config.names
        self._clock = clock
        self._identity = identity
        self._admissions = Admissions(store, clock, audit, self._submit)
        self.driver: MemberDriver | None = None  # set by the node, unless it takes a roll call
        with store.read() as txn:
            self._has_rows = _has_rows(txn)
            self.credentials = _credentials_of(txn, config)
            authority = _authority_row(txn) or self.credentials.authority
        if self._needs_renewal(authority):
            self._renew(authority)
        _write_ca_file(self._authority.certificate)  # it may be missing after a restore
        self._use()

    @property
    def _authority(self) -> Authority:
        """The authority that has issued the certificate of this node."""
        authority = decode_authority(self.credentials.authority)
        assert authority is not None, "only a valid authority issues a certificate"
        return authority

    def gauges(self) -> dict[str, int]:
        return certificate_gauges(self.credentials)

    async def _renew_if_due(self) -> bool:
        """Return whether the certificate was renewed."""
        try:
            with self._store.read() as txn:
                authority = _authority_row(txn) or self.credentials.authority
            if self._needs_renewal(authority):
                await trio.to_thread.run_sync(self._renew, authority)
                return True
        except StoreError as error:  # for example a full disk; the next check tries again
            log.warning("certificate_not_renewed", reason=str(error))
        return False

    def _needs_renewal(self, authority: bytes) -> bool:
        present = self.credentials
        left = present.expires_at - self._now()
        return (
            present.authority != authority
            or present.names != _covered(self._names, self._authority.names)
            # A certificate that lasts too long was issued while the clock was ahead. It may not be
            # valid yet.
            or not RENEW_SECONDS_BEFORE_END < left < VALID_SECONDS_MAX
        ) and decode_authority(authority) is not None

    def _renew(self, authority: bytes) -> None:
        """Issue a certificate, and store it.

        If the store fails, nothing changes, and the next check tries again.
        """
        from kvp2p.net.tls.authority import issue

        decoded = decode_authority(authority)
        present = self.credentials
        assert decoded is not None, "`_needs_renewal` has checked it"
        issued = issue(
            decoded,
            present.cluster_key,
            self._identity.node,
            present.private_key,
            self._names,
            self._now(),
        )
        renewed = structs.replace(
            present,
            certificate=issued.chain,
            expires_at=issued.expires_at,
            names=issued.names,
            authority=authority,
        )
        with self._store.write(may_use_reserve=True) as txn:
            txn.set_credentials(renewed)
        self.credentials = renewed
        log.info("certificate_issued", expires_at=renewed.expires_at)
        _write_ca_file(self._authority.certificate)

    def _chain_for_links(self) -> str:
        """Return a certificate that members also accept if they have missed a new authority."""
        authority = self._authority
        own = self.credentials
        names = covered(own.names, authority.lasting_names)
        if names == own.names:
            return own.certificate
        from kvp2p.net.tls.authority import CERTIFICATE_DAYS, issue

        node = self._identity.node
        issued_at = own.expires_at - CERTIFICATE_DAYS * 86_400
        return issue(authority, own.cluster_key, node, own.private_key, names, issued_at).chain

    def _now(self) -> float:
        return self._clock.now_ms() / 1_000

    # --- the rules for links

    @property
    def cluster_version(self) -> int:
        """The cluster version that this member has applied."""
        with self._store.read() as txn:
            return cluster_version_of(txn.ignoring_losses())

    @property
    def is_finalized(self) -> bool:
        """Whether the stored row has a version on which this release runs."""
        with self._store.read() as txn:
            row = txn.ignoring_losses().row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY)
            return stored_cluster_version(row) >= CLUSTER_VERSIONS.oldest

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        """Return the settings for a link to a member."""
        with self._store.read() as txn:
            is_known = node is not None and _key_of(txn, node) is not None
        return self._client_context if self._has_rows or is_known else self._strict_context

    def objection(
        self, node: NodeId, certificate: PeerCertificate | None, *, is_dialled: bool
    ) -> Refusal | None:
        """Return why a node may not have a link, or None if it may."""
        if certificate is None:
            return Refusal.NOT_ENCRYPTED
        with self._store.read() as txn:
            admitted = _key_of(txn, node)
        if certificate.name != node.hex():
            return Refusal.NOT_ADMITTED
        if admitted is None and not self._has_rows:
            # This node can rely only on the addresses that it knows. So it must dial itself.
            return None if is_dialled else Refusal.LACKS_ADMISSIONS
        return None if admitted == key_hash(certificate.public_key) else Refusal.NOT_ADMITTED

    async def admit(self, secret: bytes, node: NodeId, public_key: bytes, remote: str) -> Welcome:
        """Admit a new member that has the secret of a join token."""
        await self._admissions.admit_member(secret, node, public_key, remote)
        identity = self._identity
        credentials = self.credentials
        return Welcome(
            identity.cluster, identity.account, credentials.cluster_key, credentials.authority
        )

    async def admit_edge(self, secret: bytes, edge: EdgeRequest, remote: str) -> EdgeWelcome:
        """Admit a new edge that has the secret of a join token."""
        enrolment, outbox = await self._admissions.admit_edge(secret, edge, remote)
        return EdgeWelcome(self._identity.cluster, self._identity.account, enrolment, outbox)

    def unseen_members(self) -> list[NodeId]:
        """Return the members that have joined, but have never started."""
        with self._store.read() as txn:
            rows = islice(system_rows_under(txn, ADMITTED_PREFIX), ADMISSIONS_MAX)
            admitted = {admitted_node(key) for key, row in rows if is_value(row)}
            seen = {member.node for member in txn.members} | removed_members_of(txn)
        return sorted(node for node in admitted - seen if node is not None)

    async def run(self, mesh: Mesh) -> None:
        """Keep the certificate, the links and the signing key valid, until cancelled."""
        while True:
            with self._store.read() as txn:
                self._has_rows = _has_rows(txn)
            if self._has_rows:
                # Close links from the time before this node knew who was admitted.
                mesh.close_links_without_admission()
            if await self._renew_if_due():
                self._use()
            if self.driver is not None and self.driver.machine.shared.leads:
                await self._replace_signing_key()
            await trio.sleep(CHECK_SECONDS)

    async def _replace_signing_key(self) -> None:
        """Write a new signing key if one is due. If the write fails, the next check tries again."""
        with self._store.read() as txn:
            occasion = occasion_for_new_signing_key(txn)
            row = txn.row(SYSTEM_NAMESPACE, SIGNING_KEY)
        if occasion is None or row is None:
            return
        from kvp2p.core.edges.signatures import next_signing_row

        cluster = self._identity.cluster
        key = self.credentials.cluster_key
        present = decode_row_value(row, SigningRow)
        new = next_signing_row(cluster, key, secrets.token_bytes(KEY_BYTES), present, occasion)
        put = Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(new), condition=Condition.VERSION_IS)
        put = structs.replace(put, if_version=row_version(row))
        outcome = await self._submit((put,), acknowledge=Acknowledge.MAJORITY)
        if outcome.ending is Ending.ACKED:
            log.info("signing_key_replaced", generation=new.keys[-1].generation)

    def _use(self) -> None:
        """Use the present certificate for new links."""
        authority = self._authority
        chain = self._chain_for_links()
        private_key = self.credentials.private_key
        self.authority_certificate = authority.certificate  # in PEM
        self.server_context = link_server_context(chain, private_key, trusted=authority.trusted)
        self._client_context = link_client_context(chain, private_key, trusted=authority.trusted)
        # For nodes that may not have been admitted. A removed member still has the keys of the
        # older authorities, so trust only the newest one.
        self._strict_context = link_client_context(
            chain, private_key, trusted=authority.certificate
        )

    async def _submit(
        self,
        operations: tuple[Operation, ...],
        tokens: Tokens = (),
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
    ) -> Outcome:
        """Send a write to the leader, and wait for its outcome."""
        if self.driver is None:  # the member still waits to migrate its store (`roll_call.py`)
            return refused("unavailable", "this member is still starting")
        waiter = OutcomeWaiter()
        deadline_ns = time.monotonic_ns() + WRITE_DEADLINE_MS * MS
        await self.driver.write(operations, deadline_ns, waiter, acknowledge, tokens)
        self.driver.handle_events()
        return await waiter.wait()


def _credentials_of(txn: ReadTransaction, config: NodeConfig) -> Credentials:
    if txn.credentials is None:
        raise StoreFormatError(
            f"the store in {config.directory} has no credentials; restore a backup, or create"
            " a new node with `kvp2p init`"
        )
    return txn.credentials


def _write_ca_file(certificate: str) -> None:
    """Write the file for clients of this node, unless it is the same already.

    It has only the newest authority: a removed member may know the keys of the older ones.
    """
    path = Path(CA_FILE)
    content = certificate.encode()
    try:
        if not exists(path) or path.read_bytes() != content:
            with replace_atomically(path) as file:
                file.write(content)
    except OSError as error:  # for example a full disk; the node itself works without this file
        log.warning("ca_file_not_written", path=str(path.absolute()), reason=str(error))


def _key_of(txn: ReadTransaction, node: NodeId) -> bytes | None:
    """Return the hash of the key with which a member was admitted, or None."""
    return admitted_with(txn.row(SYSTEM_NAMESPACE, admitted_key(node)))


def _has_rows(txn: ReadTransaction) -> bool:
    """Return whether this node knows who was admitted.

    A new member does not, and a restored node does not know who has joined since its backup.
    """
    voters = voters_of(txn)
    node = txn.identity.node
    is_restored = node in voters.nodes() and VoterId(node, txn.disk) not in voters.voter_ids()
    return txn.bootstrapped and not is_restored


def _authority_row(txn: ReadTransaction) -> bytes:
    """Return the stored authority, still encoded. b"" if this node lacks the row."""
    row = txn.row(SYSTEM_NAMESPACE, AUTHORITY_KEY)
    return b"" if row is None or not is_value(row) else row_body(row)
