"""Edges of this release among the members and edges of later ones [E12]."""

import json
from typing import Any

import pytest
from msgspec import convert, msgpack, structs

from kvp2p.core.data import cluster_version
from kvp2p.core.data.cluster_version import (
    CLUSTER_VERSION_KEY,
    cluster_version_put,
    decode_cluster_version,
)
from kvp2p.core.data.edges import edge_key
from kvp2p.core.data.operations import Delete, Ending, Put
from kvp2p.core.data.row import Kind, encode_row, row_body
from kvp2p.core.data.sites import Rights, site_key
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.edges import events, messages
from kvp2p.core.edges.connection import dialler_context, listener_context, protocol_mismatch
from kvp2p.core.edges.edge.links import Links
from kvp2p.core.edges.messages import (
    Challenge,
    Delta,
    EdgeCertificate,
    EdgeMessage,
    EdgeProof,
    EdgeReport,
    Goodbye,
    PassReport,
    Push,
    Renewal,
    SignedDocument,
    UnknownMessage,
    WriteRequest,
    WriteResponse,
    decode_frame,
    decode_message,
    decode_signed,
    encode,
    encode_body,
)
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.edges.publisher.streams import holding_of, state_digest
from kvp2p.core.edges.signatures import (
    SIGNATURE_BYTES,
    PrivateKey,
    Purpose,
    context,
    is_signed,
    next_signing_row,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId, Version
from kvp2p.core.limits import (
    EDGE_FIRST_BYTES_MAX,
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_PATTERNS_MAX,
    NAMESPACE_TITLE_CHARS_MAX,
)
from kvp2p.core.state.key_range_hashes import run_digest
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.wire import cbor
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.reads.watch import EventKind, Watch
from kvp2p.version import CLUSTER_VERSIONS, EDGE_PROTOCOLS, VersionRange, __version__
from tests.core.edges.world import CLUSTER, MENU, SECRETS, EdgeNode, Node, World
from tests.simulator.features.edges.later_release import (
    LATER_MESSAGE,
    LATER_PROTOCOLS,
    LATER_VALUE,
    LaterPublisher,
    grown,
    grown_type,
)

PUT = Put(MENU, b"k", b"v")
NEXT = EDGE_PROTOCOLS.newest + 1
FAR_AHEAD = VersionRange(NEXT, NEXT + 1)


def system_row_at(edge: EdgeNode, key: bytes) -> bytes | None:
    with edge.store.read() as txn:
        return txn.row(SYSTEM_NAMESPACE, key)


def rejections(*nodes: Node) -> list[object]:
    return [x.fields["reason"] for node in nodes for x in node.noticed("edge_link_rejected")]


def mismatches(node: Node) -> set[object]:
    return {notice.fields["reason"] for notice in node.noticed("edge_protocol_mismatch")}


def certifying(**changes: object) -> type[PublisherMachine]:
    """Return a publisher that changes the JSON of each certificate."""

    class Publisher(PublisherMachine):
        def _sign(self, covered: bytes, document: SignedDocument) -> bytes:
            body = encode_body(document)
            if isinstance(document, EdgeCertificate):
                body = body[:1] + json.dumps(json.loads(body[1:]) | changes).encode()
            return self._key.sign(covered, body)

    return Publisher


# --- rows


def test_edges_store_any_cluster_version_and_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_version(version: int) -> None:
        with monkeypatch.context() as members:
            members.setattr(cluster_version, "CLUSTER_VERSIONS", VersionRange(1, version))
            world.write(cluster_version_put(version, world.system_row(CLUSTER_VERSION_KEY)))

    def versions() -> list[int]:
        return [decode_cluster_version(system_row_at(edge, CLUSTER_VERSION_KEY)) for edge in edges]

    world = World()
    set_version(98)
    edges = world.add_site(2)
    assert versions() == [98, 98]
    set_version(99)
    world.run(0.2)
    assert versions() == [99, 99]
    listed = world.put_large(b"key", bytes(100_000))
    world.run(1)
    assert [edge.value(b"key") for edge in edges] == [listed, listed]
    assert [edge.machine.state.counters.snapshots for edge in edges] == [1, 1]


def test_unknown_system_row_is_stored_compared_and_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    key = b"outbox/till"
    for module in ("streams", "holdings", "open_streams"):  # so that each stream has this row
        monkeypatch.setattr(f"kvp2p.core.edges.publisher.{module}.CLUSTER_VERSION_KEY", key)
    world = World()
    world.put(key, b"\xff no JSON", SYSTEM_NAMESPACE)
    relay, behind = world.add_site(2)
    assert system_row_at(behind, key) == world.system_row(key)
    world.put(key, b"changed", SYSTEM_NAMESPACE)
    world.run(25)  # two deltas have the state hash
    assert row_body(system_row_at(behind, key) or b"") == b"changed"
    assert not relay.noticed("edge_diverged") + behind.noticed("edge_diverged")
    counters = behind.machine.state.counters
    part_rows = counters.part_rows
    behind.handle(events.Resync())
    world.run_until(lambda: counters.snapshots == 2)
    assert counters.part_rows == part_rows
    world.write(Delete(SYSTEM_NAMESPACE, key))
    world.run(0.2)
    assert system_row_at(behind, key) is None


@pytest.mark.long
@pytest.mark.parametrize("foreign", [SYSTEM_NAMESPACE, SECRETS], ids=["system", "other"])
@pytest.mark.parametrize("index", range(3))
def test_edge_shows_an_atomic_write_of_which_it_logs_only_a_part(
    foreign: NamespaceId, index: int
) -> None:
    """A later release may commit its own rows with those of a client, in any order."""
    world = World()
    _, edge = world.add_site(2)
    watch = Watch(MENU, b"", skips_existing=True)
    with edge.store.read() as txn:
        watch.read(txn, 0)
    puts = [Put(MENU, key, b"v", is_atomic=True) for key in (b"a", b"b")]
    puts.insert(index, Put(foreign, b"progress", b"1", is_atomic=True))
    version = world.write(*puts)
    world.run(0.2)
    with edge.store.read() as txn:
        groups = [
            [(event.kind, event.key, event.version) for event in group.events]
            for group in watch.read(txn, 0)
        ]
        assert groups == [[(EventKind.PUT, b"a", version), (EventKind.PUT, b"b", version)]]
        assert StoreCheck().go_on(txn).damage == []


# --- signed documents and messages


def test_report_has_the_newest_versions_of_its_edge() -> None:
    world = World()
    world.add_site(2)
    report = world.member.machine.contacts["e1"].report
    assert report.newest_cluster_version == CLUSTER_VERSIONS.newest
    assert report.edge_protocol == EDGE_PROTOCOLS.newest


def test_old_relay_passes_on_all_that_a_later_member_and_a_later_edge_sign() -> None:
    def as_later_edge(_: Node, message: EdgeMessage) -> EdgeMessage:
        if isinstance(message, PassReport):
            body = encode_body(grown(decode_signed(message.signed, EdgeReport)))
            message = PassReport(
                PrivateKey(new.secret).sign(context(Purpose.REPORT, CLUSTER), body)
            )
        return grown(message)

    world = World(publisher_type=LaterPublisher)
    world.put(b"before")
    relay, new = world.add_site(2, is_writable=True)
    new.stop()
    new.start()
    new.filter, new.machine.links.protocols = as_later_edge, LATER_PROTOCOLS
    world.run(70)
    world.cut([new], world.members)
    new.received.clear()
    world.member.received.clear()
    world.put(b"after")
    world.run(31)
    assert (new.upstream, new.has_same_rows()) == ("e0", True)
    contents = [push.signed[SIGNATURE_BYTES + 1 :] for push in new.got(Push)]
    later = {msgpack.decode(x, type=grown_type(Delta)).later for x in contents}
    assert later == {LATER_VALUE}
    (passed,) = {x.signed for x in world.member.got(PassReport) if x.hops}
    assert passed.endswith(encode(LATER_VALUE))
    assert world.member.machine.contacts["e1"].report == decode_signed(passed, EdgeReport)
    assert world.member.machine.contacts["e1"].report.edge_protocol == LATER_PROTOCOLS.newest
    assert relay.outcome(relay.write(PUT)).ending is Ending.ACKED
    assert relay.got(UnknownMessage)
    assert not rejections(world.member, relay, new)


def test_unknown_messages_are_ignored_until_the_allowance_is_used_up() -> None:
    world = World()
    root, other = world.add_site(2)
    for sender, receiver in ((other, root), (root, world.member)):
        for count, expected in (
            (900, []),
            (200, ["it sends too many messages that bring nothing new"]),
        ):
            for _ in range(count):
                sender.send(sender.link_to(receiver), LATER_MESSAGE)
            world.run(0.1)
            assert rejections(receiver) == expected


def test_unknown_message_cannot_begin_a_link() -> None:
    world = World()
    raw = world.raw(world.member)
    raw.send(-1, LATER_MESSAGE)
    world.run(0.1)
    assert "cannot begin with" in raw.got(Goodbye)[0].reason


@pytest.mark.parametrize("array", [[8, "no bytes"], [8], [], ["8"], [-1], [31, 0, b"", True]])
def test_invalid_message_does_not_pass_for_an_unknown_one(array: list[object]) -> None:
    assert decode_frame(encode([200, *array])) == UnknownMessage()
    with pytest.raises(RemoteProtocolError, match="a message is invalid"):
        decode_message(encode(array))


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (b"", "names no edge protocol"),
        (b"\0{}", "names no edge protocol"),
        (b"\1{}", "is invalid"),
        (
            bytes([NEXT]),
            f"protocol {NEXT}, and kvp2p {__version__} supports {EDGE_PROTOCOLS}; upgr",
        ),
    ],
)
@pytest.mark.parametrize("kind", [Delta, messages.RangeDelta, EdgeCertificate, EdgeReport])
def test_protocol_of_a_signed_document_is_checked(kind: type, body: bytes, problem: str) -> None:
    with pytest.raises(RemoteProtocolError, match=problem):
        decode_signed(bytes(SIGNATURE_BYTES) + body, kind)


