"""The errors for invalid bodies of /admin/v1, which come from the declarations of the bodies."""

import pytest
from msgspec import structs

from kvp2p.core.errors import RequestError
from kvp2p.http.api.admin.bodies import parse_request
from kvp2p.schema import admin_requests as bodies
from kvp2p.schema.admin_requests import AdminRequest
from kvp2p.schema.routes.table import described_routes

KINDS = dict.fromkeys(
    form.takes
    for form in described_routes()
    if isinstance(form.takes, type) and issubclass(form.takes, AdminRequest)
)
REQUIRED: dict[str, object] = {
    "sites": [{"name": "shop"}],
    "name": "a",
    "title": "a",
    "permissions": ["read"],
    "node_id": "a" * 32,
    "epoch": "a" * 8,
    "upto": "a" * 40,
    "has_flags": True,
    "storage": "local",
    "url": "file:///a",
    "key": "a" * 64,
    "issuer": "https://a",
    "claims": {"sub": "a"},
    "keys": "{}",
    "public_key": "a" * 64,
}


def refusal(kind: type[AdminRequest], fields: dict[str, object]) -> RequestError:
    """Return the error for a body that has these fields, and valid ones where it needs more."""
    names = [field.encode_name for field in structs.fields(kind) if field.required]
    with pytest.raises(RequestError) as raised:
        parse_request({name: REQUIRED[name] for name in names} | fields, kind)
    return raised.value


@pytest.mark.parametrize("kind", KINDS)
def test_error_names_each_wrong_field_and_never_its_value(kind: type[AdminRequest]) -> None:
    unknown = refusal(kind, {"other": 1}).message
    assert unknown.startswith("unknown field 'other'; this request takes ")
    for field in structs.fields(kind):
        message = refusal(kind, {field.encode_name: {"private": ["private", 1]}}).message
        assert message.startswith(f"{field.encode_name} must be ")
        assert "private" not in message
        assert field.encode_name in unknown


@pytest.mark.parametrize(
    ("kind", "name", "value", "valid", "limit"),
    [
        (bodies.TokenRequest, "name", "", "a string of 1 to 128 characters", 128),
        (bodies.QuotaRequest, "namespaces", 1.0, "a whole number from 0 to 20000, or null", 20_000),
        (bodies.ArchiveRequest, "key", "a" * 64 + "\n", "64 hex digits", None),
        (bodies.StorageRequest, "storage", "\ud800", "one of bucket, local", None),
        (bodies.FlagsRequest, "has_flags", 1, "true or false", None),
        (
            bodies.SiteRequest,
            "read",
            None,
            "a list of 0 to 32 items (each a string of 1 to 512 characters)",
            32,
        ),
    ],
)
def test_error_says_which_values_are_valid(
    kind: type[AdminRequest], name: str, value: object, valid: str, limit: int | None
) -> None:
    error = refusal(kind, {name: value})
    assert (error.code, error.limit) == ("bad_request", limit)
    assert error.message == f"{name} must be {valid}"


def test_error_names_a_missing_field() -> None:
    with pytest.raises(RequestError, match="node_id is missing; it must be 32 lower-case hex"):
        parse_request({}, bodies.NodeRequest)


def test_invalid_title_has_the_same_code_as_in_other_requests() -> None:
    assert refusal(bodies.TitleRequest, {"title": ""}).code == "bad_namespace"
