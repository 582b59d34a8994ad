"""System rows: encoding and decoding, and what a token permits."""

import json
from base64 import b64encode

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.system_rows import (
    Account,
    Ancestor,
    ClusterSettings,
    Permission,
    StoredNamespace,
    Token,
    common_prefix,
)
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, DiskId, NamespaceId
from kvp2p.core.limits import KEEP_DELETED_S_MAX, VOTERS_MAX
from tests.core.data.samples import token
from tests.core.harness import ACCOUNT, SPACE, node_id, version

OTHER_ACCOUNT = AccountId(b"B" * 16)
OTHER_SPACE = NamespaceId(b"T" * 16)


def test_token_row_has_only_the_limits_that_are_set() -> None:
    plain = token(Permission.READ)
    key, value = system_rows.encode_token(plain)
    assert b"second" not in value
    assert b"addresses" not in value
    assert system_rows.decode_token(key, value) == plain
    assert not plain.is_restricted
    for limits in (
        {"requests_per_second": 5},
        {"bytes_per_second": 6},
        {"addresses": ("10.0.0.0/8", "!10.0.0.1/32")},
    ):
        limited = structs.replace(plain, **limits)
        key, value = system_rows.encode_token(limited)
        assert json.loads(value).keys() >= limits.keys()
        assert system_rows.decode_token(key, value) == limited
        assert limited.is_restricted


@pytest.mark.parametrize("jurisdiction", ["", "eu"])
def test_namespace_row_is_decoded_again(jurisdiction: str) -> None:
    namespace = StoredNamespace(SPACE, ACCOUNT, "Titel ä", 7, jurisdiction)
    assert system_rows.decode_namespace(*system_rows.encode_namespace(namespace)) == namespace