@pytest.mark.parametrize("is_certificate_later", [False, True])
def test_edge_that_goes_back_starts_with_documents_that_it_cannot_read(
    monkeypatch: pytest.MonkeyPatch, is_certificate_later: bool
) -> None:
    world = World()
    (edge,) = world.add_site(1)
    with monkeypatch.context() as later_release:
        later_release.setattr(messages, "EDGE_PROTOCOLS", FAR_AHEAD)
        later_release.setattr(messages, "DOCUMENT_PROTOCOL", NEXT)
        if is_certificate_later:
            edge.machine.links.renew_early()
        world.put(b"before")
        world.run(15)
        edge.stop()
        world.run(1)
    edge.start()
    assert edge.value(b"before")
    assert (edge.machine.state.certificate is None) == is_certificate_later
    assert not list(edge.machine.tree.kept.after(bytes(20)))
    world.put(b"after")
    world.run_until(edge.has_same_rows)
    assert edge.machine.state.counters.snapshots == 0


# --- certificates


def test_edge_gets_the_stream_of_a_right_that_it_does_not_know() -> None:
    rights = {"write": ["other"], "queue?": ["menu*"]}
    world = World(publisher_type=certifying(rights=rights))
    edges = world.add_site(2, is_writable=True)
    world.put(b"key")
    world.run(0.2)
    for edge in edges:
        assert edge.has_same_rows()
        assert not edge.machine.callers.write_refusal()
        assert not edge.machine.version_problems()
    with edges[1].store.read() as txn:  # so it has the right after an upgrade, also offline
        assert txn.enrolment is not None
        assert b'"queue?"' in txn.enrolment.certificate


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"hours": [9, 17]}, "'hours'"),
        ({"rights": {"write": ["menu*"], "hours": [9, 17]}}, "'rights.hours'"),
        ({"rights": {"write": ["menu*"] * (EDGE_PATTERNS_MAX + 1)}}, "'rights'"),
    ],
)
def test_critical_field_of_a_certificate_disables_only_writes(
    changes: dict[str, Any], named: str
) -> None:
    world = World(publisher_type=certifying(**changes))
    _, edge = world.add_site(2, is_writable=True)
    outcome = edge.outcome(edge.write(PUT))
    (problem,) = edge.machine.version_problems()
    assert named in problem
    assert (outcome.ending, outcome.message) == (Ending.REFUSED, f"{problem}; nothing was applied")
    assert outcome.code == "upgrade_required"
    assert not world.member.got(WriteRequest)
    assert edge.outcome(edge.write()).ending is Ending.ACKED  # a linearizable read
    world.put(b"key")
    world.run(0.2)
    assert (edge.upstream, edge.value(b"key"), edge.machine.unready_reason()) == ("e0", b"v", "")


