"""How a person or a job is named, and by which names their tokens are found."""

import pytest
from msgspec import structs

from kvp2p.core.data.subjects import is_unverified, name_digests, own_name, subject_of, tokens_named
from kvp2p.core.data.system_rows import Permission
from tests.core.data.samples import token as example_token


def signed_in(claims, issuer="https://a", added_by=""):
    return structs.replace(
        example_token(Permission.READ),
        rule="staff",
        subject=subject_of(claims, added_by),
        names=name_digests(issuer, claims, {"email": f"user-info-{claims['sub']}@b"}),
    )


@pytest.mark.parametrize(
    ("claims", "subject"),
    [
        ({"email": "Boss@b", "email_verified": True, "preferred_username": "b"}, "Boss@b"),
        ({"email": "boss@b", "xms_edov": True}, "boss@b"),
        ({"email": "boss@b", "preferred_username": "b"}, "unverified:boss@b"),
        ({"preferred_username": "x as boss@b"}, "unverified:x_as_boss@b"),
        ({"email": "", "email_verified": True, "upn": "boss@b"}, "unverified:boss@b"),
        ({"email": {"a": "b"}, "upn": True, "unique_name": " ", "name": "Boss"}, "7"),
    ],
)
def test_subject_has_a_mark_unless_the_issuer_vouches_for_it(claims, subject):
    assert subject_of({"sub": 7} | claims) == subject
    assert is_unverified(subject) == subject.startswith("unverified:")


def test_long_or_unprintable_subject_hides_neither_its_mark_nor_the_creator_of_its_rule():
    assert subject_of({"sub": "a\nb" * 200}).isprintable()
    subject = subject_of({"sub": "7", "email": "b" * 300}, "ana")
    assert subject.startswith("ana as unverified:b")
    assert own_name(subject).startswith("unverified:b")


@pytest.mark.parametrize(
    "name",
    [
        "ben@example.com",
        " BEN@Example.com",
        "unverified:ben@example.com",
        "b.strauss",
        "aB7",
        "42",
        "ipek",
        "user-info-ab7@b",
    ],
)
def test_each_name_that_the_issuer_has_sent_finds_the_person(name):
    names = {"email": "Ben@example.com", "emails": ["B.Strauß"], "oid": 42, "actor": "İpek"}
    ben, benno = signed_in({"sub": "Ab7"} | names), signed_in({"sub": "8", "email": "benno@b"})
    assert tokens_named([ben, benno, example_token(Permission.READ)], name) == [ben]


def test_old_address_also_finds_the_tokens_from_after_its_change():
    old, new = (signed_in({"sub": "7", "email": email}) for email in ("old@b", "new@b"))
    namesake = signed_in({"sub": "7", "email": "other@b"}, issuer="https://other")
    assert tokens_named([old, new, namesake], "old@b") == [old, new]


def test_token_without_digests_is_found_by_its_subject():
    claims = {"sub": "7", "email": "Ben@b", "email_verified": True}
    ben = structs.replace(signed_in(claims, added_by="ana"), names=())
    for name in ("ben@b", "ana", "ana as ben@b"):
        assert tokens_named([ben], name) == [ben]
    for name in ("ben", "an", "unverified:", " "):
        assert tokens_named([ben], name) == []


def test_token_without_digests_is_found_through_a_later_one_of_its_person():
    old = structs.replace(signed_in({"sub": "x7Qp"}), names=())
    new = signed_in({"sub": "x7Qp", "email": "ben@b"})
    assert tokens_named([old, new], "ben@b") == [old, new]
