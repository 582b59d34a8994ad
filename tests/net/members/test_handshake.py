"""The handshake without I/O: who is accepted, and how every attack fails."""

import dataclasses

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.errors import HandshakeRefused, LocalProtocolError
from kvp2p.core.ids import ClusterId, NodeId
from kvp2p.core.limits import HANDSHAKE_BYTES_MAX
from kvp2p.net.members.handshake import Handshake, HandshakePhase, LocalIdentity, refuse
from kvp2p.version import CLUSTER_VERSIONS, VersionRange

KEY = b"k" * 32
SMALL = LocalIdentity(ClusterId(b"c" * 16), NodeId(b"a" * 16), b"small..1", KEY)
GREAT = LocalIdentity(ClusterId(b"c" * 16), NodeId(b"b" * 16), b"great..1", KEY)
NONCES = (b"1" * 32, b"2" * 32)


def pair(dialler: LocalIdentity, acceptor: LocalIdentity) -> tuple[Handshake, Handshake]:
    return Handshake(dialler, True, NONCES[0]), Handshake(acceptor, False, NONCES[1])


def start(handshake: Handshake) -> bytes:
    return sent(handshake.start())


def sent(answer: bytes | None) -> bytes:
    assert answer is not None
    return answer


def prove(dialler: Handshake, acceptor: Handshake) -> None:
    """Exchange messages until both nodes are authenticated."""
    hello = sent(acceptor.receive(start(dialler)))
    proof = sent(acceptor.receive(sent(dialler.receive(hello))))
    assert dialler.receive(proof) is None


def refusal_of(handshake: Handshake, data: bytes) -> HandshakeRefused:
    with pytest.raises(HandshakeRefused) as caught:
        handshake.receive(data)
    return caught.value


@pytest.mark.parametrize(("dials", "accepts"), [(SMALL, GREAT), (GREAT, SMALL)])
def test_two_members_open_a_link_and_the_smaller_id_decides(
    dials: LocalIdentity, accepts: LocalIdentity
) -> None:
    dialler, acceptor = pair(dials, accepts)
    assert acceptor.start() is None
    prove(dialler, acceptor)
    assert dialler.phase is acceptor.phase is HandshakePhase.PROVEN
    assert dialler.version == acceptor.version == CLUSTER_VERSIONS.newest
    decider, other = (dialler, acceptor) if dials is SMALL else (acceptor, dialler)
    assert decider.decides
    assert not other.decides
    assert decider.peer is not None
    assert (decider.peer.node, decider.peer.instance) == (GREAT.node, GREAT.instance)
    assert other.receive(decider.accept()) is None
    assert decider.phase is other.phase is HandshakePhase.OPEN


def test_only_the_deciding_node_can_accept() -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    with pytest.raises(LocalProtocolError):
        dialler.accept()
    prove(dialler, acceptor)
    with pytest.raises(LocalProtocolError):
        acceptor.accept()
    assert refusal_of(dialler, cbor2.dumps([3])).reason == "malformed"


def test_dialler_with_a_wrong_key_receives_only_a_hello() -> None:
    dialler, acceptor = pair(dataclasses.replace(SMALL, key=b"x" * 32), GREAT)
    hello = sent(acceptor.receive(start(dialler)))
    refused = refusal_of(acceptor, sent(dialler.receive(hello)))
    assert refused.reason == "wrong_key"
    assert not refused.by_peer


def test_dialler_refuses_an_acceptor_with_a_wrong_key() -> None:
    dialler, acceptor = pair(SMALL, dataclasses.replace(GREAT, key=b"x" * 32))
    proof = dialler.receive(sent(acceptor.receive(start(dialler))))
    refusal_of(acceptor, sent(proof))
    # Even an acceptor that ignores this refusal can only send a proof with the wrong key.
    acceptor.phase = HandshakePhase.PROVEN
    assert refusal_of(dialler, acceptor._proof(by_dialler=False)).reason == "wrong_key"


def test_replayed_messages_of_a_dialler_are_refused() -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    hello = start(dialler)
    proof = sent(dialler.receive(sent(acceptor.receive(hello))))
    acceptor.receive(proof)
    later = Handshake(GREAT, False, b"3" * 32)
    later.receive(hello)
    assert refusal_of(later, proof).reason == "wrong_key"


def test_replayed_messages_of_an_acceptor_are_refused() -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    hello = sent(acceptor.receive(start(dialler)))
    proof = sent(acceptor.receive(sent(dialler.receive(hello))))
    later = Handshake(SMALL, True, b"3" * 32)
    later.start()
    later.receive(hello)
    assert refusal_of(later, proof).reason == "wrong_key"


def test_reflected_proof_is_refused() -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    proof = sent(dialler.receive(sent(acceptor.receive(start(dialler)))))
    assert refusal_of(dialler, proof).reason == "wrong_key"


def test_reflected_hello_is_refused() -> None:
    dialler, _ = pair(SMALL, GREAT)
    assert refusal_of(dialler, start(dialler)).reason == "self_connection"