@pytest.mark.parametrize("names", [["read"], ["queue?"], ["write", "queue?"]])
def test_longest_certificate_leaves_room_in_the_first_message(names: list[str]) -> None:
    patterns = [chr(0x1F600 + at) * NAMESPACE_TITLE_CHARS_MAX for at in range(EDGE_PATTERNS_MAX)]
    while (rights := convert(dict.fromkeys(names, patterns), Rights)).why_invalid():
        patterns.pop()
    world = World()
    world.set_site("till", rights)
    edge = world.add_edge("till")
    world.run(1)
    assert 0 < len(edge.machine.state.enrolment.certificate) < 0.7 * EDGE_FIRST_BYTES_MAX


# --- writes


@pytest.mark.parametrize("key", [site_key("till"), edge_key("till")])
@pytest.mark.parametrize(("name", "code"), [("hours", "upgrade_required"), ("hours?", "")])
def test_member_grants_no_write_by_a_row_with_a_critical_field(
    key: bytes, name: str, code: str
) -> None:
    world = World()
    edge = world.add_edge("till", is_writable=True)
    world.run(1)
    row = json.loads(row_body(world.system_row(key) or b""))
    world.put(key, json.dumps(row | {name: 9}).encode(), SYSTEM_NAMESPACE)
    world.run(15)
    assert edge.outcome(edge.write(PUT)).code == code
    world.put(b"key")
    world.run_until(edge.has_same_rows)


