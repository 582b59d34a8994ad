"""The certificate of this node, and who may have a link to it.

Decides: when the certificate is renewed, and whether a node may have a link.
Keeps true:
* Each link has TLS with certificates on both sides.
* A renewal ends no link and no process. Gateways and the api process read the new certificate from
  the store.
In and out: system rows in. The certificate and the admissions of new nodes go into the store.
"""

from __future__ import annotations

import ssl
import time
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Final

import structlog
import trio

from kvp2p.core.data.admission import (
    ADMITTED_PREFIX,
    AUTHORITY_KEY,
    Authority,
    admission_by_token,
    admitted_key,
    admitted_node,
    admitted_with,
    decode_authority,
    join_token_key,
    join_token_terms,
    key_hash,
)
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value
from kvp2p.core.data.operations import Ending, Operation, Outcome, Tokens, refused
from kvp2p.core.data.system_rows import decode_token, token_key
from kvp2p.core.data.voters import VoterId
from kvp2p.core.errors import RemoteProtocolError, RequestError, StoreError, StoreFormatError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.limits import ADMISSIONS_MAX, WRITE_DEADLINE_MS
from kvp2p.core.transaction.store_port import Identity, ReadTransaction, system_rows_under
from kvp2p.core.transaction.system_state import removed_members_of, voters_of
from kvp2p.net.addresses import plain_address
from kvp2p.net.clocks import WallClock
from kvp2p.net.handshake import Refusal
from kvp2p.net.mesh import Mesh
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.net.tcp import PeerCertificate
from kvp2p.net.tls.contexts import link_client_context, link_server_context
from kvp2p.server.audit.audit_log import JOIN_MEMBER, OUTCOMES, AuditLog
from kvp2p.server.config import CA_FILE, NodeConfig
from kvp2p.server.node.replica_driver import MS, ReplicaDriver
from kvp2p.server.tokens.token_limits import is_allowed
from kvp2p.server.unix_socket.node_client import OutcomeWaiter
from kvp2p.store.atomic_file import replace_atomically
from kvp2p.store.lmdb_store import LmdbStore

# How often the node looks whether it must renew its certificate, or ask for its admission.
CHECK_SECONDS: Final = 1.0
# A certificate is valid for 14 days, and renewed when 7 of them are over.
RENEW_SECONDS_BEFORE_END: Final = 7 * 86_400
VALID_SECONDS_MAX: Final = 15 * 86_400
_USED: Final = (
    "the join token was used already, or has expired: it works once, and for an hour. Create a new "
    "one with `kvp2p join-token create`"
)
_PARENT_ENDED: Final = refused(
    "unauthorized",
    "the token that created the join token is revoked, or has expired. Create a new join token "
    "with `kvp2p join-token create`",
)
_TRY_AGAIN: Final = "Try again. If the join token is then refused, create a new one"

log = structlog.get_logger("kvp2p.certificates")