def test_forwarded_proof_with_a_changed_nonce_is_refused() -> None:
    # The attacker has no key. It dials GREAT and pretends to be SMALL. Meanwhile SMALL dials the
    # attacker, which passes SMALL's proof on to GREAT.
    victim = Handshake(SMALL, True, NONCES[0])
    attacked = Handshake(GREAT, False, NONCES[1])
    victim_hello = start(victim)
    forged = cbor2.loads(victim_hello)
    forged[7] = b"4" * 32
    answer = sent(attacked.receive(cbor2.dumps(forged)))
    assert refusal_of(attacked, sent(victim.receive(answer))).reason == "wrong_key"


def test_other_cluster_is_refused_and_named_before_any_proof() -> None:
    dialler, acceptor = pair(dataclasses.replace(SMALL, cluster=ClusterId(b"d" * 16)), GREAT)
    refused = refusal_of(acceptor, start(dialler))
    assert refused.reason == "other_cluster"
    assert (b"d" * 16).hex() in str(refused)


@pytest.mark.parametrize(
    ("dialler_versions", "acceptor_versions", "agreed"),
    [
        ((1, 1), (1, 1), 1),
        ((1, 2), (1, 1), 1),
        ((1, 2), (2, 3), 2),
        ((1, 3), (2, 3), 3),
        ((1, 1), (2, 2), None),
        ((3, 4), (1, 2), None),
    ],
)
def test_handshake_uses_the_highest_common_version(
    dialler_versions: tuple[int, int], acceptor_versions: tuple[int, int], agreed: int | None
) -> None:
    dialler, acceptor = pair(
        dataclasses.replace(SMALL, versions=VersionRange(*dialler_versions)),
        dataclasses.replace(GREAT, versions=VersionRange(*acceptor_versions)),
    )
    if agreed is None:
        refused = refusal_of(acceptor, start(dialler))
        assert (refused.reason, refused.versions) == ("other_version", dialler_versions)
        told = refusal_of(dialler, acceptor.refuse(refused))
        assert (told.reason, told.versions) == ("other_version", acceptor_versions)
    else:
        prove(dialler, acceptor)
        assert dialler.version == acceptor.version == agreed


@pytest.mark.parametrize(
    ("peer", "is_finalized", "is_linked"),
    [
        ((1, 2), True, False),  # 0.2
        ((2, 3), False, False),  # 0.3 before `finalize`
        ((2, 3), True, True),  # 0.3, which has not applied `finalize` yet
        ((3, 3), False, True),
        ((3, 4), False, True),
    ],
)
def test_rolling_upgrade_starts_from_the_finalized_release_before(
    peer: tuple[int, int], is_finalized: bool, is_linked: bool
) -> None:
    dialler, acceptor = pair(
        dataclasses.replace(SMALL, versions=VersionRange(*peer)),
        dataclasses.replace(GREAT, is_finalized=is_finalized),
    )
    if is_linked:
        prove(dialler, acceptor)
    else:
        assert "release on the peer, which then migrates" in str(
            refusal_of(acceptor, start(dialler))
        )


def test_refusal_of_a_later_release_may_have_more_fields() -> None:
    dialler, _ = pair(SMALL, GREAT)
    start(dialler)
    told = refusal_of(dialler, cbor2.dumps([13, 8, 9, "more"]))
    assert (told.versions, str(told).endswith("a newer release on this node")) == ((8, 9), True)


def test_attacker_on_the_path_cannot_force_an_older_version() -> None:
    dialler, acceptor = pair(
        dataclasses.replace(SMALL, versions=VersionRange(1, 2)),
        dataclasses.replace(GREAT, versions=VersionRange(1, 2)),
    )
    hello = cbor2.loads(start(dialler))
    hello[3] = 1
    answer = cbor2.loads(sent(acceptor.receive(cbor2.dumps(hello))))
    answer[3] = 1
    assert refusal_of(acceptor, sent(dialler.receive(cbor2.dumps(answer)))).reason == "wrong_key"


def test_node_that_dials_itself_is_refused() -> None:
    dialler, acceptor = pair(SMALL, SMALL)
    assert refusal_of(acceptor, start(dialler)).reason == "self_connection"


@pytest.mark.parametrize("acceptor", [GREAT, SMALL])
def test_refusal_of_a_copied_node_counts_only_with_a_proof(acceptor: LocalIdentity) -> None:
    copy, peer = pair(dataclasses.replace(SMALL, instance=b"small..2"), acceptor)
    proof = copy.receive(sent(peer.receive(start(copy))))
    with pytest.raises(LocalProtocolError):
        peer.refuse_copy(("10.0.0.1", "10.0.0.2"))
    peer.receive(sent(proof))
    refusal = peer.refuse_copy(("10.0.0.1", 99 * "ü"))
    assert len(refusal) <= HANDSHAKE_BYTES_MAX
    assert refusal_of(peer, refusal).reason == "wrong_key", "an attacker may return it"
    assert refusal_of(copy, refusal.replace(b"10.0.0.1", b"10.0.0.9")).reason == "wrong_key"
    assert refusal_of(copy, refuse("copied_node_id")).reason == "malformed"
    refused = refusal_of(copy, refusal)
    assert (refused.reason, refused.by_peer) == ("copied_node_id", True)
    assert refused.addresses == ("10.0.0.1", 64 * "?")


