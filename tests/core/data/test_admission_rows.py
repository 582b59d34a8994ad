"""The system rows of the certificate authority, the admitted nodes and the join tokens."""

import json

import pytest
from rich.pretty import pretty_repr

from kvp2p.core.data.admission import (
    AUTHORITY_KEY,
    Authority,
    Credentials,
    JoinTerms,
    admission,
    admitted_key,
    admitted_node,
    admitted_with,
    decode_authority,
    encode_authority,
    join_token_creation,
    join_token_id,
    join_token_key,
    join_token_use,
    key_hash,
)
from kvp2p.core.data.edges import EdgeRow, EdgeTerms, decode_row_value
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.row import Kind, encode_row, row_expires_at
from kvp2p.core.data.system_rows import removed_key
from kvp2p.core.ids import VERSION_ZERO, NodeId

NODE = NodeId(b"n" * 16)
AUTHORITY = Authority("newest", b"key", ("bridge",), ("older", "oldest"))


def test_authority_is_the_same_after_storing_it() -> None:
    assert decode_authority(encode_authority(AUTHORITY)) == AUTHORITY
    assert AUTHORITY.trusted == "newestolderoldest"


def test_printed_credentials_show_no_key() -> None:
    own = Credentials(b"secret", "secret", "secret", 5, ("host",), b"secret")
    assert repr(own) == pretty_repr(own) == "Credentials(expires_at=5, names=('host',))"


@pytest.mark.parametrize(
    "fields",
    [{"certificate": ""}, {"sealed_key": "no base64"}, {"previous": [5]}, {"bridges": None}],
)
def test_invalid_authority_counts_as_missing(fields: dict[str, object]) -> None:
    assert decode_authority(b"[") is None
    assert (
        decode_authority(json.dumps(json.loads(encode_authority(AUTHORITY)) | fields).encode())
        is None
    )


def test_copy_of_all_rows_has_removals_before_the_authority() -> None:
    """Otherwise a node could pass on a new authority to a removed member."""
    assert removed_key(NodeId(b"\xff" * 16)) < AUTHORITY_KEY


def test_admission_contains_the_hash_of_the_public_key() -> None:
    put = admission(NODE, b"public key")
    assert put.condition is Condition.ABSENT, "a node cannot change its key"
    assert admitted_node(put.key) == NODE
    assert admitted_node(b"admitted/x") is None
    row = encode_row(Kind.VALUE, put.value, None, 0, VERSION_ZERO)
    assert admitted_with(row) == key_hash(b"public key")
    tombstone = encode_row(Kind.TOMBSTONE, b"", None, 0, VERSION_ZERO)
    invalid = encode_row(Kind.VALUE, b"{}", None, 0, VERSION_ZERO)
    assert [admitted_with(row) for row in (None, tombstone, invalid)] == [None] * 3


def test_write_that_admits_a_machine_counts_a_use_and_keeps_the_expiry() -> None:
    terms = JoinTerms(uses=3, edge=EdgeTerms("berlin"))
    created = join_token_creation(b"secret", terms, 100)
    assert b"secret" not in created.key + created.value
    row = encode_row(Kind.VALUE, created.value, None, 1_000 + created.expires_in, VERSION_ZERO)
    assert decode_row_value(row, JoinTerms) == terms
    assert row_expires_at(row) == 1_100
    use, admit = join_token_use(created.key, row, terms, admission(NODE, b"public key"))
    assert (use.key, use.condition) == (created.key, Condition.VERSION_IS)
    assert isinstance(use, Put)
    used = encode_row(Kind.VALUE, use.value, None, use.expires_at, VERSION_ZERO)
    assert decode_row_value(used, JoinTerms) == JoinTerms(uses=3, used=1, edge=terms.edge)
    assert row_expires_at(used) == 1_100
    assert admit.key == admitted_key(NODE)


def test_edge_gets_the_terms_of_its_join_token() -> None:
    row = EdgeTerms("berlin", forget_after_s=60).row(bytes(32), 3)
    assert row == EdgeRow(bytes(32), "berlin", "", 60, generation=3)


def test_join_token_holds_only_under_its_authority() -> None:
    terms = JoinTerms(authority="00" * 32)
    assert terms.is_for(bytes(32))
    assert not terms.is_for(b"x" * 32)
    assert not terms.is_for(b"")


def test_id_of_a_join_token_is_the_start_of_its_hash() -> None:
    assert join_token_id(join_token_key(b"")) == "e3b0c44298fc1c14"