class Certificates:
    """The certificate of a node, and the rules for its links. It implements `LinkSecurity`."""

    def __init__(
        self,
        store: LmdbStore,
        identity: Identity,
        config: NodeConfig,
        clock: WallClock,
        audit: AuditLog,
    ) -> None:
        self._store = store
        self._identity = identity
        self._names = config.names
        self._clock = clock
        self._audit = audit
        self.driver: ReplicaDriver | None = None  # set by the node before the mesh starts
        self._warnings = RateLimitedLog()  # any machine can send join requests
        with store.read() as txn:
            credentials, authority = txn.credentials, _authority_row(txn)
            self._has_rows = _has_rows(txn)
        if credentials is None:
            raise StoreFormatError(
                f"the store in {config.directory} has no credentials; restore a backup, or create"
                " a new node with `kvp2p init`"
            )
        self.credentials = credentials
        authority = authority or credentials.authority
        if self._needs_renewal(authority):
            self._renew(authority)
        self._use()
        self._write_ca_file()  # it may be missing, for example after a restore

    @property
    def _authority(self) -> Authority:
        """The authority that has issued the certificate of this node."""
        authority = decode_authority(self.credentials.authority)
        assert authority is not None, "only a valid authority issues a certificate"
        return authority

    # --- the rules for links

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        """Return the settings for a link to a node."""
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

    async def admit(
        self, secret: bytes, node: NodeId, public_key: bytes, remote: str
    ) -> list[bytes]:
        """Admit a new node that has the secret of a join token."""
        self._audit.require_room()
        address = plain_address((remote.rpartition(":")[0].strip("[]"),))
        outcome = await self._use_join_token(secret, node, public_key, address)
        self._audit.record(
            JOIN_MEMBER,
            OUTCOMES[outcome.ending],
            address=address,
            subject=node.hex(),
        )
        if outcome.ending is Ending.ACKED:
            log.info("node_admitted", node_id=node.hex(), remote=remote)
            identity, credentials = self._identity, self.credentials
            return [
                identity.cluster,
                identity.account,
                credentials.cluster_key,
                credentials.authority,
            ]
        self._warnings.warn("join_refused", outcome.code, node_id=node.hex(), remote=remote)
        if outcome.code == "precondition_failed":
            raise RequestError("bad_request", _USED)
        if outcome.code in {"unauthorized", "address_not_allowed", "member_limit"}:
            raise RequestError(outcome.code, outcome.message)
        raise RequestError(outcome.code, f"{outcome.message}. {_TRY_AGAIN}")

    async def _use_join_token(
        self, secret: bytes, node: NodeId, public_key: bytes, address: str
    ) -> Outcome:
        """Admit a node, if the parent of its join token could be used now from this address."""
        caught_up = await self._submit(())  # this node may lack the join token, or its parent
        if caught_up.ending is not Ending.ACKED:
            return caught_up
        with self._store.read() as txn:
            terms = join_token_terms(txn.row(SYSTEM_NAMESPACE, join_token_key(secret)))
            if terms is None:
                return refused("precondition_failed", _USED)
            parent_hash = terms.parent
            row = txn.row(SYSTEM_NAMESPACE, token_key(parent_hash))
        if parent_hash:
            try:
                parent = decode_token(token_key(parent_hash), (row or b"")[ROW_HEAD_BYTES:])
            except RemoteProtocolError:
                return _PARENT_ENDED
            if 0 < parent.expires_at <= self._now():
                return _PARENT_ENDED
            if parent.addresses and not is_allowed(parent.addresses, address):
                return refused(
                    "address_not_allowed",
                    f"the token that created the join token must not be used from {address}. "
                    "Create the join token with a token that this machine may use",
                )
        tokens = (parent_hash,) if parent_hash else ()
        write = admission_by_token(secret, node, public_key, no_vote=terms.no_vote)
        return await self._submit(write, tokens)

    def unseen_members(self) -> list[NodeId]:
        """Return the nodes that have joined, but have never started."""
        with self._store.read() as txn:
            rows = islice(system_rows_under(txn, ADMITTED_PREFIX), ADMISSIONS_MAX)
            admitted = {admitted_node(key) for key, row in rows if is_value(row)}
            seen = {one.node for one in txn.members} | removed_members_of(txn)
        return sorted(node for node in admitted - seen if node is not None)

    def gauges(self) -> dict[str, int]:
        return {"kvp2p_node_certificate_expiry_timestamp_seconds": self.credentials.expires_at}

    # --- renewal

    async def run(self, mesh: Mesh) -> None:
        """Renew the certificate in time, until cancelled."""
        while True:
            try:
                await self._check(mesh)
            except StoreError as error:  # for example a full disk; the next check tries again
                log.warning("certificate_not_renewed", reason=str(error))
            await trio.sleep(CHECK_SECONDS)

    async def _check(self, mesh: Mesh) -> None:
        with self._store.read() as txn:
            self._has_rows = _has_rows(txn)
            authority = _authority_row(txn) or self.credentials.authority
        if self._has_rows:
            # Close links from the time before this node knew who was admitted.
            mesh.close_links_without_admission()
        if self._needs_renewal(authority):
            await trio.to_thread.run_sync(self._renew, authority)
            self._use()

    def _needs_renewal(self, authority: bytes) -> bool:
        present = self.credentials
        left = present.expires_at - self._now()
        return (
            present.authority != authority
            or present.names != self._names
            # It would last too long if the clock was ahead when it was issued. Then it may not be
            # valid yet.
            or not RENEW_SECONDS_BEFORE_END < left < VALID_SECONDS_MAX
        ) and decode_authority(authority) is not None

    def _renew(self, authority: bytes) -> None:
        """Issue a certificate, and store it.

        If the store fails, nothing changes, and the next check tries again.
        """
        from kvp2p.net.tls.authority import issue

        decoded, present = decode_authority(authority), self.credentials
        assert decoded is not None, "`_needs_renewal` has checked it"
        issued = issue(
            decoded,
            present.cluster_key,
            self._identity.node,
            present.private_key,
            self._names,
            self._now(),
        )
        renewed = replace(
            present,
            certificate=issued.chain,
            expires_at=issued.expires_at,
            names=self._names,
            authority=authority,
        )
        with self._store.write(may_use_reserve=True) as txn:
            txn.set_credentials(renewed)
        self.credentials = renewed
        log.info("certificate_issued", expires_at=renewed.expires_at)
        self._write_ca_file()

    def _write_ca_file(self) -> None:
        """Write the file for clients of this node, unless it is the same already.

        It has only the newest authority: a removed member may know the keys of the older ones.
        """
        path, content = Path(CA_FILE), self._authority.certificate.encode()
        try:
            if not path.exists() or path.read_bytes() != content:
                with replace_atomically(path) as file:
                    file.write(content)
        except OSError as error:  # for example a full disk; the node itself works without this file
            log.warning("ca_file_not_written", path=str(path.absolute()), reason=str(error))

    def _use(self) -> None:
        """Use the present certificate for new links."""
        authority = self._authority
        material = (self.credentials.certificate, self.credentials.private_key)
        self.authority_certificate = authority.certificate  # in PEM
        self.server_context = link_server_context(*material, authority.trusted)
        self._client_context = link_client_context(*material, authority.trusted)
        # For nodes that may not have been admitted. A removed member still has the keys of the
        # older authorities, so trust only the newest one.
        self._strict_context = link_client_context(*material, authority.certificate)

    def _now(self) -> float:
        return self._clock.now_ms() / 1_000

    async def _submit(self, operations: tuple[Operation, ...], tokens: Tokens = ()) -> Outcome:
        """Send a write to the leader, and wait for its outcome."""
        assert self.driver is not None, "the node has set it"
        waiter = OutcomeWaiter()
        deadline_ns = time.monotonic_ns() + WRITE_DEADLINE_MS * MS
        await self.driver.write(operations, deadline_ns, waiter, tokens=tokens)
        self.driver.handle_events()
        return await waiter.wait()


def _key_of(txn: ReadTransaction, node: NodeId) -> bytes | None:
    """Return the hash of the key with which a node was admitted, or None."""
    return admitted_with(txn.row(SYSTEM_NAMESPACE, admitted_key(node)))


def _has_rows(txn: ReadTransaction) -> bool:
    """Return whether this node knows who was admitted.

    A new member does not, and a restored node does not know who has joined since its backup.
    """
    voters, node = voters_of(txn), txn.identity.node
    is_restored = node in voters.nodes() and VoterId(node, txn.disk) not in voters.voter_ids()
    return txn.bootstrapped and not is_restored


def _authority_row(txn: ReadTransaction) -> bytes:
    """Return the stored authority, still encoded. b"" if this node lacks the row."""
    row = txn.row(SYSTEM_NAMESPACE, AUTHORITY_KEY)
    return b"" if row is None or not is_value(row) else row[ROW_HEAD_BYTES:]