def test_two_processes_with_one_id_cannot_open_a_link() -> None:
    copy, first = pair(dataclasses.replace(SMALL, instance=b"small..2"), SMALL)
    prove(copy, first)
    for handshake in (copy, first):
        assert not handshake.decides
        assert refusal_of(handshake, cbor2.dumps([3])).reason == "malformed"


def test_hello_may_have_new_fields_which_the_proofs_cover() -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    grown = cbor2.dumps([*cbor2.loads(start(dialler)), "something new"])
    dialler._own_hello = grown
    prove(dialler, acceptor)
    dialler, acceptor = pair(SMALL, GREAT)
    proof = dialler.receive(sent(acceptor.receive(grown)))
    assert refusal_of(acceptor, sent(proof)).reason == "wrong_key"


@given(st.integers(0, 2), st.data())
def test_any_changed_byte_prevents_the_link(step: int, data: st.DataObject) -> None:
    """Change one byte of a hello or a proof: at least one node must refuse."""
    dialler, acceptor = pair(SMALL, GREAT)
    messages = 0

    def change(message: bytes) -> bytes:
        nonlocal messages
        messages += 1
        if messages - 1 != step:
            return message
        at = data.draw(st.integers(0, len(message) - 1))
        value = data.draw(st.integers(0, 255).filter(lambda byte: byte != message[at]))
        return message[:at] + bytes((value,)) + message[at + 1 :]

    try:
        hello = sent(acceptor.receive(change(start(dialler))))
        acceptor.receive(change(sent(dialler.receive(change(hello)))))
    except HandshakeRefused:
        return
    raise AssertionError("a changed message was accepted")


@given(st.binary(max_size=200), st.sampled_from(list(HandshakePhase)), st.booleans())
def test_garbage_is_refused_in_every_phase_of_a_handshake(
    data: bytes, phase: HandshakePhase, is_dialler: bool
) -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    if phase is not HandshakePhase.HELLO:
        prove(dialler, acceptor)
    handshake = dialler if is_dialler else acceptor
    handshake.phase = phase
    assert refusal_of(handshake, data).reason in {"malformed", "wrong_key", "unknown"}


WRONG_HELLOS = {
    "other protocol": {1: "kvp3p"},
    "protocol as bytes": {1: b"kvp2p"},
    "version as text": {2: "1"},
    "half a cluster": {4: b"c" * 8},
    "half a node": {5: b"c" * 8},
    "long instance": {6: b"c" * 9},
    "short nonce": {7: b"1" * 31},
}


@pytest.mark.parametrize("changes", WRONG_HELLOS.values(), ids=WRONG_HELLOS.keys())
def test_hello_with_an_invalid_field_is_malformed(changes: dict[int, object]) -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    hello = cbor2.loads(start(dialler))
    for at, value in changes.items():
        hello[at] = value
    assert refusal_of(acceptor, cbor2.dumps(hello)).reason == "malformed"


@pytest.mark.parametrize(
    "data",
    [
        cbor2.dumps([1, "kvp2p"]),
        cbor2.dumps([1, bytes(HANDSHAKE_BYTES_MAX)]),
        cbor2.dumps([2, bytes(32)]),
        b"\x80",
    ],
)
def test_short_long_early_and_empty_messages_are_malformed_handshakes(data: bytes) -> None:
    _, acceptor = pair(SMALL, GREAT)
    assert refusal_of(acceptor, data).reason == "malformed"


def test_proof_of_wrong_length_is_malformed() -> None:
    dialler, acceptor = pair(SMALL, GREAT)
    dialler.receive(sent(acceptor.receive(start(dialler))))
    assert refusal_of(acceptor, cbor2.dumps([2, bytes(31)])).reason == "malformed"


def test_only_known_refusal_reasons_of_a_peer_are_repeated() -> None:
    dialler, _ = pair(SMALL, GREAT)
    refused = refusal_of(dialler, refuse("too_many_links"))
    assert refused.by_peer
    assert refused.reason == "too_many_links"
    assert refusal_of(dialler, refuse("\x1b[2J")).reason == "unknown"
    assert refusal_of(dialler, cbor2.dumps([4, 7])).reason == "malformed"


def test_cluster_key_appears_in_no_text() -> None:
    assert "kkk" not in repr(SMALL)
    with pytest.raises(LocalProtocolError) as caught:
        dataclasses.replace(SMALL, key=b"secret")
    assert "secret" not in str(caught.value)


def test_short_local_nonce_raises_a_local_error() -> None:
    with pytest.raises(LocalProtocolError):
        Handshake(SMALL, True, b"1")
