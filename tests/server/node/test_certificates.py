"""`Certificates`: who may have a link to a node, and when a node renews its certificate."""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn
from unittest.mock import AsyncMock

import pytest
import trio

from kvp2p.core.data.admission import (
    AUTHORITY_KEY,
    JoinTerms,
    admission,
    admitted_key,
    decode_authority,
    encode_authority,
    join_token_key,
)
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.errors import RequestError, StoreFormatError, StoreFull
from kvp2p.core.ids import DISK_BYTES, SYSTEM_NAMESPACE, DiskId, NodeId, Version
from kvp2p.core.state.apply import mark_restored
from kvp2p.net.clocks import WallClock
from kvp2p.net.members.handshake import Refusal
from kvp2p.net.tcp import PeerCertificate
from kvp2p.net.tls.authority import create_authority, create_private_key, public_key_of
from kvp2p.runtime.config import load_config
from kvp2p.server.node import certificates as module
from kvp2p.server.node.certificates import Certificates
from kvp2p.server.offline.data_directory import Created, create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.meta import CREDENTIALS
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.net.tls.connections import connect
from tests.runtime.audit.logs import opened as audit_log
from tests.server.offline.members import member_of
from tests.waiting import wait_until

OTHER = NodeId(b"o" * 16)
OTHER_KEY = public_key_of(create_private_key())
DAY_MS = 86_400_000


@pytest.fixture
def first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Created:
    created = create_cluster(tmp_path / "n1", "n1")
    monkeypatch.chdir(created.directory)  # as the processes of a node do
    return created


@contextmanager
def opened(created: Created, clock: WallClock | None = None) -> Iterator[Certificates]:
    config = load_config(created.directory / "kvp2p.toml")
    with LmdbStore.open(created.directory / "store") as store:
        with store.read() as txn:
            identity = txn.identity
        with audit_log(created.directory) as audit:
            yield Certificates(store, identity, config, clock or WallClock(None), audit)


def put(created: Created, key: bytes, value: bytes) -> None:
    """Store a system row, as if it had arrived from the leader."""
    row = encode_row(Kind.VALUE, value, None, 0, Version(b"\xff" * 20))
    with LmdbStore.open(created.directory / "store") as store, store.write() as txn:
        txn.put_row(SYSTEM_NAMESPACE, key, row)


def incoming(
    certificates: Certificates, node: NodeId, certificate: PeerCertificate | None
) -> Refusal | None:
    """Return why a node may not open a link."""
    return certificates.objection(node, certificate, is_dialled=False)


def shown(node: NodeId, key: bytes = OTHER_KEY) -> PeerCertificate:
    return PeerCertificate(node.hex(), key, b"")


def test_link_needs_the_key_with_which_the_cluster_has_admitted_the_node(first: Created) -> None:
    admitted = admission(OTHER, OTHER_KEY)
    put(first, admitted.key, admitted.value)
    with opened(first) as certificates:
        assert incoming(certificates, OTHER, shown(OTHER)) is None
        # A removed member can issue certificates for any node, but only with keys of its own.
        for certificate in (
            shown(OTHER, public_key_of(create_private_key())),
            shown(first.node_id),
            shown(NodeId(b"x" * 16)),
        ):
            assert incoming(certificates, OTHER, certificate) is Refusal.NOT_ADMITTED
        stranger = NodeId(b"x" * 16)
        assert incoming(certificates, stranger, shown(stranger)) is Refusal.NOT_ADMITTED
        assert incoming(certificates, OTHER, None) is Refusal.NOT_ENCRYPTED


def test_new_member_links_only_to_nodes_that_it_dials_until_it_has_the_rows(
    first: Created, tmp_path: Path
) -> None:
    with opened(member_of(first, tmp_path / "n2")) as certificates:
        assert certificates.objection(OTHER, shown(OTHER), is_dialled=True) is None
        assert incoming(certificates, OTHER, shown(OTHER)) is Refusal.LACKS_ADMISSIONS
        assert incoming(certificates, OTHER, shown(first.node_id)) is Refusal.NOT_ADMITTED
        assert incoming(certificates, OTHER, None) is Refusal.NOT_ENCRYPTED


def test_restored_node_links_to_nodes_that_have_joined_since_its_backup(first: Created) -> None:
    with opened(first) as certificates:
        assert incoming(certificates, OTHER, shown(OTHER)) is Refusal.NOT_ADMITTED
    with LmdbStore.open(first.directory / "store") as store, store.write() as txn:
        mark_restored(txn, DiskId(b"d" * DISK_BYTES))
    with opened(first) as certificates:
        assert certificates.objection(OTHER, shown(OTHER), is_dialled=True) is None
        assert incoming(certificates, OTHER, shown(OTHER)) is Refusal.LACKS_ADMISSIONS


def test_new_member_trusts_only_the_newest_authority(first: Created, tmp_path: Path) -> None:
    """A removed member may have the key of an older one."""
    with opened(first) as certificates:
        row, key = certificates.credentials.authority, certificates.credentials.cluster_key
    older = decode_authority(row)
    newer = create_authority(first.cluster_id, key, time.time(), replaced=older)
    put(first, AUTHORITY_KEY, encode_authority(newer))
    with opened(first):
        assert first.ca_file.read_text() == newer.certificate
    for created, count in ((first, 2), (member_of(first, tmp_path / "n2"), 1)):
        with opened(created) as certificates:
            context = certificates.client_context(OTHER)
            assert len(context.get_ca_certs()) == count