@pytest.mark.parametrize("unknown", ["operations", "acknowledge", "critical"])
def test_member_refuses_a_write_that_it_cannot_read_and_keeps_the_link(unknown: str) -> None:
    def with_option(_: Node, message: EdgeMessage) -> EdgeMessage:
        if not isinstance(message, WriteRequest):
            return message
        operations: Any = cbor.decode(message.operations, EDGE_MESSAGE_BYTES_MAX)
        later: dict[str, Any] = {
            "operations": cbor.encode([[*operations[0], True]]),
            "acknowledge": 99,
            "critical": b"session 7",
        }
        return structs.replace(message, **{unknown: later[unknown]})

    world = World()
    (edge,) = world.add_site(1, is_writable=True)
    edge.filter = with_option
    outcome = edge.outcome(edge.write(Delete(MENU, b"k")))
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "upgrade_required")
    assert not rejections(world.member)


def test_edge_passes_on_an_outcome_with_a_later_code_and_a_further_field() -> None:
    def later_outcome(_: Node, message: EdgeMessage) -> EdgeMessage:
        if not isinstance(message, WriteResponse):
            return message
        fields: Any = cbor.decode(message.outcome, EDGE_MESSAGE_BYTES_MAX)
        later: Any = [fields[0], "closed_today", *fields[2:], [1, b"later"]]
        return structs.replace(message, outcome=cbor.encode(later))

    world = World()
    (edge,) = world.add_site(1, is_writable=True)
    world.member.filter = later_outcome
    outcome = edge.outcome(edge.write(PUT, token=b"unknown"))
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "closed_today")


# --- the protocols of a link


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        ((1, 1), (1, 3), ""),
        ((1, 5), (2, 3), ""),
        ((2, 4), (1, 2), ""),
        ((1, 1), (2, 3), "a supports edge protocol 1, and b supports 2 to 3; upgrade kvp2p on a"),
        ((4, 4), (2, 3), "b supports edge protocol 2 to 3, and a supports 4; upgrade kvp2p on b"),
    ],
)
def test_two_ranges_need_a_common_protocol(
    first: tuple[int, int], second: tuple[int, int], error: str
) -> None:
    assert protocol_mismatch(("a", first), ("b", second)) == error


def test_edge_that_is_too_old_changes_nothing_and_goes_on_after_an_upgrade() -> None:
    world = World()
    (edge,) = world.add_site(1)
    enrolment = edge.machine.state.enrolment
    world.member.machine.protocols = FAR_AHEAD
    world.rotate_key()
    world.put(b"key")
    world.run(10)
    error = protocol_mismatch(("e0", EDGE_PROTOCOLS), ("member", FAR_AHEAD))
    assert error.endswith("upgrade kvp2p on e0")
    assert mismatches(edge) == mismatches(world.member) == {error}
    assert error in edge.machine.link_problem()
    assert not edge.machine.version_problems()
    assert (edge.machine.state.enrolment, edge.value(b"key")) == (enrolment, None)
    edge.machine.links.protocols = LATER_PROTOCOLS
    world.run_until(edge.has_same_rows)
    assert not edge.machine.version_problems()


