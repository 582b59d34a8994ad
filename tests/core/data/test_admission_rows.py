"""The system rows of the certificate authority, the admitted nodes and the join tokens."""

import json

import pytest

from kvp2p.core.data.admission import (
    AUTHORITY_KEY,
    JOIN_TOKEN_SECONDS,
    Authority,
    JoinTerms,
    admission,
    admission_by_token,
    admitted_key,
    admitted_node,
    admitted_with,
    decode_authority,
    encode_authority,
    join_token_creation,
    join_token_terms,
    key_hash,
)
from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.operations import Condition
from kvp2p.core.data.system_rows import removed_key
from kvp2p.core.ids import VERSION_ZERO, NodeId

NODE = NodeId(b"n" * 16)
AUTHORITY = Authority("newest", b"key", ("bridge",), ("older", "oldest"))


def test_authority_is_the_same_after_storing_it() -> None:
    assert decode_authority(encode_authority(AUTHORITY)) == AUTHORITY
    assert AUTHORITY.trusted == "newestolderoldest"


@pytest.mark.parametrize(
    "fields", [{"certificate": ""}, {"sealed_key": "no hex"}, {"previous": [5]}, {"bridges": None}]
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
    assert [admitted_with(one) for one in (None, tombstone, invalid)] == [None] * 3


def test_join_token_is_used_up_by_the_write_that_admits_a_node() -> None:
    created = join_token_creation(b"secret")
    assert created.expires_in == JOIN_TOKEN_SECONDS
    assert b"secret" not in created.key + created.value
    use, admit = admission_by_token(b"secret", NODE, b"public key")
    assert (use.key, use.condition) == (created.key, Condition.PRESENT)
    assert admit.key == admitted_key(NODE)


def test_join_token_keeps_its_terms() -> None:
    for terms in (JoinTerms(), JoinTerms(b"p" * 32, no_vote=True)):
        value = join_token_creation(b"secret", parent=terms.parent, no_vote=terms.no_vote).value
        assert join_token_terms(encode_row(Kind.VALUE, value, None, 0, VERSION_ZERO)) == terms
    assert join_token_terms(encode_row(Kind.TOMBSTONE, b"", None, 0, VERSION_ZERO)) is None
    assert join_token_terms(None) is None