def test_namespace_row_without_a_jurisdiction_is_decoded() -> None:
    value = b'{"account":"%b","created_ms":7,"title":"t"}' % b64encode(ACCOUNT)
    namespace = StoredNamespace(SPACE, ACCOUNT, "t", 7)
    assert system_rows.decode_namespace(system_rows.namespace_key(SPACE), value) == namespace
    assert system_rows.encode_namespace(namespace)[1] == value


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"[]",
        b"{}",
        b'{"account":"zz","title":"t","created_ms":1}',
        b'{"account":"","title":"t","created_ms":1e400}',
        b"[" * 100_000,
    ],
)
def test_namespace_row_with_an_invalid_value_is_refused(value: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        system_rows.decode_namespace(system_rows.namespace_key(SPACE), value)


def test_namespace_row_with_an_invalid_key_is_refused() -> None:
    _, value = system_rows.encode_namespace(StoredNamespace(SPACE, ACCOUNT, "t", 7))
    with pytest.raises(RemoteProtocolError):
        system_rows.decode_namespace(b"namespace/x", value)


@pytest.mark.parametrize(
    "key",
    [
        b"leader",
        b"x" * 32,
        b"namespace/" + b"1" * 31,
        b"namespace/" + b"z" * 32,
        b"namespace/" + "ä".encode() * 16,
        b"namespace/" + b"AB" * 16,
        system_rows.namespace_key(SYSTEM_NAMESPACE),
    ],
)
def test_other_keys_have_no_namespace(key: bytes) -> None:
    assert system_rows.namespace_of_key(key) is None
    assert system_rows.namespace_of_key(system_rows.namespace_key(SPACE)) == SPACE


def test_account_row_is_decoded_again() -> None:
    row = system_rows.account_key(ACCOUNT), system_rows.encode_account("Konto ä")
    assert system_rows.decode_account(*row) == Account(ACCOUNT, "Konto ä")


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"account/zz", b"{}"),
        (b"account/00", b'{"name":"n"}'),
        (system_rows.account_key(ACCOUNT), b"[]"),
    ],
)
def test_invalid_account_row_is_refused(key: bytes, value: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        system_rows.decode_account(key, value)


@pytest.mark.parametrize("namespaces", [None, frozenset([SPACE, OTHER_SPACE])])
def test_token_row_is_decoded_again(namespaces: frozenset[NamespaceId] | None) -> None:
    made = token(Permission.READ, namespaces=namespaces)
    assert system_rows.decode_token(*system_rows.encode_token(made)) == made


@pytest.mark.parametrize("value", [b"", b"[]", b"{}", b'{"namespaces":null}', b"[" * 100_000])
def test_invalid_token_row_is_refused(value: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        system_rows.decode_token(system_rows.token_key(bytes(32)), value)


def test_token_grants_its_permission_in_its_account() -> None:
    reader = token(Permission.READ)
    assert reader.allows(Permission.READ, SPACE, ACCOUNT)
    assert reader.allows(Permission.READ, None, None)
    assert not reader.allows(Permission.WRITE, SPACE, ACCOUNT)
    assert not reader.allows(Permission.READ, SPACE, OTHER_ACCOUNT)
    assert token(Permission.ADMIN).allows(Permission.WRITE, SPACE, ACCOUNT)


def test_token_for_a_namespace_grants_nothing_else() -> None:
    reader = token(Permission.READ, namespaces=frozenset([SPACE]))
    assert reader.allows(Permission.READ, SPACE, ACCOUNT)
    assert not reader.allows(Permission.READ, OTHER_SPACE, ACCOUNT)
    assert not reader.allows(Permission.READ, None, ACCOUNT)


def test_voters_row_is_decoded_again() -> None:
    old = frozenset({VoterId(node_id("a")), VoterId(node_id("b"), DiskId(b"new disk"))})
    new = frozenset({VoterId(node_id("c"))})
    for sets in ((old,), (old, new)):
        value = system_rows.encode_voters(*sets)
        assert system_rows.decode_voters(value, version(1)) == Voters(sets, version(1))


@pytest.mark.parametrize(
    "value",
    [
        b"{}",
        b"[]",
        b"[" * 100_000,
        b'{"nodes":[]}',
        b'{"nodes":[["YQ==","%b"]]}' % b64encode(bytes(8)),
        b'{"nodes":[["%b","YQ=="]]}' % b64encode(bytes(16)),
        system_rows.encode_voters(VoterId(node_id(chr(97 + n))) for n in range(VOTERS_MAX + 1)),
    ],
)
def test_invalid_voters_row_has_no_majority(value: bytes) -> None:
    voters = system_rows.decode_voters(value, version(1))
    assert voters.sets == (frozenset(),)
    assert not voters.is_majority({VoterId(node_id("a"))})
    assert not voters.is_alone(node_id("a"))


@pytest.mark.parametrize(
    "settings",
    [
        ClusterSettings(),
        ClusterSettings(5, Acknowledge.ALL, 60),
        ClusterSettings((node_id("a"), node_id("b")), Acknowledge.ALL, 1),
    ],
)
def test_settings_row_is_decoded_again(settings: ClusterSettings) -> None:
    assert system_rows.decode_settings(system_rows.encode_settings(settings)) == settings


@pytest.mark.parametrize("value", [b"{}", b"[]", b"[" * 100_000])
def test_invalid_settings_row_counts_as_the_default(value: bytes) -> None:
    assert system_rows.decode_settings(value) == ClusterSettings()


@pytest.mark.parametrize(
    ("name", "values", "stand_in"),
    [
        ("voters", [0, True, [], ["YQ=="], {"zones": 3}], ()),
        ("acknowledge", [3, 0, ["all"]], Acknowledge.ALL),
        ("replace_after_s", [0, "soon"], 2**32 - 1),
        ("keep_deleted_s", [-1, 10**12], KEEP_DELETED_S_MAX),
    ],
)
def test_unreadable_setting_gets_its_safest_value_and_is_written_back(
    name: str, values: list[object], stand_in: object
) -> None:
    known = ClusterSettings(5, Acknowledge.MAJORITY, 60, 70)
    for value in values:
        stored = json.loads(system_rows.encode_settings(known)) | {name: value}
        settings = system_rows.decode_settings(json.dumps(stored).encode())
        assert structs.replace(settings, unknown=()) == structs.replace(known, **{name: stand_in})
        assert json.loads(system_rows.encode_settings(settings)) == stored


def test_row_of_a_removed_member_has_its_node() -> None:
    assert system_rows.removed_node(system_rows.removed_key(node_id("a"))) == node_id("a")
    assert system_rows.encode_removed("a", 5) == b'{"name":"a","removed_ms":5}'
    for key in (b"removed/", b"removed/61", b"removed/\xff"):
        assert system_rows.removed_node(key) is None


def test_value_of_a_row_cannot_replace_the_id_in_its_key() -> None:
    value = b'{"in_key":"%b","name":"me"}' % b64encode(OTHER_ACCOUNT)
    key = b"account/" + ACCOUNT.hex().encode()
    assert system_rows.decode_account(key, value) == Account(ACCOUNT, "me")
    with pytest.raises(RemoteProtocolError):
        system_rows.decode_account(b"account/", value)


def test_leader_row_names_its_node_unless_it_is_invalid() -> None:
    assert system_rows.decode_leader(system_rows.encode_leader(node_id("a"), 3)) == node_id("a")
    for value in (b"", b"[]", b"{}", b'{"node":1,"term":1}', b'{"node":"YQ==","term":1}'):
        assert system_rows.decode_leader(value) is None


def test_lineage_of_a_token_has_its_ancestors_and_then_itself() -> None:
    ancestors = (Ancestor("a" * 16), Ancestor("b" * 16, 5))
    token = Token(bytes(32), "c" * 16, "t", ACCOUNT, frozenset(), None, 0, 0, ancestors=ancestors)
    assert [ancestor.has_rates for ancestor in ancestors] == [False, True]
    assert token.lineage == ("a" * 16, "b" * 16, "c" * 16)


def test_anchor_has_a_rule_and_no_subject() -> None:
    plain = token(Permission.READ)
    anchor = structs.replace(plain, rule="ci")
    signed_in = structs.replace(anchor, subject="job")
    assert [each.is_anchor for each in (plain, anchor, signed_in)] == [False, True, False]


def test_write_prefixes_do_not_limit_the_keys_that_a_token_sees() -> None:
    writer = structs.replace(token(Permission.WRITE), write_prefixes=((SPACE, b"a/"),))
    assert writer.allows_key(b"b/1")
    assert not structs.replace(writer, prefixes=(b"a/",)).allows_key(b"b/1")


def test_limit_of_zero_is_a_quota() -> None:
    plain = StoredNamespace(SPACE, ACCOUNT, "title", 0)
    assert not plain.has_quota
    assert structs.replace(plain, quota_keys=0).has_quota


def test_common_prefix_ends_at_the_first_difference_or_with_the_shortest_key() -> None:
    assert common_prefix([b"web/b", b"web/a1", b"web/a2"]) == b"web/"
    assert common_prefix(["web/a", "web"]) == common_prefix(["web"]) == "web"
    assert common_prefix([b"a", b""]) == common_prefix([b"a", b"b"]) == b""