def test_edge_that_a_relay_still_feeds_says_that_it_cannot_renew() -> None:
    world = World()
    relay, old = world.add_site(2)
    relay.machine.links.protocols, world.member.machine.protocols = LATER_PROTOCOLS, FAR_AHEAD
    old.stop()
    old.start()
    world.run(10)
    assert old.upstream == "e0"
    error = protocol_mismatch(("e1", EDGE_PROTOCOLS), ("member", FAR_AHEAD))
    assert old.machine.version_problems() == [error]


def test_neighbours_without_a_common_protocol_say_so_and_use_a_member() -> None:
    world = World(publisher_type=LaterPublisher)
    old, new = world.add_site(2)
    new.stop()
    new.start()
    new.machine.links.protocols = FAR_AHEAD
    world.put(b"key")
    world.run(40)
    error = protocol_mismatch(("e0", EDGE_PROTOCOLS), ("e1", FAR_AHEAD))
    for edge in (old, new):
        assert mismatches(edge) == {error}
        assert edge.machine.version_problems() == [error]
        assert (edge.upstream, edge.has_same_rows()) == ("member", True)
    old.machine.links.protocols = LATER_PROTOCOLS
    world.run(40)
    assert old.machine.version_problems() == new.machine.version_problems() == []


@pytest.mark.parametrize("kind", [Challenge, EdgeProof])
def test_nobody_can_change_the_protocols_that_an_end_offers(
    monkeypatch: pytest.MonkeyPatch, kind: type[Challenge | EdgeProof]
) -> None:
    def force_older(_: Node, message: EdgeMessage) -> EdgeMessage:
        is_offer = isinstance(message, kind)
        return structs.replace(message, protocols=EDGE_PROTOCOLS) if is_offer else message

    monkeypatch.setattr(Links, "protocols", LATER_PROTOCOLS)
    world = World(publisher_type=LaterPublisher)
    edge = world.add_edge("till")
    edge.filter = world.member.filter = force_older
    world.run(1)
    assert edge.got(Challenge)
    assert not edge.got(Renewal)


# --- what both ends compute


def test_signed_bytes_and_hashes_stay_those_of_protocol_1() -> None:
    """An edge of protocol 1 computes these itself. Never change them while it is supported."""
    tls_key, nonce = b"t" * 32, b"n" * 16
    assert listener_context(CLUSTER, tls_key, (1, 2)) == b"kvp2p listener\0%b%b\1\2" % (
        CLUSTER,
        tls_key,
    )
    assert dialler_context(CLUSTER, tls_key, nonce, (1, 2)) == b"kvp2p dialler\0%b%b%b\1\2" % (
        CLUSTER,
        tls_key,
        nonce,
    )
    purposes = (Purpose.DELTA, Purpose.PART, Purpose.CERTIFICATE, Purpose.REPORT)
    assert [purpose.value for purpose in purposes] == ["delta", "part", "certificate", "report"]
    first = next_signing_row(CLUSTER, bytes(32), bytes(32), None).keys[0]
    covered = b"kvp2p succession\0%b\1%b%b" % (CLUSTER, bytes(8), first.public_key)
    assert is_signed(first.public_key, covered, first.signature)
    row = encode_row(Kind.VALUE, b"v", b"{}", 5, Version(b"1" * 20))
    assert run_digest([(MENU, b"k", row)]).hex() == "427827bc16ba299017fdd63a675d0452"
    with World().store.write() as txn:
        rows = RowJoiner(txn)
        rows.join(MENU, b"k", row)
        rows.finish()
        assert state_digest(txn, [MENU]) == 660_885_114_927_836_908


def test_members_of_all_releases_give_a_site_the_same_stream_and_holding() -> None:
    """Otherwise its edges would part, or take a snapshot at each change of their member."""
    account = AccountId(b"a" * 16)
    named = [
        StoredNamespace(NamespaceId(title.encode().ljust(16)), account, title, 1)
        for title in ("menu", "shop", "sales")
    ]
    rights = Rights(read=("menu*",), write=("shop",), write_only=("sales",))
    holding = holding_of(rights, named, account)
    assert holding.stream.hex() == "fb44d51c20253c8f4eb58cbcb0f7ac57"
    assert holding.digest.hex() == "c0d16417ad31aa16"