@pytest.mark.parametrize("value", [b"", b"{}", b'{"key":""}', b'{"key":5}', b'{"key":"xy"}', b"[]"])
def test_damaged_admission_admits_nobody(value: bytes, first: Created) -> None:
    put(first, admitted_key(OTHER), value)
    with opened(first) as certificates:
        assert incoming(certificates, OTHER, shown(OTHER)) is Refusal.NOT_ADMITTED


def test_certificate_is_renewed_when_half_of_its_time_is_over(first: Created) -> None:
    with opened(first) as certificates:
        original = certificates.credentials
    for days, is_renewed in ((6, False), (8, True), (400, True)):
        with opened(first, WallClock(days * DAY_MS)) as certificates:
            renewed = certificates.credentials.expires_at > original.expires_at
            assert renewed is is_renewed
            assert certificates.credentials.private_key == original.private_key
    with opened(first) as certificates:  # the clock was ahead, and is right again
        ends_in = certificates.credentials.expires_at - time.time()
        assert 13 * 86_400 < ends_in < 15 * 86_400


def test_renewal_is_repeated_after_the_disk_was_full(
    first: Created, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> NoReturn:
        raise StoreFull("the disk is full")

    with opened(first) as certificates:
        original = certificates.credentials
        authority = encode_authority(create_authority(first.cluster_id, original.cluster_key, 0))
        with monkeypatch.context() as patched:
            patched.setattr(StoreWriteTransaction, "set_credentials", fail)
            with pytest.raises(StoreFull):
                certificates._renew(authority)
        assert certificates.credentials == original
        assert certificates._needs_renewal(authority)


async def test_nobody_joins_if_the_log_must_have_it_and_cannot_be_written(
    first: Created, tmp_path: Path
) -> None:
    with (
        opened(first) as certificates,
        audit_log(tmp_path, to="file:/dev/full", when_full="stop_writes") as log,
    ):
        wait_until(lambda: log._failure)
        certificates._admissions._audit = log
        with pytest.raises(RequestError) as caught:
            await certificates.admit(bytes(32), OTHER, OTHER_KEY, "10.0.0.1:5")
    assert caught.value.code == "audit_log_unavailable"


def test_missing_ca_file_is_written_again_and_a_full_disk_does_no_harm(
    first: Created, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = first.ca_file.read_text()
    first.ca_file.unlink()
    with opened(first):
        assert first.ca_file.read_text() == known
    first.ca_file.unlink()
    monkeypatch.setattr(module, "replace_atomically", _disk_full)
    with opened(first) as certificates:
        assert certificates.server_context is not None
    assert not first.ca_file.exists()


def _disk_full(path: Path) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)


def test_new_authority_or_another_host_name_gives_a_new_certificate(first: Created) -> None:
    with opened(first) as certificates:
        original = certificates.credentials
    settings = first.directory / "kvp2p.toml"
    settings.write_text('certificate_names = ["10.1.2.3", "kv.example"]\n')
    with opened(first) as certificates:
        named = certificates.credentials
        assert "10.1.2.3" in named.names
        assert "kv.example" not in named.names, "the authority does not vouch for it"
        assert named.certificate != original.certificate
    assert (first.directory / "ca.pem").read_text().count("BEGIN") == 1
    with opened(first) as certificates:
        assert certificates.credentials == named, "nothing has changed since"
        authority = create_authority(first.cluster_id, named.cluster_key, 0)
    put(first, AUTHORITY_KEY, encode_authority(authority))
    with opened(first) as certificates:
        assert certificates.credentials.authority == encode_authority(authority)
        assert certificates.authority_certificate == authority.certificate


def test_store_without_credentials_is_rejected(first: Created) -> None:
    with LmdbStore.open(first.directory / "store") as store, store.write() as txn:
        txn.tables.delete(META, CREDENTIALS.name)
    with pytest.raises(StoreFormatError, match="has no credentials"), opened(first):
        pass


async def test_member_that_has_missed_an_added_name_still_gets_links(first: Created) -> None:
    (first.directory / "kvp2p.toml").write_text('certificate_names = ["kv.example"]\n')
    with opened(first) as away:
        own, old = away.credentials, (away.server_context, away.client_context(None))
    authority = decode_authority(own.authority)
    for _ in range(2):
        authority = create_authority(
            first.cluster_id, own.cluster_key, 0, authority, names=["kv.example"]
        )
        put(first, AUTHORITY_KEY, encode_authority(authority))
        with opened(first) as present:
            assert "kv.example" in present.credentials.names
            for ends in ((present.server_context, old[1]), (old[0], present.client_context(None))):
                for end in await connect(*ends):
                    end.close()


async def test_join_token_with_a_critical_field_admits_nobody(first: Created) -> None:
    terms = JoinTerms(unknown=(("only_from", '"10.0.0.0/8"'),))
    put(first, join_token_key(bytes(32)), encode_value(terms))

    async def read_index(*_: object) -> Outcome:
        await trio.lowlevel.checkpoint()
        return Outcome(Ending.ACKED)

    with opened(first) as certificates:
        certificates._admissions._submit = read_index
        with pytest.raises(RequestError, match=r"the join token .*'only_from'.*upgrade"):
            await certificates.admit(bytes(32), OTHER, OTHER_KEY, "10.0.0.1:5")


async def test_join_whose_write_may_be_stored_is_not_called_unavailable(first: Created) -> None:
    """A new member repeats its request after `unavailable`."""
    with opened(first) as certificates:
        for ending, code in ((Ending.REFUSED, "unavailable"), (Ending.UNKNOWN, "outcome_unknown")):
            certificates._admissions._submit = AsyncMock(return_value=Outcome(ending, "no_leader"))
            with pytest.raises(RequestError) as caught:
                await certificates.admit(bytes(32), OTHER, OTHER_KEY, "10.0.0.1:5")
            assert caught.value.code == code
