"""Trust rules: matching claims, and the write of a rule."""

import pytest

from kvp2p.core.data.operations import Condition
from kvp2p.core.data.system_rows import decode_value
from kvp2p.core.data.trust import TrustRule, trust_put
from tests.core.harness import version


@pytest.mark.parametrize(
    ("wanted", "claims", "matches"),
    [
        ({"a": "1", "b": "2"}, {"a": "1", "b": "2", "c": "3"}, True),
        ({"a": "1", "b": "2"}, {"a": "1", "b": "22"}, False),
        ({"a": "1", "b": "2"}, {"a": "1"}, False),
        ({"ref": "main*"}, {"ref": "main2"}, False),
        ({"groups": "ops"}, {"groups": ["dev", "ops"]}, True),
        ({"groups": "ops"}, {"groups": ["devops"]}, False),
        ({"groups": "ops"}, {"groups": {"ops": True}}, False),
        ({"id": "7", "on": "true"}, {"id": 7, "on": True}, True),
        ({"id": "1"}, {"id": True}, False),
        ({"/k8s.io/a~1b": "shop"}, {"k8s.io": {"a/b": "shop"}}, True),
        ({"/k8s.io/a": "shop"}, {"k8s.io": "shop"}, False),
        ({"email": "a@b"}, {"email": "a@b", "email_verified": True}, True),
        ({"email": "a@b"}, {"email": "a@b", "email_verified": "false"}, False),
        ({"email": "a@b"}, {"email": "a@b"}, False),
        ({"email": "a@b"}, {"email": "a@b", "xms_edov": True}, True),
        ({"email": "a@b"}, {"email": "a@b", "xms_edov": "1"}, True),
        ({"email": "a@b"}, {"email": "a@b", "xms_edov": False}, False),
        ({"email": "a@b"}, {"email": "a@b", "xms_edov": True, "email_verified": False}, False),
        ({"email": "a@b"}, {"preferred_username": "a@b", "email_verified": True}, False),
        ({"/email": "a@b"}, {"email": "a@b"}, False),
    ],
)
def test_all_claims_must_match_exactly(
    wanted: dict[str, str], claims: dict[str, object], matches: bool
) -> None:
    rule = TrustRule(b"", "", "", wanted, "", 60, 1)
    assert (rule.why_no_match(claims) == "") == matches


def test_rule_is_written_only_over_the_row_that_was_read() -> None:
    rule = TrustRule(b"anchor", "issuer", "audience", {"sub": "job"}, "{}", 60, 1)
    new, changed = trust_put("ci", rule, None), trust_put("ci", rule, version(1))
    assert (new.key, decode_value(new.value, TrustRule)) == (b"trust/ci", rule)
    assert (new.condition, changed.condition) == (Condition.ABSENT, Condition.VERSION_IS)
