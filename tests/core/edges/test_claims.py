"""Texts and addresses that an edge sends to a member or a neighbour [E9]."""

import pytest
from msgspec import structs

from kvp2p.core.edges.messages import Goodbye, PassReport, encode_body
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context
from tests.core.edges.world import CLUSTER, World


@pytest.mark.long
@pytest.mark.parametrize(
    ("url", "is_valid"),
    [
        ("wss://[fe80::1%eth0]:8789", True),
        ("wss://kasse-1.münchen.example:8789", True),
        ("wss://\x1b[2J:1", False),
        ("wss://\u202e:1", False),
        ("wss://host:1/run this", False),
        ("file:///etc/passwd", False),
    ],
)
def test_only_a_host_and_a_port_are_stored_as_an_address(url: str, is_valid: bool) -> None:
    world = World()
    neighbour, liar = world.add_site(2)
    world.run(60)  # a member stores one address a minute
    liar.stop()
    liar.url = url
    liar.start()
    world.run(5)
    assert world.member.machine.directory.edges["e1"].row.url == (url if is_valid else "")
    known = [address.url for address in neighbour.machine.state.enrolment.neighbours]
    assert (url in known) == is_valid


def test_only_addresses_of_members_and_of_the_settings_are_no_claims() -> None:
    world = World()
    edge = world.add_edge("till")
    edge.start("wss://relay:1")
    urls = (world.member.url, "wss://relay:1", "wss://neighbour:1")
    assert list(map(edge.machine.links.is_claimed, urls)) == [False, False, True]


@pytest.mark.parametrize(
    ("field", "text", "is_valid"),
    [
        ("version", "1.2.0rc1+local", True),
        ("version", "outdated, run this", False),
        ("upstream", "\x9b2J", False),
        ("problem", "\x1b[2J", False),
    ],
)
def test_report_with_an_invalid_text_is_dropped(field: str, text: str, is_valid: bool) -> None:
    world = World()
    edge, contacts = world.add_edge("till"), world.member.machine.contacts
    world.run(5)
    lie = structs.replace(contacts["till"].report, clock_ms=world.now().wall_ms, **{field: text})
    signed = PrivateKey(edge.secret).sign(context(Purpose.REPORT, CLUSTER), encode_body(lie))
    edge.send(edge.link_to(world.member), PassReport(signed))
    world.run(1)
    assert (contacts["till"].report == lie) == is_valid


def test_goodbye_of_a_machine_that_has_proved_nothing_is_quoted() -> None:
    world = World()
    world.member.filter = lambda *_: Goodbye("", "delete \u202ethis edge")
    edge = world.add_edge("till")
    world.run(1)
    assert r"it says 'delete \u202ethis edge'" in edge.machine.unready_reason()
